//! Free space as it is: btrfs gives back what was deleted only with its next transaction, which may be half a minute away. Until
//! then its disk looks as full as before, and whoever evicts by that look evicts everything.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::config::limits;
use crate::error::Result;
use crate::sync::Mutex;

/// What this store's filesystem has yet to give back.
#[derive(Debug, Default)]
pub(in crate::store) struct LateSpace {
    /// Something was evicted since it was asked for.
    evicted: AtomicBool,
    synced_at: Mutex<Option<Instant>>,
}

impl LateSpace {
    pub(super) fn note_evicted(&self) {
        self.evicted.store(true, Ordering::Relaxed);
    }

    /// Has `sync` fetch the space back, after an eviction or a pause; whether it ran. Callers wait for one that is under way.
    pub(super) fn reclaim(
        &self,
        clock: impl Fn() -> Instant,
        sync: impl FnOnce() -> Result<()>,
    ) -> Result<bool> {
        let mut synced_at = self.synced_at.lock();
        // Others delete as well.
        let is_due = synced_at.is_none_or(|at| clock() >= at + limits::LATE_SPACE_PAUSE);
        if !self.evicted.swap(false, Ordering::Relaxed) && !is_due {
            return Ok(false);
        }
        sync()?;
        *synced_at = Some(clock());
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_is_synced_once_after_an_eviction_or_a_pause() {
        let (space, begin) = (LateSpace::default(), Instant::now());
        let twice = |now| [(); 2].map(|()| space.reclaim(|| now, || Ok(())).unwrap());
        assert_eq!(twice(begin), [true, false]);
        space.note_evicted();
        assert_eq!(twice(begin), [true, false]);
        assert_eq!(twice(begin + limits::LATE_SPACE_PAUSE / 2), [false, false]);
        assert_eq!(twice(begin + limits::LATE_SPACE_PAUSE), [true, false]);
    }
}
