//! Facts about processes and processors, above all about callers: which process a thread belongs to, and how it ended.
//!
//! INVARIANT: no read of a caller's /proc files may wait for that caller. A process closes files during execve(2), and
//! until the exec ends, reading its `stat` or following its links (`exe`, `fd/N`) blocks, which would deadlock the daemon.
//! So only a caller's `statm`, `status`, `comm` and the names in `task` are read. Its `stat` is read only once it has
//! released its memory, since it then executes nothing more. The exception is [`was_given`].

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use super::thread_status::ThreadStatus;
use crate::error::{Error, Result};

/// Whether a thread that closes a descriptor is being killed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ThreadExit {
    /// The thread is running, or is ending by exit(2) with any status.
    Ordinary,
    /// A signal is ending the thread.
    Killed {
        /// The number of the signal that is ending the thread.
        signal: i32,
        /// The name of the thread's program.
        program: String,
    },
}

/// A process. The inode of its pidfd tells it from a later one with the same id (Linux 6.9).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Process {
    pub(crate) pid: u32,
    pub(crate) identity: Option<u64>,
}

impl Process {
    /// Stands for any process outside the daemon's PID namespace, which FUSE reports as process 0.
    pub(crate) const UNKNOWN: Process = Process { pid: 0, identity: None };

    pub(crate) fn of_thread(tid: u32) -> Process {
        ThreadInfo::of(tid).process
    }

    pub(crate) fn is_same_process_as(self, other: Process) -> bool {
        self.pid == other.pid && self.identity.zip(other.identity).is_none_or(|(a, b)| a == b)
    }

    pub(crate) fn is_among(self, processes: &[Process]) -> bool {
        processes.iter().any(|other| self.is_same_process_as(*other))
    }
}

/// The facts about a thread that never change while it lives.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ThreadInfo {
    pub(crate) process: Process,
    /// The thread is a worker of an io_uring, whose files are closed without a FLUSH.
    pub(crate) is_io_worker: bool,
}

impl ThreadInfo {
    /// A thread that /proc no longer shows is taken to be a process of its own.
    pub(crate) fn of(tid: u32) -> ThreadInfo {
        let process = |pid, pidfd: Option<OwnedFd>| {
            let identity = pidfd.and_then(|fd| rustix::fs::fstat(fd).ok()).map(|stat| stat.st_ino);
            Process { pid, identity }
        };
        // pidfd_open works only for a process's first thread. This test is cheap, and nearly always enough.
        let pidfd = open_pidfd(tid);
        if pidfd.is_some() || tid == 0 {
            return ThreadInfo { process: process(tid, pidfd), is_io_worker: false };
        }
        let status = ThreadStatus::of(tid);
        let pid = status.number("Tgid").unwrap_or(tid);
        let is_io_worker = status.text("Name").is_some_and(|name| name.starts_with("iou-"));
        ThreadInfo { process: process(pid, open_pidfd(pid)), is_io_worker }
    }
}

/// Tells how a process ended, even after its parent has reaped it (Linux 6.15).
#[derive(Debug)]
pub(crate) struct ExitWatch {
    pid: u32,
    pidfd: OwnedFd,
}

/// `struct pidfd_info` of linux/pidfd.h, in its first version.
#[repr(C)]
#[derive(Default)]
struct PidfdInfo {
    mask: u64,
    cgroup: u64,
    ids: [u32; 11],
    exit_code: i32,
}

impl ExitWatch {
    pub(crate) fn of(process: Process) -> Option<ExitWatch> {
        open_pidfd(process.pid).map(|pidfd| ExitWatch { pid: process.pid, pidfd })
    }

    /// Whether a signal has ended the process.
    #[expect(unsafe_code, reason = "rustix does not have this ioctl")]
    pub(crate) fn was_killed(&self) -> bool {
        const GET_INFO: rustix::ioctl::Opcode = rustix::ioctl::opcode::read_write::<PidfdInfo>(0xFF, 11);
        const INFO_EXIT: u64 = 1 << 3;
        // /proc has the exit status until the process is reaped, and the pidfd has it from then on.
        if is_running(self.pid) == Some(false) && fate(self.pid) != ThreadExit::Ordinary {
            return true;
        }
        let mut info = PidfdInfo { mask: INFO_EXIT, ..PidfdInfo::default() };
        // SAFETY: PIDFD_GET_INFO reads and writes at most the size in its opcode, which is that of `info`; any bytes are
        // valid there.
        let asked = unsafe {
            rustix::ioctl::ioctl(&self.pidfd, rustix::ioctl::Updater::<GET_INFO, _>::new(&mut info))
        };
        asked.is_ok() && info.mask & INFO_EXIT != 0 && info.exit_code & 0x7f != 0
    }
}

