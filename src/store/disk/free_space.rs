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

    /// The bytes by which the filesystem's free space is below `--min-free`. `usable` is a recent sample.
    pub(in crate::store) fn min_free_deficit(&self, usable: &FsSpace) -> u64 {
        if usable.available_bytes > 0 || self.min_free_bytes() == 0 {
            return 0;
        }
        self.data().space().map_or(0, |space| self.min_free_bytes().saturating_sub(space.available_bytes))
    }

    /// Samples the usable free space.
    pub(in crate::store) fn space(&self) -> Result<FsSpace> {
        self.space_with_margin(0)
    }

    /// Samples the usable free space. If less than `margin` is free above the floor, a filesystem that frees blocks late is synced first.
    pub(in crate::store) fn space_with_margin(&self, margin: u64) -> Result<FsSpace> {
        let sample = || self.usable_space().inspect(|space| self.headroom.note(space));
        let space = sample()?;
        if space.available_bytes >= free_floor(&space).saturating_add(margin) || !os::frees_late(self.data())
        {
            return Ok(space);
        }
        crate::at_once::may_block("a sync")?;
        let is_reclaimed = self.late_space.reclaim(Instant::now, || self.data().sync_filesystem())?;
        if is_reclaimed { sample() } else { Ok(space) }
    }

    /// Returns whether the disk is so full that a passthrough write may have failed unseen.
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

/// The space that is kept free for values of `bytes` to grow: as much again, up to an eighth of the disk.
pub(in crate::store) fn room_to_grow(space: &FsSpace, bytes: u64) -> u64 {
    bytes.min(space.total_bytes / limits::DISK_PART)
}

/// Bytes of the backing filesystem that eviction keeps free.
pub(in crate::store) fn free_floor(space: &FsSpace) -> u64 {
    (space.total_bytes / 20).clamp(4 * limits::FULL_DISK_BYTES, limits::FREE_FLOOR_BYTES)
}

/// The free bytes below which the disk may fill up between two samples. Eviction has failed to keep the floor by then.
pub(in crate::store) fn nearly_full_bytes(space: &FsSpace) -> u64 {
    (free_floor(space) / 2).min(limits::STAGED_RUSH_BYTES)
}

/// Free inodes that eviction defends.
pub(in crate::store) fn free_inodes_floor(space: &FsSpace) -> u64 {
    (space.total_inodes / 50).min(limits::FREE_FLOOR_INODES)
}
