//! Who finds a new file before it is published, besides the processes that opened it.
//!
//! Only a file made with O_EXCL, as temporary files and locks are. A program that its writer starts with its name may read it. While it is
//! empty it may be a lock, so everybody sees that it exists; nobody else can read it, since it may also become a value.

use super::pending_write::{Audience, PendingWrite};
use crate::os::process;
use crate::sync::Mutex;

impl Audience {
    /// Of a file that is created with `flags`.
    pub(super) fn of(flags: i32) -> Self {
        Audience { is_exclusive: flags & libc::O_EXCL != 0, ..Audience::default() }
    }
}

fn note(processes: &Mutex<Vec<u32>>, process: u32) {
    let mut processes = processes.lock();
    if !processes.contains(&process) {
        processes.push(process);
    }
}

impl PendingWrite {
    /// Whether what is written so far is for a thread to read by the file's name.
    pub(in crate::fuse) fn is_read_by(&self, tid: u32) -> bool {
        let is_lock_file = || self.read_write && self.is_empty();
        self.is_named_for(tid) || self.is_handed_to(tid) || (is_lock_file() && self.is_inherited_by(tid))
    }

    fn is_handed_to(&self, tid: u32) -> bool {
        let handed_to = self.audience.handed_to.lock();
        !handed_to.is_empty() && handed_to.contains(&process::of_thread(tid))
    }

    fn is_inherited_by(&self, tid: u32) -> bool {
        self.openers.lock().iter().any(|&opener| process::descends_from(tid, opener))
    }

    /// Whether a look-up by a thread finds it.
    pub(in crate::fuse) fn is_seen_by(&self, tid: u32) -> bool {
        self.is_read_by(tid) || self.audience.is_exclusive && self.is_empty()
    }

    /// Whether a thread that has found it was only to see that it is there.
    pub(super) fn is_only_seen_by(&self, tid: u32) -> bool {
        self.audience.is_exclusive && !self.is_read_by(tid) && !self.is_inherited_by(tid)
    }

    /// Looks whether a thread's program was started with its name by who writes it. That may wait for others of that process.
    pub(in crate::fuse) fn look_for_reader(&self, tid: u32) {
        let name = self.place.lock().1.clone();
        if self.audience.is_exclusive && process::was_given(tid, &name) && self.is_inherited_by(tid) {
            note(&self.audience.handed_to, process::of_thread(tid));
        }
    }

    /// A thread lists its directory; whether it is shown this.
    pub(in crate::fuse) fn is_listed_for(&self, tid: u32) -> bool {
        let is_shown = self.is_seen_by(tid);
        if !is_shown {
            note(&self.audience.unshown_to, process::of_thread(tid));
        }
        is_shown
    }

    /// Whether a thread's process has listed its directory without being shown it.
    pub(in crate::fuse) fn is_unshown_to(&self, tid: u32) -> bool {
        tid != 0 && self.audience.unshown_to.lock().contains(&process::of_thread(tid))
    }
}