pub(super) fn open_pidfd(pid: u32) -> Option<OwnedFd> {
    let pid = rustix::process::Pid::from_raw(i32::try_from(pid).ok()?)?;
    rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).ok()
}

/// How a process has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Failure {
    Signal(i32),
    /// It has exited with a status other than 0.
    Status,
}

/// A thread that is waiting in close(2) for the daemon's answer.
pub(crate) struct FileClosingThread {
    tid: u32,
    /// Whether the thread still has its address space, which an exiting thread gives up. `None` if that is unknown.
    has_memory: Option<bool>,
}

/// A thread's open `statm` in /proc. Reading it again costs a fraction of opening it.
pub(crate) struct OpenStatmFile {
    tid: u32,
    file: File,
}

impl OpenStatmFile {
    /// `None` for a thread that is gone, and for thread 0: a caller in a foreign PID namespace.
    pub(crate) fn open(tid: u32) -> Option<OpenStatmFile> {
        File::open(format!("/proc/{tid}/statm")).ok().map(|file| OpenStatmFile { tid, file })
    }

    /// The thread's state now. `None` once it is gone, even if another thread has its id.
    pub(crate) fn closing_thread_state(&self) -> Option<FileClosingThread> {
        let mut bytes = [0; STATM_BYTES];
        let length = self.file.read_at(&mut bytes, 0).ok()?;
        let pages = bytes[..length].split(|b| *b == b' ').next();
        Some(FileClosingThread { tid: self.tid, has_memory: pages.map(|pages| pages != b"0") })
    }
}

impl FileClosingThread {
    pub(crate) fn read_from_proc(tid: u32) -> FileClosingThread {
        OpenStatmFile::open(tid)
            .and_then(|statm| statm.closing_thread_state())
            .unwrap_or(FileClosingThread::not_visible_in_proc(tid))
    }

    /// Describes a closing thread whose state cannot be read from /proc.
    pub(crate) fn not_visible_in_proc(tid: u32) -> FileClosingThread {
        FileClosingThread { tid, has_memory: None }
    }

    fn stat_if_exiting(&self) -> Option<Stat> {
        let stat = (self.has_memory == Some(false)).then(|| Stat::of(self.tid))??;
        (stat.field(9)? & PF_EXITING != 0).then_some(stat)
    }

    fn exit_kind(&self) -> ThreadExit {
        match (self.failure(), self.stat_if_exiting()) {
            (Some(Failure::Signal(signal)), Some(stat)) => {
                ThreadExit::Killed { signal, program: stat.program().to_owned() }
            }
            _ => ThreadExit::Ordinary,
        }
    }

    /// How the thread's process has failed, if the thread is exiting.
    pub(crate) fn failure(&self) -> Option<Failure> {
        let code = self.stat_if_exiting()?.field(52)?;
        match (code & 0x7f) as i32 {
            0 => (code != 0).then_some(Failure::Status),
            signal => Some(Failure::Signal(signal)),
        }
    }

    /// Whether the thread is exiting, and its `process` has executed nothing since its fork.
    pub(crate) fn is_exiting_fork(&self, process: Process) -> bool {
        let flags = self.stat_if_exiting().and_then(|_| Stat::of(process.pid)?.field(9));
        flags.is_some_and(|flags| flags & PF_FORKNOEXEC != 0)
    }
}

const PF_EXITING: u64 = 0x4;
const PF_FORKNOEXEC: u64 = 0x40;
/// The size of the first read of a file in /proc. It is enough for all of `stat`, which a close may read.
const FIRST_PROC_READ_BYTES: usize = 1024;
/// The longest `statm`: seven numbers of up to 20 digits.
const STATM_BYTES: usize = 7 * 21;

