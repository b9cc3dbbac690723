//! Tracks the space of evicted values on filesystems that free the blocks of a deleted file only after a delay.
//!
//! btrfs frees them only with its next transaction, up to half a minute later. Until then the disk seems as full as before,
//! and eviction by free space would evict everything. XFS frees them in the background, within moments.
//!
//! btrfs also shows written bytes as free until it writes them back.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::config::limits;
use crate::error::Result;
use crate::sync::Mutex;

/// After an eviction, the value's space counts as about to be freed for at least this time, and at most twice as long.
const DELAYED_FREE_PERIOD: Duration = Duration::from_millis(500);

/// The bytes that were evicted in one period of [`DELAYED_FREE_PERIOD`].
#[derive(Debug, Clone, Copy)]
struct BytesEvictedInPeriod {
    begun: Instant,
    bytes: u64,
}

/// Tracks when the filesystem needs a sync to show its true free space.
#[derive(Debug, Default)]
pub(in crate::store) struct FreeSpaceLagTracker {
    /// A value was evicted or written since the last sync.
    needs_sync: AtomicBool,
    /// The bytes of the values that were written since the last sync.
    written_bytes: AtomicU64,
    synced_at: Mutex<Option<Instant>>,
    /// The last two periods with evictions, the newer first.
    periods: Mutex<[Option<BytesEvictedInPeriod>; 2]>,
}

impl FreeSpaceLagTracker {
    /// Makes the next [`FreeSpaceLagTracker::sync_if_free_space_is_stale`] sync.
    pub(super) fn force_sync_at_next_check(&self) {
        self.needs_sync.store(true, Ordering::Relaxed);
    }

    pub(super) fn note_written(&self, bytes: u64) {
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.force_sync_at_next_check();
    }

    /// An upper bound on the bytes that were written but that the filesystem still shows as free.
    pub(super) fn written_bytes_still_shown_free(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    pub(super) fn note_evicted(&self, bytes: u64, now: Instant) {
        self.force_sync_at_next_check();
        let mut periods = self.periods.lock();
        match &mut periods[0] {
            Some(period) if now < period.begun + DELAYED_FREE_PERIOD => period.bytes += bytes,
            _ => *periods = [Some(BytesEvictedInPeriod { begun: now, bytes }), periods[0]],
        }
    }

    /// The bytes that were evicted so recently that the filesystem may not have freed them yet.
    pub(super) fn evicted_bytes_not_yet_freed(&self, now: Instant) -> u64 {
        let periods = *self.periods.lock();
        periods
            .iter()
            .flatten()
            .filter(|it| now < it.begun + 2 * DELAYED_FREE_PERIOD)
            .map(|it| it.bytes)
            .sum()
    }

    /// Calls `sync` to free the space of deleted files, if a value was evicted or written since the last sync or that sync is
    /// at least `LATE_SPACE_PAUSE` old. If another thread is syncing, waits for it first.
    pub(super) fn sync_if_free_space_is_stale(
        &self,
        clock: impl Fn() -> Instant,
        sync: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut synced_at = self.synced_at.lock();
        // Sync periodically even without evictions: unlinks and other programs delete files too.
        let is_due = synced_at.is_none_or(|at| clock() >= at + limits::LATE_SPACE_PAUSE);
        if !self.needs_sync.swap(false, Ordering::Relaxed) && !is_due {
            return Ok(());
        }
        let written_bytes = self.written_bytes_still_shown_free();
        sync()?;
        self.written_bytes.fetch_sub(written_bytes, Ordering::Relaxed);
        *synced_at = Some(clock());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_disk_is_synced_once_after_an_eviction_a_write_or_a_pause() {
        let space = FreeSpaceLagTracker::default();
        let begin = Instant::now();
        let syncs = |now| {
            let mut has_synced = false;
            let sync = || {
                has_synced = true;
                Ok(())
            };
            space.sync_if_free_space_is_stale(|| now, sync).unwrap();
            has_synced
        };
        let twice = |now| [syncs(now), syncs(now)];
        assert_eq!(twice(begin), [true, false]);
        space.note_evicted(1, begin);
        assert_eq!(twice(begin), [true, false]);
        assert_eq!(twice(begin + limits::LATE_SPACE_PAUSE / 2), [false, false]);
        assert_eq!(twice(begin + limits::LATE_SPACE_PAUSE), [true, false]);
        space.note_written(5);
        assert_eq!(
            (space.written_bytes_still_shown_free(), twice(begin), space.written_bytes_still_shown_free()),
            (5, [true, false], 0)
        );
    }

    #[test]
    fn evicted_bytes_count_as_coming_for_a_moment() {
        let space = FreeSpaceLagTracker::default();
        let begin = Instant::now();
        for (periods, bytes) in [(0, 1), (0, 2), (1, 4), (2, 8)] {
            space.note_evicted(bytes, begin + periods * DELAYED_FREE_PERIOD);
        }
        assert_eq!(
            [2, 3, 4].map(|periods| space.evicted_bytes_not_yet_freed(begin + periods * DELAYED_FREE_PERIOD)),
            [12, 8, 0]
        );
    }
}
