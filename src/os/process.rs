//! Processes and processors. Of a process that calls: is this thread of it, and how did it end.
//!
//! INVARIANT: nothing that is read of a caller waits for a caller. A process closes files while it executes another program,
//! and whoever reads its `stat` in /proc, or follows a link there (`exe`, `fd/N`), waits until it has: for the daemon that
//! would be for ever. So of callers only `statm`, `status`, `comm` and the names in `task` are read, and `stat` of those that
//! have given up their memory alone, since these execute nothing any more. The one exception is [`was_given`].

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::path::PathBuf;

use crate::error::{Error, Result};

/// How a thread that closes a descriptor is doing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ThreadExit {
    /// It runs, or it ends by exit(2) with whatever status.
    Ordinary,
    /// It is being ended by a signal.
    Killed {
        /// The signal.
        signal: i32,
        /// The name of its program.
        program: String,
    },
}

const PF_EXITING: u64 = 0x4;
/// Enough for `statm` and `comm`, which a close reads.
const FIRST_READ_BYTES: usize = 256;

/// How far the calling thread stands back for every other one of the machine from now on, as in nice(1): below 0 it goes
/// before them, where that is permitted.
pub fn stand_back(nice: i32) {
    if let Err(e) = rustix::process::setpriority_process(Some(rustix::thread::gettid()), nice) {
        log::debug!("a thread keeps its priority: {e}");
    }
}

/// How many files this process may have open.
pub fn descriptor_limit() -> u64 {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// What /proc tells of a thread. A program may call itself by any bytes, also by the first 15 of a name, the last of which is
/// half a letter.
fn read_proc(tid: u32, what: &str) -> Option<String> {
    let mut file = File::open(format!("/proc/{tid}/{what}")).ok()?;
    let mut bytes = vec![0; FIRST_READ_BYTES];
    let length = file.read(&mut bytes).ok()?;
    bytes.truncate(length);
    // The kernel writes each of these files in one piece, so a short read has reached the end.
    if length == FIRST_READ_BYTES {
        file.read_to_end(&mut bytes).ok()?;
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// A line of what /proc tells of a thread, by its name.
fn status(tid: u32, name: &str) -> Option<String> {
    let status = read_proc(tid, "status")?;
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    Some(line.trim().to_owned())
}

/// The process of a thread: the id of its first thread. What is not known any more stands for itself.
pub fn of_thread(tid: u32) -> u32 {
    let number = i32::try_from(tid).ok();
    let Some(pid) = number.and_then(rustix::process::Pid::from_raw) else { return tid };
    // Only a process has a pidfd: the cheap test, and nearly always enough.
    if rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).is_ok() {
        return tid;
    }
    status(tid, "Tgid").and_then(|process| process.parse().ok()).unwrap_or(tid)
}

/// Whether threads `a` and `b` belong to one process, as far as /proc tells while `a` lives.
/// Thread id 0 is a caller in a foreign pid namespace, as any other there: nothing is known of it.
pub fn same_process(a: u32, b: u32) -> bool {
    a != 0 && (a == b || b != 0 && PathBuf::from(format!("/proc/{a}/task/{b}")).exists())
}

/// Whether a thread still has its memory: who begins to exit gives that up before anything is closed. `None` where nothing is
/// known of the thread.
pub fn has_memory(tid: u32) -> Option<bool> {
    // A caller in a foreign pid namespace is 0.
    let sizes = read_proc(tid, "statm").filter(|_| tid != 0)?;
    Some(!sizes.starts_with("0 "))
}

/// Whether thread `tid` is being ended by a signal. Descriptors of a killed process close like any other's; only
/// this tells the difference.
pub fn fate(tid: u32) -> ThreadExit {
    let is_dying = has_memory(tid) == Some(false);
    let Some(stat) = is_dying.then(|| Stat::of(tid)).flatten() else { return ThreadExit::Ordinary };
    let (flags, signal) = (stat.field(9).unwrap_or(0), (stat.field(52).unwrap_or(0) & 0x7f) as i32);
    if flags & PF_EXITING == 0 || signal == 0 {
        return ThreadExit::Ordinary;
    }
    ThreadExit::Killed { signal, program: stat.program().to_owned() }
}

/// What /proc tells of a thread in one line.
struct Stat(String);

impl Stat {
    fn of(tid: u32) -> Option<Stat> {
        read_proc(tid, "stat").map(Stat)
    }

    /// A number, by its place in proc(5). The program's name may hold anything: the third field is the first after its
    /// last parenthesis.
    fn field(&self, n: usize) -> Option<u64> {
        self.0.rsplit_once(')')?.1.split_ascii_whitespace().nth(n.checked_sub(3)?)?.parse().ok()
    }

    /// The third field, a letter.
    fn state(&self) -> char {
        self.0.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next()).unwrap_or('?')
    }

    fn program(&self) -> &str {
        self.0.rsplit_once(')').and_then(|(head, _)| head.split_once('(')).map_or("", |(_, name)| name)
    }
}

/// Whether a process has died, and all that is left of it are threads with this name, which the kernel does not let go yet.
pub fn is_held(pid: u32, thread_name: &str) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let threads = threads.filter_map(|thread| Stat::of(thread.file_name().to_str()?.parse().ok()?));
    let (dead, left): (Vec<Stat>, Vec<Stat>) =
        threads.partition(|thread| matches!(thread.state(), 'Z' | 'X'));
    !dead.is_empty()
        && !left.is_empty()
        && left.iter().all(|t| t.state() == 'D' && t.program() == thread_name)
}