/// Sets the calling thread's nice value. A negative one raises its priority. A failure is only logged.
pub fn stand_back(nice: i32) {
    if let Err(e) = rustix::process::setpriority_process(Some(rustix::thread::gettid()), nice) {
        log::debug!("cannot change a thread's priority: {e}");
    }
}

/// Gives the calling thread a negative `nice` that its new threads and processes do not inherit. A thread that was started with
/// another priority or policy than the default keeps that.
#[expect(unsafe_code, reason = "rustix does not have these calls, and musl refuses them")]
pub(crate) fn raise_thread_priority(nice: i32) -> std::io::Result<()> {
    // SAFETY: the call takes one number; 0 is the calling thread.
    let policy = unsafe { libc::syscall(libc::SYS_sched_getscheduler, 0) };
    let thread = Some(rustix::thread::gettid());
    if policy != libc::c_long::from(libc::SCHED_OTHER) || rustix::process::getpriority_process(thread)? != 0 {
        return Ok(());
    }
    // The kernel's `struct sched_param` consists of this one field.
    let real_time_priority: libc::c_int = 0;
    let policy = libc::SCHED_OTHER | libc::SCHED_RESET_ON_FORK;
    // SAFETY: the kernel reads one int through the pointer, during the call.
    if unsafe { libc::syscall(libc::SYS_sched_setscheduler, 0, policy, &raw const real_time_priority) } != 0 {
        return Err(std::io::Error::last_os_error());
    }
    Ok(rustix::process::setpriority_process(thread, nice)?)
}

/// How many files this process may have open.
pub fn descriptor_limit() -> u64 {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Reads the file `what` of a thread in /proc. Invalid UTF-8 is replaced, since a program's name can be any bytes, and the
/// kernel may cut it within a character.
fn read_proc(tid: u32, what: &str) -> Option<String> {
    let mut file = File::open(format!("/proc/{tid}/{what}")).ok()?;
    let mut bytes = vec![0; FIRST_PROC_READ_BYTES];
    let length = file.read(&mut bytes).ok()?;
    bytes.truncate(length);
    // The kernel writes each of these files in one piece, so a short read has reached the end.
    if length == FIRST_PROC_READ_BYTES {
        file.read_to_end(&mut bytes).ok()?;
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Whether threads `a` and `b` belong to one process, as far as /proc tells while `a` lives. False for thread ID 0, which
/// stands for every caller in a foreign PID namespace.
pub fn same_process(a: u32, b: u32) -> bool {
    let is_listed = || PathBuf::from(format!("/proc/{a}/task/{b}")).exists();
    a != 0 && (a == b || b != 0 && (is_thread_of(a, b) || is_listed()))
}

/// Whether `tid` is a thread of process `pid`. That is much cheaper to ask than /proc.
#[expect(unsafe_code, reason = "rustix does not have this call")]
fn is_thread_of(pid: u32, tid: u32) -> bool {
    // SAFETY: tgkill takes three numbers, and sends nothing for signal 0.
    let may_signal = unsafe { libc::syscall(libc::SYS_tgkill, pid, tid, 0) } == 0;
    // The kernel checks the permission only after it has found the thread in the process.
    may_signal || std::io::Error::last_os_error().raw_os_error() == Some(libc::EPERM)
}

/// Whether a thread still has its address space, which an exiting thread gives up before it closes its files. `None` if
/// nothing is known of the thread.
pub fn has_memory(tid: u32) -> Option<bool> {
    FileClosingThread::read_from_proc(tid).has_memory
}

/// Whether a thread runs or waits for a processor.
pub(crate) fn is_runnable(tid: u32) -> bool {
    ThreadStatus::of(tid).text("State").is_some_and(|state| state.starts_with('R'))
}

/// Whether any thread of a process still has its memory, even if the first has exited. `None` if the process is unknown.
pub(crate) fn is_running(pid: u32) -> Option<bool> {
    let runs = |thread: std::fs::DirEntry| has_memory(thread.file_name().to_str()?.parse().ok()?);
    let threads = || std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    Some(has_memory(pid)? || threads().any(|thread| runs(thread) == Some(true)))
}

/// Whether a signal is ending thread `tid`. A killed process closes its descriptors like any other, so FUSE's requests do
/// not show the difference.
pub fn fate(tid: u32) -> ThreadExit {
    FileClosingThread::read_from_proc(tid).exit_kind()
}

/// The text of `/proc/TID/stat`.
struct Stat(String);

impl Stat {
    fn of(tid: u32) -> Option<Stat> {
        read_proc(tid, "stat").map(Stat)
    }

    /// The numeric field `n`, counted as in proc(5). The program's name may contain anything, so the third field is taken
    /// to be the first after the last parenthesis.
    fn field(&self, n: usize) -> Option<u64> {
        self.0.rsplit_once(')')?.1.split_ascii_whitespace().nth(n.checked_sub(3)?)?.parse().ok()
    }

    /// The thread's state, a letter such as `R`, `D` or `Z`.
    fn state(&self) -> char {
        self.0.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()).unwrap_or('?')
    }

    fn program(&self) -> &str {
        self.0.rsplit_once(')').and_then(|(head, _)| head.split_once('(')).map_or("", |(_, name)| name)
    }
}

fn thread_stats(pid: u32) -> impl Iterator<Item = Stat> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| Stat::of(thread.file_name().to_str()?.parse().ok()?))
}

