//! How several daemons serve one FUSE connection in turn, each taking over from the last.
//!
//! `fencefs mount --supervise` makes the connection (`connection`) and keeps its descriptor. Each daemon is its child, and
//! clones a descriptor of its own (FUSE_DEV_IOC_CLONE). When a daemon dies, the kernel fails the requests that it had read,
//! and keeps the others for the next daemon (`take`). On SIGUSR1, a daemon hands over cleanly (`../hand_over/`).
//!
//! Nothing that the kernel cached under an earlier daemon is trusted. The connection's epoch is raised before the store is
//! opened, so the kernel looks every entry up again. Before Linux 6.16 its cache is swept instead (`sweep`). Inode numbers
//! and handles carry their daemon's number (`inodes/incarnation.rs`). An earlier daemon's get ESTALE, and the kernel walks
//! the path again. Only directories keep their numbers, or working directories and bind mounts would be lost
//! (`inodes/journal.rs`). Earlier daemons' backing ids are closed, or they would keep the blocks of evicted records
//! (`backings`).
//!
//! If a connection cannot be taken over, the next mount is moved *beneath* the dead one (MOVE_MOUNT_BENEATH) once it
//! answers, and the dead one is detached. So the directory under the mount is never visible.
//!
//! # After a daemon's death (docs/reference/operations.md)
//!
//! An open directory does not survive the daemon's death if it has been removed, or if `RENAME_EXCHANGE` was
//! swapping it at that moment.

mod backing_notes;
pub(super) mod backings;
pub(super) mod connection;
pub(super) mod gate;
pub(super) mod held;
mod held_reply;
mod sweep;
pub(super) mod take;
