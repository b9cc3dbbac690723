//! Whether the disk has room for writes that the daemon does not see.
//!
//! With passthrough, only the writing program learns that a write failed on a full disk, and it still closes the
//! file as usual. The daemon only samples the free space, and the disk can fill up and be freed again between two
//! samples. So a new value uses passthrough only if the disk has ample room when the value is created, and the
//! value is discarded if any later sample finds the disk nearly full. All other values are written through the
//! daemon, which sees the errors. If the filesystem has a quota that statfs does not show, the room never counts as ample.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::free_space::nearly_full_threshold_bytes;
use crate::config::limits;
use crate::os::FsSpace;

/// The results of sampling the disk's free space.
#[derive(Debug, Default)]
pub(in crate::store) struct FreeSpaceSampleState {
    is_ample: AtomicBool,
    is_nearly_full: AtomicBool,
    has_hidden_quota: AtomicBool,
    /// The number of samples that found the disk nearly full.
    shortages: AtomicU64,
}

/// A token for a moment at which the disk had ample room. It holds the number of samples that had found the disk nearly
/// full by that moment. If that number is higher later, the disk was nearly full in between.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct AmpleFreeSpaceToken(u64);

impl FreeSpaceSampleState {
    pub(in crate::store) fn record_sample(&self, space: &FsSpace) {
        self.is_ample.store(space.available_bytes >= limits::AMPLE_DISK_BYTES, Ordering::SeqCst);
        let is_nearly_full = space.available_bytes < nearly_full_threshold_bytes(space);
        self.is_nearly_full.store(is_nearly_full, Ordering::SeqCst);
        self.shortages.fetch_add(u64::from(is_nearly_full), Ordering::SeqCst);
    }

    pub(in crate::store) fn note_quota_hidden_from_statfs(&self) {
        self.has_hidden_quota.store(true, Ordering::SeqCst);
    }

    /// Returns whether the filesystem may refuse a write although it shows free space.
    pub(in crate::store) fn has_hidden_quota(&self) -> bool {
        self.has_hidden_quota.load(Ordering::SeqCst)
    }

    /// Returns whether the last sample found the disk nearly full.
    pub(in crate::store) fn is_nearly_full(&self) -> bool {
        self.is_nearly_full.load(Ordering::SeqCst)
    }

    /// Returns a token for a later `was_nearly_full_since`, if the last sample found ample free space.
    pub(in crate::store) fn token_if_space_is_ample(&self) -> Option<AmpleFreeSpaceToken> {
        let now = AmpleFreeSpaceToken(self.shortages.load(Ordering::SeqCst));
        (self.is_ample.load(Ordering::SeqCst) && !self.has_hidden_quota()).then_some(now)
    }

    /// Returns whether a sample has found the disk nearly full since `then`, so that a write may have failed.
    pub(in crate::store) fn was_nearly_full_since(&self, then: AmpleFreeSpaceToken) -> bool {
        self.shortages.load(Ordering::SeqCst) != then.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_is_remembered_after_the_disk_has_room_again() {
        let headroom = FreeSpaceSampleState::default();
        let sample = |mib: u64| {
            let total_bytes = 100 << 30;
            let available_bytes = mib << 20;
            headroom.record_sample(&FsSpace {
                total_bytes,
                available_bytes,
                total_inodes: 0,
                available_inodes: 0,
            });
            headroom.token_if_space_is_ample()
        };
        let begun = sample(512).unwrap();
        assert!(sample(128).is_none() && !headroom.was_nearly_full_since(begun));
        sample(127);
        let later = sample(9999).unwrap();
        assert!(headroom.was_nearly_full_since(begun) && !headroom.was_nearly_full_since(later));
    }
}
