//! How much of the backing filesystem stays free.

use std::sync::atomic::Ordering;

use crate::config::limits;
use crate::error::Result;
use crate::os::FsSpace;
use crate::store::Store;

impl Store {
    /// Has the store leave so many bytes of the backing filesystem free for other programs.
    pub(crate) fn set_min_free_bytes(&self, bytes: u64) {
        self.capacity.min_free_bytes.store(bytes, Ordering::Relaxed);
        self.capacity.wake_keeper();
    }

    fn min_free_bytes(&self) -> u64 {
        self.capacity.min_free_bytes.load(Ordering::Relaxed)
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