/// Where Linux takes the longest wake that somebody can bear, in microseconds, for as long as the file is open.
const WAKE_LATENCY: &str = "/dev/cpu_dma_latency";

/// Which life of the page cache over a disk this is: another one began with no more than what had been written. It changes
/// with the machine's start, and where the disk was taken away and came back.
pub fn life_of_cache(dev: u64) -> String {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let disk = format!("/sys/dev/block/{}:{}", rustix::fs::major(dev), rustix::fs::minor(dev));
    let attached = ["diskseq", "../diskseq"].map(|name| read(&format!("{disk}/{name}")));
    let attached = attached.iter().find(|number| !number.is_empty()).map_or("-", |number| number.trim());
    format!("{} {attached}", read("/proc/sys/kernel/random/boot_id").trim())
}

/// Keeps idle processors from sleeping for as long as the file is held.
pub fn keep_processors_awake() -> Result<File> {
    let open = OpenOptions::new().write(true).open(WAKE_LATENCY);
    let hold = open.and_then(|mut file| file.write_all(&0_i32.to_ne_bytes()).map(|()| file));
    hold.map_err(|e| Error::os(format!("cannot keep processors awake through {WAKE_LATENCY}"), e))
}

/// Whether a cpuidle driver decides how processors sleep. Without one, [`keep_processors_awake`] succeeds and changes nothing.
pub fn has_idle_driver() -> bool {
    std::fs::read("/sys/devices/system/cpu/cpuidle/current_driver").is_ok_and(|name| name != b"none\n")
}

/// The name of a thread's program, as far as /proc tells.
pub fn program(tid: u32) -> Option<String> {
    read_proc(tid, "comm").map(|name| name.trim_end_matches('\n').to_owned())
}

/// The process that started a process, or the one that has taken it in.
pub fn parent(pid: u32) -> Option<u32> {
    status(pid, "PPid")?.parse().ok()
}

/// Whether a process runs as root, whoever owns what /proc has of it.
pub fn is_of_root(pid: u32) -> bool {
    status(pid, "Uid").is_some_and(|ids| ids.split_whitespace().all(|id| id == "0"))
}

/// The processes that have started that of thread `tid`, over at most a few generations.
fn ancestors(tid: u32) -> impl Iterator<Item = u32> {
    let mut at = tid;
    let parents = std::iter::from_fn(move || {
        at = status(at, "PPid")?.parse().ok().filter(|parent| *parent != 0)?;
        Some(at)
    });
    parents.take(8)
}

/// Whether the process of thread `tid` was started by that of `ancestor`.
pub fn descends_from(tid: u32, ancestor: u32) -> bool {
    ancestors(tid).any(|parent| same_process(ancestor, parent))
}

/// The process of a thread, and those whose descriptors it may have inherited.
pub fn lineage(tid: u32) -> Vec<u32> {
    std::iter::once(of_thread(tid)).chain(ancestors(tid)).collect()
}

/// Whether a name stands among the arguments of a thread's program, by itself or as a part of one. That waits while another thread of the
/// process changes its memory map, and so maybe for the daemon: only who serves nobody may ask.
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
        let other = std::thread::spawn(|| rustix::thread::gettid().as_raw_nonzero().get() as u32);
        let _tid = other.join();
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

    /// What the kernel keeps of a name may end within a letter, and may hold what separates fields.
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
            // The kernel names it a moment after it has begun.
            let is_named = |_| {
                std::thread::yield_now();
                program(tid).as_ref() == Some(&kept)
            };
            assert!((0..1_000_000).any(is_named), "{:?} is not {kept:?}", program(tid));
            assert!(descends_from(tid, std::process::id()));
            child.kill().unwrap();
            // Until somebody asks how it ended it can be looked at.
            while fate(tid) == ThreadExit::Ordinary {
                std::thread::yield_now();
            }
            assert_eq!(fate(tid), ThreadExit::Killed { signal: libc::SIGKILL, program: kept });
            child.wait().unwrap();
        }
    }
}
