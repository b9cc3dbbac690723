//! Gives each writer of a control file an inode of its own.
//!
//! The kernel locks an inode during a write, and other writes and O_TRUNC need the same lock (`fuse_dio_lock` in
//! fs/fuse/file.c). A write to a control file can wait for a removal. So while the file has a writer, a LOOKUP
//! returns another inode, a *twin*. GETATTR shows one number for all twins. Without a writer the file keeps its
//! first inode, on which flock(2) and mounts on top of the file depend.

use std::collections::{HashMap, HashSet};
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use lru::LruCache;

/// How many inodes one control file can have in the kernel.
pub(super) const INODES_PER_CONTROL_FILE: u16 = 1 << 12;
const MAX_THREADS_AWAITING_OPEN_RETRY: NonZeroUsize = NonZeroUsize::new(4096).unwrap();
/// The kernel retries an open only once, and a hand-over to a new daemon uses that retry up. So for this long afterwards,
/// every look-up of a control file gets an extra inode, and no open needs ESTALE.
const INODE_PER_LOOKUP_PERIOD_AFTER_HAND_OVER: Duration = Duration::from_secs(5);

pub(super) struct ControlFileWriterInodes {
    /// For each handle that is open for writing: its control file, and the index of its inode among that file's inodes.
    writers: HashMap<u64, (u64, u16)>,
    /// The threads whose open got ESTALE, so that they look the control file up again.
    sent_back: LruCache<u32, ()>,
    last: u16,
    settles_at: Instant,
}

tables!(ControlFileWriterInodes { writers, sent_back });

impl ControlFileWriterInodes {
    pub(super) fn new(follows_hand_over: bool) -> ControlFileWriterInodes {
        let unsettled =
            if follows_hand_over { INODE_PER_LOOKUP_PERIOD_AFTER_HAND_OVER } else { Duration::ZERO };
        ControlFileWriterInodes {
            writers: HashMap::new(),
            sent_back: LruCache::new(MAX_THREADS_AWAITING_OPEN_RETRY),
            last: 0,
            settles_at: Instant::now() + unsettled,
        }
    }

    /// Picks one of a control file's inodes for a lookup. Inodes rotate, as earlier callers may be about to open theirs.
    pub(super) fn choose_inode_for_lookup(&mut self, thread: u32, file: u64) -> u16 {
        let written: HashSet<u16> =
            self.writers.values().filter(|(of, _)| *of == file).map(|(_, twin)| *twin).collect();
        // Threads of other PID namespaces all have the ID 0, so a retry of their open could not be recognised.
        let can_be_sent_back =
            thread != 0 && !self.sent_back.contains(&thread) && Instant::now() >= self.settles_at;
        if can_be_sent_back && !written.contains(&0) {
            return 0;
        }
        for _ in 0..INODES_PER_CONTROL_FILE {
            self.last = self.last % (INODES_PER_CONTROL_FILE - 1) + 1;
            if !written.contains(&self.last) {
                break;
            }
        }
        self.last
    }

    /// Registers an open for writing. Returns `false` if the inode already has a writer, so the thread must look the file
    /// up again. The thread's retry is always accepted, since a bind mount leads to the same inode.
    pub(super) fn try_add_writer(&mut self, thread: u32, handle: u64, file: u64, twin: u16) -> bool {
        let is_last_try = self.sent_back.pop(&thread).is_some() || thread == 0;
        if !is_last_try && self.writers.values().any(|writer| *writer == (file, twin)) {
            self.sent_back.put(thread, ());
            return false;
        }
        self.writers.insert(handle, (file, twin));
        true
    }

    pub(super) fn is_writer(&self, handle: u64) -> bool {
        self.writers.contains_key(&handle)
    }

    pub(super) fn close(&mut self, handle: u64) {
        self.writers.remove(&handle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: u64 = 1;

    #[test]
    fn two_writers_that_look_up_together_get_different_inodes() {
        let mut twins = ControlFileWriterInodes::new(false);
        assert_eq!([twins.choose_inode_for_lookup(7, FILE), twins.choose_inode_for_lookup(8, FILE)], [0, 0]);
        assert!(twins.try_add_writer(7, 70, FILE, 0));
        assert!(!twins.try_add_writer(8, 80, FILE, 0));
        twins.close(70);
        assert_eq!([twins.choose_inode_for_lookup(8, FILE), twins.choose_inode_for_lookup(9, FILE)], [1, 0]);
        assert!(twins.try_add_writer(8, 81, FILE, 1));
    }

    #[test]
    fn a_twin_that_is_written_is_not_given_out_again() {
        let mut twins = ControlFileWriterInodes::new(false);
        assert!(twins.try_add_writer(7, 70, FILE, 0) && twins.try_add_writer(8, 80, FILE, 1));
        let given: HashSet<u16> =
            (0..INODES_PER_CONTROL_FILE).map(|_| twins.choose_inode_for_lookup(9, FILE)).collect();
        assert_eq!(given, (2..INODES_PER_CONTROL_FILE).collect());
    }

    #[test]
    fn an_open_is_sent_back_only_once() {
        let mut twins = ControlFileWriterInodes::new(false);
        assert_eq!([70, 71, 72].map(|handle| twins.try_add_writer(7, handle, FILE, 0)), [true, false, true]);
    }
}
