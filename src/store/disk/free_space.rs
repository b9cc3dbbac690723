//! How much of the backing filesystem is free, and how much of it stays free.

use std::sync::atomic::Ordering;
use std::time::Instant;

use super::Disk;
use crate::config::limits;
use crate::error::{Kind, Result};
use crate::os::{self, FsSpace};

impl Disk {
    pub(in crate::store) fn set_min_free_bytes(&self, bytes: u64) {
        self.min_free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Notes that a record was evicted, whose blocks the filesystem may free late.
    pub(in crate::store) fn note_evicted(&self) {
        self.late_space.note_evicted();
    }

    pub(in crate::store) fn min_free_bytes(&self) -> u64 {
        self.min_free_bytes.load(Ordering::Relaxed)
    }

    /// The backing filesystem without the part that `min_free_bytes` sets aside. The store treats the rest as its whole disk: it
    /// evicts before that is full, and refuses writes when it is.
    pub(in crate::store) fn usable_space(&self) -> Result<FsSpace> {
        let (space, set_aside) = (self.data().space()?, self.min_free_bytes());
        Ok(FsSpace {
            total_bytes: space.total_bytes.saturating_sub(set_aside),
            available_bytes: space.available_bytes.saturating_sub(set_aside),
            ..space
        })
    }

    /// Whether less than `min_free_bytes` would be free even without `written_bytes` of unfinished values. Eviction then has no
    /// limit, however fast other programs take what it frees.
    pub(in crate::store) fn is_below_min_free(&self, written_bytes: u64) -> bool {
        let needed = self.min_free_bytes().saturating_sub(written_bytes);
        needed > 0 && self.data().space().is_ok_and(|space| space.available_bytes < needed)
    }

    /// What the disk has. Where that is short, with all that was deleted.
    pub(in crate::store) fn space(&self) -> Result<FsSpace> {
        let sample = || self.usable_space().inspect(|space| self.headroom.note(space));
        let space = sample()?;
        if space.available_bytes >= free_floor(&space) || !os::frees_late(self.data()) {
            return Ok(space);
        }
        crate::at_once::may_block("a sync")?;
        let is_reclaimed = self.late_space.reclaim(Instant::now, || self.data().sync_filesystem())?;
        if is_reclaimed { sample() } else { Ok(space) }
    }

    /// Whether the backing filesystem has no room left: a writer may have missed a write without the daemon's knowing.
    pub(in crate::store) fn is_full(&self) -> bool {
        let space =
            self.space().or_else(|e| if e.kind() == Kind::WouldWait { self.usable_space() } else { Err(e) });
        space.is_ok_and(|s| s.available_bytes < limits::FULL_DISK_BYTES)
    }

    /// Whether the disk had so much room at its last sample that no change of metadata needs an eviction.
    pub(in crate::store) fn has_ample_room(&self) -> bool {
        self.headroom.ample_now().is_some()
    }
}

/// The floor of free space, and room for values of `bytes` to grow or to follow.
pub(in crate::store) fn free_ahead(space: &FsSpace, bytes: u64) -> u64 {
    free_floor(space).saturating_add(bytes.min(space.total_bytes / limits::DISK_PART))
}

/// Bytes of the backing filesystem that eviction keeps free.
pub(in crate::store) fn free_floor(space: &FsSpace) -> u64 {
    (space.total_bytes / 20).min(limits::FREE_FLOOR_BYTES)
}

/// Free bytes below which the disk may fill up between two looks at it: well below the floor, which eviction has lost by then.
pub(in crate::store) fn nearly_full_bytes(space: &FsSpace) -> u64 {
    (free_floor(space) / 2).min(limits::STAGED_RUSH_BYTES)
}

/// Free inodes that eviction defends.
pub(in crate::store) fn free_inodes_floor(space: &FsSpace) -> u64 {
    (space.total_inodes / 50).min(limits::FREE_FLOOR_INODES)
}
