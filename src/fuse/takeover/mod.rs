//! One connection to the kernel and several daemons: how each takes over from the last.
//!
//! `fencefs mount --supervise` makes the connection (`connection`) and keeps its descriptor; each daemon is its child
//! and takes a descriptor of its own (FUSE_DEV_IOC_CLONE). When a daemon dies, the kernel fails what was read through
//! that one, and keeps everything else for the next (`take`). One that is asked to make way (SIGUSR1) lets go in
//! order (`../hand_over/`).
//!
//! Nothing older is believed. The connection's epoch is raised before the store is opened, so the kernel looks every
//! entry up again; before Linux 6.16 its cache is swept instead (`sweep`). Numbers of inodes and of open files have their daemon's number in their upper bits
//! (`inodes/incarnation.rs`); an earlier one's are ESTALE, upon which the kernel walks a path again. Only directories keep
//! theirs, or working directories and bind mounts would be lost (`inodes/journal.rs`). Backing ids
//! of earlier daemons are closed, or they would keep the blocks of evicted records (`backings`).
//!
//! Where a connection cannot be taken over, the next mount is moved *beneath* the dead one (MOVE_MOUNT_BENEATH) when it
//! answers, and the dead one is detached: no moment shows the directory below.
//!
//! # After a daemon's death (docs/reference/operations.md)
//!
//! - Without a supervisor, no call hangs.
//!   The dead mount stays in place until the new mount answers.
//! - With a supervisor, a new request waits for the next daemon, unless the kernel can answer it from its
//!   cache.
//! - With passthrough, the writer of an unpublished value can still read what it wrote, if its descriptor is
//!   also open for reading.
//! - An open directory does not survive if it has been removed, or if a rename with `RENAME_EXCHANGE` was
//!   swapping it at that moment.

mod backing_notes;
pub(super) mod backings;
pub(super) mod connection;
pub(super) mod gate;
pub(super) mod held;
mod sweep;
pub(super) mod take;
