//! The names of a daemon's threads, by which other processes tell what it waits for.
//!
//! A wait for the disk ends by itself, and no signal shortens it. A wait for the daemon's own mount may never end. The kernel
//! keeps only 15 bytes of a name.

use crate::os::process::{self, blocked_threads};

/// The name of a daemon's threads that may stay blocked in the kernel after its death, as in invalidating an entry.
pub const HELD_THREADS: &str = "fencefs-forget";
/// The name of the thread that wakes an event loop for a hand-over.
pub(crate) const HAND_OVER_WAKER_THREAD: &str = "fencefs-leave";
/// The name of the thread that invalidates inodes after a hand-over.
pub(crate) const INODE_INVALIDATOR_THREAD: &str = "fencefs-sweep";
/// The name of the thread that stops programs from writing to a discarded value through descriptors that are still open.
pub(crate) const WRITER_CUT_OFF_THREAD: &str = "fencefs-cut-off";
/// The threads that can wait for the daemon's own mount.
const THREADS_CALLING_OWN_MOUNT: [&str; 3] =
    [HAND_OVER_WAKER_THREAD, INODE_INVALIDATOR_THREAD, WRITER_CUT_OFF_THREAD];

/// Whether a thread of the daemon `pid` is blocked on the disk, as in a long sync.
pub(crate) fn any_waits_for_disk(pid: u32) -> bool {
    blocked_threads(pid)
        .iter()
        .any(|name| name != HELD_THREADS && !THREADS_CALLING_OWN_MOUNT.contains(&name.as_str()))
}

/// Whether a thread of the daemon `pid` is blocked in a call on that daemon's own mount.
pub(crate) fn any_waits_for_own_mount(pid: u32) -> bool {
    blocked_threads(pid).iter().any(|name| THREADS_CALLING_OWN_MOUNT.contains(&name.as_str()))
}

/// Whether the daemon has died, but for threads that stay blocked in the kernel until the next daemon answers a request.
pub(crate) fn is_dead_but_for_blocked_threads(pid: u32) -> bool {
    process::is_held(pid, HELD_THREADS)
}