/// The names of a process's threads that are in an uninterruptible wait.
pub(crate) fn blocked_threads(pid: u32) -> Vec<String> {
    thread_stats(pid)
        .filter(|thread| thread.state() == 'D')
        .map(|thread| thread.program().to_owned())
        .collect()
}

/// Whether a process has died except for threads called `thread_name`, which are stuck in an uninterruptible wait.
pub fn is_held(pid: u32, thread_name: &str) -> bool {
    let (dead, left): (Vec<Stat>, Vec<Stat>) =
        thread_stats(pid).partition(|thread| matches!(thread.state(), 'Z' | 'X'));
    !dead.is_empty()
        && !left.is_empty()
        && left.iter().all(|t| t.state() == 'D' && t.program() == thread_name)
}

/// The device that limits the processors' wake-up latency to the microseconds written to it, as long as it stays open.
const CPU_DMA_LATENCY_DEVICE: &str = "/dev/cpu_dma_latency";

/// A text that changes whenever the page cache of the disk `dev` may have lost unwritten data: at each boot, and when the
/// disk is detached and attached again.
pub fn life_of_cache(dev: u64) -> String {
    let disk = format!("/sys/dev/block/{}:{}", rustix::fs::major(dev), rustix::fs::minor(dev));
    let attached = ["diskseq", "../diskseq"]
        .map(|name| std::fs::read_to_string(format!("{disk}/{name}")).unwrap_or_default());
    let attached = attached.iter().find(|number| !number.is_empty()).map_or("-", |number| number.trim());
    format!("{} {attached}", super::kernel::boot_id().trim())
}

/// Keeps idle processors from sleeping as long as the returned file stays open.
pub fn keep_processors_awake() -> Result<File> {
    let open = OpenOptions::new().write(true).open(CPU_DMA_LATENCY_DEVICE);
    let hold = open.and_then(|mut file| file.write_all(&0_i32.to_ne_bytes()).map(|()| file));
    hold.map_err(|e| Error::os(format!("cannot keep processors awake through {CPU_DMA_LATENCY_DEVICE}"), e))
}

/// Whether the machine has so few processors that all may be kept awake, however few of them the daemon may use.
pub(crate) fn has_few_processors() -> bool {
    const MAX_PROCESSORS_TO_KEEP_ALL_AWAKE: u32 = 8;
    fail::fail_point!("machine.large", |_| false);
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    let highest = online.trim_end().rsplit([',', '-']).next().and_then(|number| number.parse::<u32>().ok());
    highest.is_some_and(|highest| highest < MAX_PROCESSORS_TO_KEEP_ALL_AWAKE)
}

/// Whether a cpuidle driver decides how processors sleep. Without one, [`keep_processors_awake`] succeeds and changes nothing.
pub fn has_idle_driver() -> bool {
    std::fs::read("/sys/devices/system/cpu/cpuidle/current_driver").is_ok_and(|name| name != b"none\n")
}

/// The name of a thread's program, as far as /proc tells.
pub fn program(tid: u32) -> Option<String> {
    read_proc(tid, "comm").map(|name| name.trim_end_matches('\n').to_owned())
}

