//! Reclaims the space of deleted files on btrfs, which frees it only with its next transaction, up to half a
//! minute later. Until then the disk seems as full as before, and eviction by free space would evict
//! everything.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crate::config::limits;
use crate::error::Result;
use crate::sync::Mutex;

/// Tracks when the filesystem needs a sync to free the space of deleted files.
#[derive(Debug, Default)]
pub(in crate::store) struct LateSpace {
    /// A value was evicted since the last sync.
    evicted: AtomicBool,
    synced_at: Mutex<Option<Instant>>,
}

impl LateSpace {
    pub(super) fn note_evicted(&self) {
        self.evicted.store(true, Ordering::Relaxed);
    }

    /// Calls `sync` to free the space of deleted files, if a value was evicted since the last sync or that sync is
    /// at least `LATE_SPACE_PAUSE` old. If another thread is syncing, waits for it first.
    pub(super) fn reclaim(
        &self,
        clock: impl Fn() -> Instant,
        sync: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut synced_at = self.synced_at.lock();
        // Sync periodically even without evictions: unlinks and other programs delete files too.
        let is_due = synced_at.is_none_or(|at| clock() >= at + limits::LATE_SPACE_PAUSE);
        if !self.evicted.swap(false, Ordering::Relaxed) && !is_due {
            return Ok(());
        }
        sync()?;
        *synced_at = Some(clock());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_is_synced_once_after_an_eviction_or_a_pause() {
        let (space, begin) = (LateSpace::default(), Instant::now());
        let syncs = |now| {
            let mut has_synced = false;
            let sync = || {
                has_synced = true;
                Ok(())
            };
            space.reclaim(|| now, sync).unwrap();
            has_synced
        };
        let twice = |now| [syncs(now), syncs(now)];
        assert_eq!(twice(begin), [true, false]);
        space.note_evicted();
        assert_eq!(twice(begin), [true, false]);
        assert_eq!(twice(begin + limits::LATE_SPACE_PAUSE / 2), [false, false]);
        assert_eq!(twice(begin + limits::LATE_SPACE_PAUSE), [true, false]);
    }
}
