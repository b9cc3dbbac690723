//! What /proc says of a thread that waits in a read or write: its privileges and its signals.

use std::fs;

use super::thread_status::ThreadStatus;

const CAP_SYS_ADMIN: u32 = 21;

/// Whether a thread has `CAP_SYS_ADMIN` in the daemon's user namespace; `None` if that cannot be known.
///
/// Not for a FLUSH: its caller may be in execve(2), for which the link of a namespace can wait.
pub(crate) fn has_sys_admin(tid: u32) -> Option<bool> {
    if ThreadStatus::of(tid).mask("CapEff")? >> CAP_SYS_ADMIN & 1 == 0 {
        return Some(false);
    }
    // In a user namespace of its own, any process has every capability.
    let processes = [format!("/proc/{tid}"), "/proc/self".to_owned()];
    if let [Ok(caller), Ok(own)] = processes.each_ref().map(|at| fs::read_link(format!("{at}/ns/user"))) {
        return Some(caller == own);
    }
    // A daemon that may not trace the caller can still read its map of users.
    let [caller, own] = processes.map(|at| fs::read(format!("{at}/uid_map")).ok());
    Some(caller == own)
}

/// Whether a thread has a signal to handle, or was killed; `None` if that cannot be known.
pub(crate) fn has_signal(tid: u32) -> Option<bool> {
    let status = ThreadStatus::of(tid);
    Some((status.mask("SigPnd")? | status.mask("ShdPnd")?) & !status.mask("SigBlk")? != 0)
}