/// The ID of a process's parent.
pub fn parent(pid: u32) -> Option<u32> {
    ThreadStatus::of(pid).number("PPid")
}

/// Whether all user IDs of a process are root's. This does not depend on who owns its files in /proc.
pub fn is_of_root(pid: u32) -> bool {
    ThreadStatus::of(pid).numbers("Uid").is_some_and(|ids| ids.iter().all(|id| *id == 0))
}

/// The parent, grandparent and further ancestors of the process of thread `tid`, eight at most.
pub(crate) fn ancestors(tid: u32) -> impl Iterator<Item = u32> {
    let mut at = tid;
    let parents = std::iter::from_fn(move || {
        at = parent(at).filter(|parent| *parent != 0)?;
        Some(at)
    });
    parents.take(8)
}

/// Whether `name` occurs in a thread's command line, as an argument or a delimited part of one. The read waits while the
/// process changes its memory map, which may in turn wait for the daemon. So never call this on an event loop.
pub fn was_given(tid: u32, name: &[u8]) -> bool {
    let arguments = std::fs::read(format!("/proc/{tid}/cmdline")).unwrap_or_default();
    let goes_on = |at: Option<usize>| {
        let byte = at.and_then(|at| arguments.get(at));
        byte.is_some_and(|b| b.is_ascii_alphanumeric() || b"._-".contains(b) || !b.is_ascii())
    };
    let is_name = |at: &usize| {
        arguments[*at..].starts_with(name) && !goes_on(at.checked_sub(1)) && !goes_on(Some(at + name.len()))
    };
    tid != 0 && (0..arguments.len()).any(|at| is_name(&at))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    #[test]
    fn threads_of_this_process() {
        let me = std::process::id();
        let tid = || rustix::thread::gettid().as_raw_nonzero().get() as u32;
        let first = tid();
        assert!(std::thread::spawn(move || same_process(first, tid())).join().unwrap());
        assert!(same_process(me, rustix::thread::gettid().as_raw_nonzero().get() as u32));
        assert!(!same_process(me, 1));
        assert!(!same_process(0, me) && !same_process(0, 0));
        assert!(!is_held(me, "fencefs"));
        assert_eq!(fate(me), ThreadExit::Ordinary);
    }

    #[test]
    fn a_program_is_given_the_names_in_its_arguments_as_a_whole() {
        let mut child = Command::new("sh")
            .args(["-c", "read line", "sh", "/m/a.tmp", "--to=b"])
            .stdin(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let given = |name: &str| was_given(child.id(), name.as_bytes());
        while !given("sh") {
            std::thread::yield_now();
        }
        assert_eq!(
            ["a.tmp", "b", "a", "tmp", "m", "line", "in"].map(given),
            [true, true, false, false, true, true, false]
        );
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// The kernel may cut a program's name within a character, and the name may contain the separators of `stat`.
    #[test]
    fn a_program_is_known_by_whatever_name() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["\u{447}\u{438}\u{442}\u{430}\u{442}\u{435}\u{43b}\u{44c}".as_bytes(), b"\xff) 1 (x\ny"]
        {
            let program_file = dir.path().join(OsStr::from_bytes(name));
            std::fs::copy("/bin/sleep", &program_file).unwrap();
            let mut child = Command::new(&program_file).arg0("sleep").arg("60").spawn().unwrap();
            let tid = child.id();
            let kept = String::from_utf8_lossy(&name[..name.len().min(15)]).into_owned();
            // The kernel sets the child's name a moment after the spawn has returned.
            let is_named = |_| {
                std::thread::yield_now();
                program(tid).as_ref() == Some(&kept)
            };
            assert!((0..1_000_000).any(is_named), "{:?} is not {kept:?}", program(tid));
            assert!(ancestors(tid).any(|parent| same_process(std::process::id(), parent)));
            child.kill().unwrap();
            // The killed child stays in /proc until it is reaped.
            while fate(tid) == ThreadExit::Ordinary {
                std::thread::yield_now();
            }
            assert_eq!(fate(tid), ThreadExit::Killed { signal: libc::SIGKILL, program: kept });
            child.wait().unwrap();
        }
    }
}
