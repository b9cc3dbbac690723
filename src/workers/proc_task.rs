//! Reads from proc(5) what the daemon's own threads are doing. A thread that cannot be inspected counts as idle.

use std::fs::{read_dir, read_to_string};
use std::path::PathBuf;

use crate::at_once::EVENT_LOOP_THREAD_PREFIX;

/// A thread of this process, as the path of its directory in /proc.
pub(crate) struct ProcThread(PathBuf);

#[derive(PartialEq)]
enum ThreadActivity {
    Running,
    AwaitingRequest,
    Waiting,
}

impl ProcThread {
    /// Reads the thread's `syscall` file. A daemon that is neither root nor dumpable cannot, and reads `wchan` instead.
    fn activity(&self) -> Option<ThreadActivity> {
        let text =
            read_to_string(self.0.join("syscall")).or_else(|_| read_to_string(self.0.join("wchan"))).ok()?;
        Some(match text.split_once(' ').map_or(text.trim(), |(call, _)| call) {
            "running" => ThreadActivity::Running,
            "0" if !text.contains(' ') => ThreadActivity::Running,
            call if call == libc::SYS_read.to_string() || call.starts_with("fuse_dev") => {
                ThreadActivity::AwaitingRequest
            }
            _ => ThreadActivity::Waiting,
        })
    }

    pub(super) fn id(&self) -> Option<u32> {
        self.0.file_name()?.to_str()?.parse().ok()
    }

    /// Whether the thread has an event loop's name. A thread that a loop has just started has it too, until it first runs.
    fn is_event_loop(&self) -> bool {
        read_to_string(self.0.join("comm")).is_ok_and(|name| name.starts_with(EVENT_LOOP_THREAD_PREFIX))
    }

    /// Whether the thread is an event loop that is not waiting in read(2) for the next request.
    pub(crate) fn may_have_request(&self) -> bool {
        self.activity().is_some_and(|activity| activity != ThreadActivity::AwaitingRequest)
            && self.is_event_loop()
    }

    /// Whether the thread sleeps for another reason than the next request. Waiting for a processor does not count.
    pub(crate) fn is_blocked(&self) -> bool {
        self.activity() == Some(ThreadActivity::Waiting)
    }
}

/// The calling thread's id, as /proc has it. That may be the /proc of another PID namespace.
pub(super) fn own_thread_id() -> u32 {
    let shown = std::fs::read_link("/proc/thread-self").ok().and_then(|path| ProcThread(path).id());
    shown.unwrap_or_else(|| rustix::thread::gettid().as_raw_nonzero().get().cast_unsigned())
}

/// Lists this process's FUSE event loop threads, which it recognizes by their names in /proc.
pub(crate) fn event_loops() -> Vec<ProcThread> {
    let threads =
        read_dir("/proc/self/task").into_iter().flatten().flatten().map(|thread| ProcThread(thread.path()));
    threads.filter(ProcThread::is_event_loop).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loop_is_seen_without_its_syscall_file() {
        let dir = tempfile::tempdir().unwrap();
        let thread = ProcThread(dir.path().to_owned());
        std::fs::write(dir.path().join("comm"), "fuser-0\n").unwrap();
        for (file, text, awaits, is_blocked) in [
            ("wchan", "0".to_owned(), false, false),
            ("wchan", "fuse_dev_do_read".to_owned(), true, false),
            ("wchan", "jbd2_log_wait_commit".to_owned(), false, true),
            ("syscall", "running\n".to_owned(), false, false),
            ("syscall", format!("{} 0x3 0x7f00\n", libc::SYS_read), true, false),
            ("syscall", format!("{} 0x3 0x7f00\n", libc::SYS_fsync), false, true),
        ] {
            std::fs::write(dir.path().join(file), &text).unwrap();
            assert_eq!((thread.may_have_request(), thread.is_blocked()), (!awaits, is_blocked), "{text}");
        }
    }

    #[test]
    fn a_new_worker_is_not_waited_for_once_it_has_its_own_name() {
        let dir = tempfile::tempdir().unwrap();
        let thread = ProcThread(dir.path().to_owned());
        std::fs::write(dir.path().join("syscall"), "running\n").unwrap();
        for (name, may_have_request) in [("fuser-0\n", true), ("fencefs-work-2\n", false)] {
            std::fs::write(dir.path().join("comm"), name).unwrap();
            assert_eq!(thread.may_have_request(), may_have_request, "{name}");
        }
    }
}
