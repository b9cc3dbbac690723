//! What the daemon's own threads are at, as the kernel tells it in proc(5). Where that cannot be seen, all is believed to be well.

use std::fs::{read_dir, read_to_string};
use std::path::PathBuf;

pub(in crate::fuse) use crate::at_once::EVENT_LOOPS;

/// A thread.
pub(in crate::fuse) struct Thread(PathBuf);

impl Thread {
    /// The number of the system call that it sleeps in, or "running".
    fn call(&self) -> Option<String> {
        let call = read_to_string(self.0.join("syscall")).ok()?;
        call.split_whitespace().next().map(str::to_owned)
    }

    /// Of an event loop: whether it waits for the next request.
    pub(in crate::fuse) fn awaits_request(&self) -> bool {
        self.call().is_none_or(|call| call == libc::SYS_read.to_string())
    }

    /// Whether it waits for something else than a request, and not only for a processor.
    pub(super) fn is_held_up(&self) -> bool {
        self.call().is_some_and(|call| call != "running" && call != libc::SYS_read.to_string())
    }
}

/// The threads whose names begin so.
pub(in crate::fuse) fn named(prefix: &str) -> Vec<Thread> {
    let threads =
        read_dir("/proc/self/task").into_iter().flatten().flatten().map(|thread| Thread(thread.path()));
    let is_named = |t: &Thread| read_to_string(t.0.join("comm")).is_ok_and(|name| name.starts_with(prefix));
    threads.filter(is_named).collect()
}
