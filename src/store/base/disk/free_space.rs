//! Measures the free space of the backing filesystem, and defines how much of it must stay free.

use std::fs::File;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Disk;
use crate::config::limits;
use crate::error::{Kind, Result};
use crate::os::{self, FsSpace};

/// XFS frees a deleted file on a worker thread, which starts after one tick of at most 10 ms.
const XFS_BLOCK_FREEING_WAIT: Duration = Duration::from_millis(15);

impl Disk {
    pub(in crate::store) fn set_min_free_bytes(&self, bytes: u64) {
        self.min_free_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(in crate::store) fn set_min_free_inodes_percent(&self, percent: u8) {
        self.min_free_inodes_percent.store(percent.into(), Ordering::Relaxed);
    }

    /// The number of inodes that `--min-free-inodes` leaves to other programs.
    pub(in crate::store) fn min_free_inodes(&self, space: &FsSpace) -> u64 {
        space.total_inodes.saturating_mul(self.min_free_inodes_percent.load(Ordering::Relaxed)) / 100
    }

    /// Returns whether a new file would take one of the inodes that `--min-free-inodes` leaves free.
    pub(in crate::store) fn is_at_min_free_inodes(&self) -> bool {
        if self.min_free_inodes_percent.load(Ordering::Relaxed) == 0 {
            return false;
        }
        let Ok(space) = self.data_dir().space() else { return false };
        // btrfs has no fixed number of inodes, and reports none.
        space.total_inodes > 0 && space.available_inodes <= self.min_free_inodes(&space)
    }

    /// On XFS and btrfs, a deleted file's blocks show up as free only later.
    fn frees_blocks_late(&self) -> bool {
        self.is_xfs || self.has_subvolumes
    }

    /// On btrfs, written bytes still show up as free until the filesystem has synced.
    pub(in crate::store) fn shows_writes_late(&self) -> bool {
        self.has_subvolumes
    }

    pub(in crate::store) fn note_evicted(&self, bytes: u64) {
        if self.frees_blocks_late() {
            self.late_space.note_evicted(bytes, Instant::now());
        }
    }

    /// Notes that a value of `bytes` was written, because btrfs shows those bytes as free until it writes them back.
    pub(in crate::store) fn note_written(&self, bytes: u64) {
        if self.shows_writes_late() {
            self.late_space.note_written(bytes);
        }
    }

    /// An upper bound on the bytes that were evicted but that the filesystem does not show as free yet.
    pub(in crate::store) fn evicted_bytes_not_yet_freed(&self) -> u64 {
        self.late_space.evicted_bytes_not_yet_freed(Instant::now())
    }

    /// On XFS, waits until evicted records have usually been freed. The kernel gives no notice of that.
    pub(in crate::store) fn sleep_while_xfs_frees_blocks(&self) {
        if self.is_xfs {
            std::thread::sleep(XFS_BLOCK_FREEING_WAIT);
        }
    }

    /// Gives the filesystem the time to free the blocks of evicted records.
    pub(in crate::store) fn await_freed_blocks(&self) {
        self.sleep_while_xfs_frees_blocks();
        if self.has_subvolumes
            && let Err(e) =
                self.late_space.sync_if_free_space_is_stale(Instant::now, || self.data.sync_filesystem())
        {
            log::debug!("cannot sync the store to free the space of evicted keys: {e}");
        }
    }

    /// Sleeps briefly if evicted bytes may not be freed yet, unless `deadline` has passed. Returns whether it slept.
    pub(in crate::store) fn sleep_if_evicted_bytes_not_freed(&self, deadline: Instant) -> Result<bool> {
        if self.evicted_bytes_not_yet_freed() == 0 || Instant::now() >= deadline {
            return Ok(false);
        }
        crate::at_once::require_blocking_allowed("evicted blocks")?;
        std::thread::sleep(XFS_BLOCK_FREEING_WAIT);
        Ok(true)
    }

    /// Brings the free space up to date after the filesystem has refused an allocation. btrfs shows neither recent
    /// allocations nor recent deletions until it has synced. Returns `false` if this filesystem needs no such update.
    pub(in crate::store) fn sync_to_refresh_free_space(&self) -> Result<bool> {
        if !self.frees_blocks_late() {
            return Ok(false);
        }
        crate::at_once::require_blocking_allowed("a sync")?;
        self.late_space.force_sync_at_next_check();
        self.await_freed_blocks();
        Ok(true)
    }

    /// Truncates a file and measures the free space, which makes a full btrfs release the blocks.
    pub(in crate::store) fn truncate_to_release_blocks(&self, file: &File) -> Result<()> {
        os::truncate(file, 0)?;
        self.late_space.force_sync_at_next_check();
        self.measure_usable_space().map(drop)
    }

    pub(in crate::store) fn min_free_bytes(&self) -> u64 {
        self.min_free_bytes.load(Ordering::Relaxed)
    }

    /// The size and free space of the backing filesystem, each reduced by `--min-free`. The store treats what
    /// remains as its whole disk: it evicts before that space runs out, and refuses writes once it has.
    pub(in crate::store) fn usable_space(&self) -> Result<FsSpace> {
        let space = self.data_dir().space()?;
        let set_aside = self.min_free_bytes();
        Ok(FsSpace {
            total_bytes: space.total_bytes.saturating_sub(set_aside),
            available_bytes: space.available_bytes.saturating_sub(set_aside),
            ..space
        })
    }

    /// How many bytes the filesystem's free space falls short of `--min-free`. `usable` is a recent result of
    /// `usable_space`.
    pub(in crate::store) fn min_free_deficit(&self, usable: &FsSpace) -> u64 {
        if usable.available_bytes > 0 || self.min_free_bytes() == 0 {
            return 0;
        }
        self.data_dir().space().map_or(0, |space| self.min_free_bytes().saturating_sub(space.available_bytes))
    }

    /// Measures the free space that the store may use, which excludes `--min-free`.
    pub(in crate::store) fn measure_usable_space(&self) -> Result<FsSpace> {
        self.measure_space_syncing_if_low(0)
    }

    /// Measures the free space that the store may use. If that may be less than `margin` above what eviction keeps free,
    /// and the filesystem shows deletions and writes late (btrfs), may sync the filesystem and measure again.
    pub(in crate::store) fn measure_space_syncing_if_low(&self, margin: u64) -> Result<FsSpace> {
        let sample = || self.usable_space().inspect(|space| self.headroom.record_sample(space));
        let space = sample()?;
        let surely_free_bytes =
            space.available_bytes.saturating_sub(self.late_space.written_bytes_still_shown_free());
        if surely_free_bytes >= free_bytes_kept_by_eviction(&space).saturating_add(margin)
            || !self.has_subvolumes
        {
            return Ok(space);
        }
        crate::at_once::require_blocking_allowed("a sync")?;
        self.late_space.sync_if_free_space_is_stale(Instant::now, || self.data_dir().sync_filesystem())?;
        // Measure again even if this thread did not sync: it may have waited for the sync of another.
        sample()
    }

    /// Like [`Disk::measure_usable_space`], but skips the sync if this thread must not wait. `None` if the disk cannot be measured.
    pub(in crate::store) fn measure_space_without_blocking(&self) -> Option<FsSpace> {
        self.measure_usable_space()
            .or_else(|e| if e.kind() == Kind::WouldWait { self.usable_space() } else { Err(e) })
            .ok()
    }

    /// Returns whether the disk is so full that a passthrough write may have failed without the daemon noticing.
    pub(in crate::store) fn is_nearly_out_of_space(&self) -> bool {
        self.measure_space_without_blocking()
            .is_some_and(|space| space.available_bytes < limits::FULL_DISK_BYTES)
    }

    /// Returns whether the disk may be full although it shows room. btrfs shows recent writes only after a sync.
    pub(in crate::store) fn may_overreport_free_space(&self) -> bool {
        self.shows_writes_late() && !self.has_ample_free_space()
    }

    /// Returns whether the last free-space check found so much room that metadata can be changed without evicting.
    pub(crate) fn has_ample_free_space(&self) -> bool {
        self.headroom.token_if_space_is_ample().is_some()
    }
}

/// The free space to keep so that values that now occupy `bytes` can grow: enough for them to double, but at most
/// an eighth of the disk.
pub(in crate::store) fn free_bytes_to_keep_for_growth(space: &FsSpace, bytes: u64) -> u64 {
    bytes.min(space.total_bytes / limits::DISK_PART)
}

/// Bytes of the backing filesystem that eviction keeps free.
pub(crate) fn free_bytes_kept_by_eviction(space: &FsSpace) -> u64 {
    (space.total_bytes / 20).clamp(4 * limits::FULL_DISK_BYTES, limits::FREE_FLOOR_BYTES)
}

/// With less free space than this, the disk could fill up before the next free-space check. It is at most half the
/// floor that eviction keeps free.
pub(in crate::store) fn nearly_full_threshold_bytes(space: &FsSpace) -> u64 {
    (free_bytes_kept_by_eviction(space) / 2).min(limits::STAGED_RUSH_BYTES)
}

/// The number of inodes that eviction tries to keep free.
pub(crate) fn free_inodes_kept_by_eviction(space: &FsSpace) -> u64 {
    (space.total_inodes / 50).min(limits::FREE_FLOOR_INODES)
}
