//! What /proc says of a thread that waits for the mount: its privileges, its signals and its system call.

use std::fs;
use std::time::Duration;

use super::thread_status::ThreadStatus;

pub(super) const CAP_SYS_ADMIN: u32 = 21;
/// How many times, and at what interval, to poll a thread that has sent its request but is not asleep yet.
const MOST_POLLS_UNTIL_ASLEEP: u32 = 1000;
const ASLEEP_POLL_INTERVAL: Duration = Duration::from_micros(100);

/// Whether a thread has `CAP_SYS_ADMIN` in the daemon's user namespace; `None` if that cannot be known.
///
/// Do not call it for a FLUSH: that thread may be in execve(2), which blocks the reading of its namespace links.
pub(crate) fn has_sys_admin(tid: u32) -> Option<bool> {
    if ThreadStatus::of(tid).mask("CapEff")? >> CAP_SYS_ADMIN & 1 == 0 {
        return Some(false);
    }
    // In a user namespace of its own, any process has every capability.
    let processes = [format!("/proc/{tid}"), "/proc/self".to_owned()];
    if let [Ok(caller), Ok(own)] = processes.each_ref().map(|at| fs::read_link(format!("{at}/ns/user"))) {
        return Some(caller == own);
    }
    // Reading the namespace link needs ptrace permission. Without it, compare the uid_map files instead.
    let [caller, own] = processes.map(|at| fs::read(format!("{at}/uid_map")).ok());
    Some(caller == own)
}

/// Whether a thread has a signal to handle, or was killed; `None` if that cannot be known.
pub(crate) fn has_signal(tid: u32) -> Option<bool> {
    pending_signals(tid).map(|signals| signals != 0)
}

/// Whether a thread was killed, or has a signal by which a user or a timer stops a program. Other signals, such
/// as a shell's SIGCHLD, do not count. It is false for a thread that the daemon cannot see.
pub(crate) fn is_asked_to_stop(tid: u32) -> bool {
    let pending = pending_signals(tid).unwrap_or(0);
    let stopping = [libc::SIGKILL, libc::SIGINT, libc::SIGTERM, libc::SIGHUP, libc::SIGQUIT, libc::SIGALRM];
    stopping.iter().any(|signal| pending >> (signal - 1) & 1 == 1)
}

/// The signals that wait for a thread and that it does not block. Bit 0 stands for signal 1.
fn pending_signals(tid: u32) -> Option<u64> {
    let status = ThreadStatus::of(tid);
    Some((status.mask("SigPnd")? | status.mask("ShdPnd")?) & !status.mask("SigBlk")?)
}

/// Whether a thread is in read(2), which is where fanotify(7) opens a file for its listener. It can wait, like [`system_call`].
pub(crate) fn is_in_read_syscall(tid: u32) -> bool {
    system_call(tid).is_some_and(|(call, _)| [libc::SYS_read, libc::SYS_readv].contains(&call))
}

/// The purpose of the system call for which a thread resolves a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PathWalkPurpose {
    Unlink,
    RemoveDirectory,
    /// opendir(3) or fts(3). Their flags tell them from other opens of a directory, such as those of `mkdir -p`.
    List,
    Other,
}

/// The purpose of a thread's system call; `None` if that cannot be known. It can wait, like [`system_call`].
pub(crate) fn path_walk_purpose(tid: u32) -> Option<PathWalkPurpose> {
    const OPENDIR: i32 = libc::O_DIRECTORY | libc::O_NONBLOCK | libc::O_CLOEXEC;
    let (call, arguments) = system_call(tid)?;
    let has_flags = |at: usize, flags: i32| arguments.get(at).is_some_and(|it| *it as i32 & flags == flags);
    Some(match call {
        libc::SYS_unlinkat if has_flags(2, libc::AT_REMOVEDIR) => PathWalkPurpose::RemoveDirectory,
        libc::SYS_unlinkat => PathWalkPurpose::Unlink,
        libc::SYS_openat if has_flags(2, OPENDIR) => PathWalkPurpose::List,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_unlink => PathWalkPurpose::Unlink,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_rmdir => PathWalkPurpose::RemoveDirectory,
        libc::SYS_io_uring_enter => return None,
        _ => PathWalkPurpose::Other,
    })
}

/// Whether a thread is in unlink(2); `None` if that cannot be known. It can wait, like [`system_call`].
pub(crate) fn is_unlinking(tid: u32) -> Option<bool> {
    system_call(tid).map(|(call, _)| match call {
        libc::SYS_unlinkat => true,
        #[cfg(target_arch = "x86_64")]
        libc::SYS_unlink => true,
        _ => false,
    })
}

/// The number and the arguments of the system call that a thread is in; `None` if the daemon may not trace it.
///
/// It waits until the thread sleeps, so never call it on an event loop, or for a FLUSH, which may come from execve(2).
fn system_call(tid: u32) -> Option<(libc::c_long, Vec<u64>)> {
    for _ in 0..MOST_POLLS_UNTIL_ASLEEP {
        let text = fs::read_to_string(format!("/proc/{tid}/syscall")).ok()?;
        let mut words = text.split_whitespace();
        let argument = |word: &str| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok();
        match words.next()? {
            "running" => std::thread::sleep(ASLEEP_POLL_INTERVAL),
            number => return Some((number.parse().ok()?, words.map_while(argument).collect())),
        }
    }
    None
}
