//! What /proc says of a thread that waits for the mount: its privileges, its signals and its system call.

use std::fs;
use std::os::unix::fs::FileExt;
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
    /// stat(2), access(2), or an open that creates nothing.
    Get,
    MakeDirectory,
    Unlink,
    RemoveDirectory,
    /// opendir(3) or fts(3). Their flags tell them from other opens of a directory, such as those of `mkdir -p`.
    List,
    /// Another call, or one that the daemon cannot see.
    Other,
}

/// The system call for which a thread resolves a path.
pub(crate) struct PathWalk {
    pub(crate) purpose: PathWalkPurpose,
    tid: u32,
    /// The address of the path in the thread's memory.
    path_at: Option<u64>,
}

/// It can wait, like [`system_call`].
pub(crate) fn path_walk(tid: u32) -> PathWalk {
    use PathWalkPurpose::*;
    const OPENDIR: i32 = libc::O_DIRECTORY | libc::O_NONBLOCK | libc::O_CLOEXEC;
    let (call, arguments) = system_call(tid).unwrap_or((-1, Vec::new()));
    let has_flags = |at: usize, flags: i32| arguments.get(at).is_some_and(|it| *it as i32 & flags == flags);
    let (purpose, argument) = match call {
        libc::SYS_unlinkat if has_flags(2, libc::AT_REMOVEDIR) => (RemoveDirectory, Some(1)),
        libc::SYS_unlinkat => (Unlink, Some(1)),
        libc::SYS_openat if has_flags(2, OPENDIR) => (List, Some(1)),
        libc::SYS_openat if has_flags(2, libc::O_CREAT) => (Other, Some(1)),
        libc::SYS_openat | libc::SYS_openat2 | libc::SYS_newfstatat | libc::SYS_statx => (Get, Some(1)),
        libc::SYS_faccessat | libc::SYS_faccessat2 | libc::SYS_readlinkat => (Get, Some(1)),
        libc::SYS_utimensat => (Get, Some(1)),
        libc::SYS_getxattr | libc::SYS_lgetxattr => (Get, Some(0)),
        libc::SYS_mkdirat => (MakeDirectory, Some(1)),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_open if has_flags(1, libc::O_CREAT) => (Other, Some(0)),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_open | libc::SYS_stat | libc::SYS_lstat | libc::SYS_access | libc::SYS_readlink => {
            (Get, Some(0))
        }
        #[cfg(target_arch = "x86_64")]
        libc::SYS_mkdir => (MakeDirectory, Some(0)),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_unlink => (Unlink, Some(0)),
        #[cfg(target_arch = "x86_64")]
        libc::SYS_rmdir => (RemoveDirectory, Some(0)),
        _ => (Other, None),
    };
    PathWalk { purpose, tid, path_at: argument.and_then(|at: usize| arguments.get(at).copied()) }
}

impl PathWalk {
    /// What follows each component `name` in the walked path, with a leading slash. `None` if that cannot be known.
    pub(crate) fn paths_after(&self, name: &[u8]) -> Option<Vec<Vec<u8>>> {
        let memory = fs::File::open(format!("/proc/{}/mem", self.tid)).ok()?;
        let mut bytes = [0; libc::PATH_MAX as usize];
        let count = memory.read_at(&mut bytes, self.path_at?).ok()?;
        let path = std::ffi::CStr::from_bytes_until_nul(&bytes[..count]).ok()?;
        paths_after(path.to_bytes(), name)
    }
}

fn paths_after(path: &[u8], name: &[u8]) -> Option<Vec<Vec<u8>>> {
    const MOST_REPEATS: usize = 8;
    let names: Vec<&[u8]> =
        path.split(|byte| *byte == b'/').filter(|it| !matches!(*it, b"" | b".")).collect();
    let mut paths = Vec::new();
    for at in (0..names.len()).filter(|at| names[*at] == name) {
        let rest = &names[at + 1..];
        if rest.contains(&&b".."[..]) || paths.len() == MOST_REPEATS {
            return None;
        }
        paths.push(rest.iter().flat_map(|name| [&b"/"[..], name]).flatten().copied().collect());
    }
    // A symbolic link has led the walk to a name that its path lacks.
    (!paths.is_empty()).then_some(paths)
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

#[cfg(test)]
mod tests {
    #[test]
    fn the_rest_of_a_path_is_known_unless_it_goes_up_or_lacks_the_name() {
        let after = |path: &str| super::paths_after(path.as_bytes(), b"a");
        assert_eq!(after("/m//a/./b/key"), Some(vec![b"/b/key".to_vec()]));
        assert_eq!(after("a/ab/a/"), Some(vec![b"/ab/a".to_vec(), Vec::new()]));
        assert_eq!([after("a/../key"), after("link/key")], [None, None]);
    }
}
