//! Locks by key. Moving, opening or removing a record takes its lock, so that a name and a file agree.

use super::record_file::RecordPath;
use crate::at_once::may_wait;
use crate::error::Result;
use crate::key::RecordKind;
use crate::sync::{Mutex, MutexGuard};

/// The stripes. A value and a directory of one name share a lock: only one of them can exist.
pub(super) struct KeyLocks([Mutex<()>; 256]);

impl KeyLocks {
    pub(super) fn new() -> Self {
        KeyLocks(std::array::from_fn(|_| Mutex::new(())))
    }

    fn stripe(place: &RecordPath) -> usize {
        place.name.low() as usize % 256
    }

    pub(super) fn lock(&self, place: &RecordPath) -> MutexGuard<'_, ()> {
        self.0[Self::stripe(place)].lock()
    }

    /// The same, where it need not be waited for or may be.
    pub(super) fn lock_now(&self, place: &RecordPath) -> Result<MutexGuard<'_, ()>> {
        match self.0[Self::stripe(place)].try_lock() {
            Some(lock) => Ok(lock),
            None => may_wait().map(|()| self.lock(place)),
        }
    }

    /// Any one stripe does that: the rename of a directory locks all.
    pub(super) fn exclude_directory_renames(&self) -> MutexGuard<'_, ()> {
        self.0[0].lock()
    }

    /// Locks what a rename changes: two keys, or, since a directory takes along whatever is in it, all.
    pub(super) fn lock_renamed(&self, from: &RecordPath, to: &RecordPath) -> Vec<MutexGuard<'_, ()>> {
        if from.kind == RecordKind::Directory {
            return self.0.iter().map(Mutex::lock).collect();
        }
        let (a, b) = (Self::stripe(from), Self::stripe(to));
        let second = (a != b).then_some(a.max(b));
        [a.min(b)].into_iter().chain(second).map(|n| self.0[n].lock()).collect()
    }
}
