//! What a daemon's blocked threads wait for. A wait for the disk ends by itself, and no signal shortens it. A wait for the
//! daemon's own mount may never end.

use crate::fuse::HELD_THREADS;
use crate::os::process::blocked_threads;

/// The threads that make file calls on the daemon's own mount.
const CALLERS: [&str; 3] = ["fencefs-leave", "fencefs-sweep", "fencefs-cut-off"];

/// Whether a thread waits for the disk, as in a long sync.
pub(super) fn on_disk(pid: u32) -> bool {
    blocked_threads(pid).iter().any(|name| name != HELD_THREADS && !CALLERS.contains(&name.as_str()))
}

/// Whether a thread waits for the daemon's own answer.
pub(super) fn on_own_mount(pid: u32) -> bool {
    blocked_threads(pid).iter().any(|name| CALLERS.contains(&name.as_str()))
}
