//! How much of the backing filesystem stays free.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::config::{format_size, limits};
use crate::error::{Error, Result};
use crate::os::FsSpace;
use crate::store::Store;
use crate::sync::Mutex;

/// How often refused writes are logged, at most.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// `--min-free`: what the store leaves free on the backing filesystem for other programs.
#[derive(Default)]
pub(super) struct MinFree {
    bytes: AtomicU64,
    logged_at: Mutex<Option<Instant>>,
}

impl Store {
    /// Has the store leave so many bytes of the backing filesystem free for other programs.
    pub(crate) fn set_min_free_bytes(&self, bytes: u64) {
        self.capacity.min_free.bytes.store(bytes, Ordering::Relaxed);
        self.capacity.wake_keeper();
    }

    fn min_free_bytes(&self) -> u64 {
        self.capacity.min_free.bytes.load(Ordering::Relaxed)
    }

    /// The error for a write that the backing filesystem has no room for.
    pub(in crate::store) fn no_disk_space(&self, why: &str) -> Error {
        self.explain_min_free();
        self.no_space(why)
    }

    /// Says in the status and the log that `--min-free`, if it is set, has cost a write. `df` shows free space then, so ENOSPC alone
    /// would mislead.
    pub(in crate::store) fn explain_min_free(&self) {
        if self.min_free_bytes() == 0 {
            return;
        }
        let Ok(space) = self.disk.data().space() else { return };
        let sentence = format!(
            "a write failed with ENOSPC because --min-free keeps {} of the store's filesystem free ({} is free now); \
             delete other files there, unpin keys, or lower --min-free",
            format_size(self.min_free_bytes()),
            format_size(space.available_bytes)
        );
        let mut logged_at = self.capacity.min_free.logged_at.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            log::warn!("{sentence}");
        }
        drop(logged_at);
        self.note_error(sentence);
    }

    /// The backing filesystem without the part that `min_free_bytes` sets aside. The store treats the rest as its whole disk: it
    /// evicts before that is full, and refuses writes when it is.
    pub(in crate::store) fn usable_space(&self) -> Result<FsSpace> {
        let (space, set_aside) = (self.disk.data().space()?, self.min_free_bytes());
        Ok(FsSpace {
            total_bytes: space.total_bytes.saturating_sub(set_aside),
            available_bytes: space.available_bytes.saturating_sub(set_aside),
            ..space
        })
    }

    /// Whether less than `min_free_bytes` would be free even without `written_bytes` of unfinished values. Eviction then has no
    /// limit, however fast other programs take what it frees.
    pub(super) fn is_below_min_free(&self, written_bytes: u64) -> bool {
        let needed = self.min_free_bytes().saturating_sub(written_bytes);
        needed > 0 && self.disk.data().space().is_ok_and(|space| space.available_bytes < needed)
    }
}

/// The floor of free space, and room for values of `bytes` to grow or to follow.
pub(super) fn free_ahead(space: &FsSpace, bytes: u64) -> u64 {
    free_floor(space).saturating_add(bytes.min(space.total_bytes / limits::DISK_PART))
}

/// Bytes of the backing filesystem that eviction keeps free.
pub(super) fn free_floor(space: &FsSpace) -> u64 {
    (space.total_bytes / 20).min(limits::FREE_FLOOR_BYTES)
}

/// Free bytes below which the disk may fill up between two looks at it: well below the floor, which eviction has lost by then.
pub(super) fn nearly_full_bytes(space: &FsSpace) -> u64 {
    (free_floor(space) / 2).min(limits::STAGED_RUSH_BYTES)
}

/// Free inodes that eviction defends.
pub(super) fn free_inodes_floor(space: &FsSpace) -> u64 {
    (space.total_inodes / 50).min(limits::FREE_FLOOR_INODES)
}
