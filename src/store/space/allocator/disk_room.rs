//! Makes room on the disk in the cases that no reservation covers: creating a file, writing to it,
//! allocating space ahead, and retrying a call that the filesystem refused for lack of space.

use std::time::{Duration, Instant};

use super::SpaceAllocator;
use crate::at_once::require_blocking_allowed;
use crate::config::{format_size, limits};
use crate::error::{Error, Kind, Result, Shortage};
use crate::key::TenantNumber;
use crate::os::FsSpace;
use crate::scope::Scope;
use crate::store::base::disk::free_space::{free_bytes_kept_by_eviction, nearly_full_threshold_bytes};
use crate::store::space::evictor::admission::{DiskAllocationStep, DiskSpaceSnapshot};
use crate::store::space::evictor::relief::DiskEvictionPurpose;
use crate::store::space::evictor::victims::EvictionRequester;
use crate::store::space::quotas::limit::CapacityLimit;

/// The least time between two log messages about writes that `--min-free` refused.
const MIN_FREE_REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The free space below which a write of `bytes` evicts. It leaves room for a few concurrent writes.
fn free_bytes_needed_for_write(bytes: u64) -> u64 {
    2 * limits::FULL_DISK_BYTES + 4 * bytes
}

impl SpaceAllocator {
    /// Evicts before a file is created, if the disk is nearly full. Room for a value is normally made when its file is
    /// closed, but on a nearly full disk the writes could fail before then. The value's length is unknown, so this makes
    /// room for two of the average size, and leaves the rest of the shortage to background eviction.
    pub(in crate::store) fn evict_before_create_if_disk_low(&self, by: EvictionRequester) -> Result<()> {
        self.free_inode_if_at_minimum_or_fail(by)?;
        if !self.base.disk.free_space_samples().is_nearly_full() {
            return Ok(());
        }
        require_blocking_allowed("eviction")?;
        self.quotas.wake_background_eviction();
        let Ok(space) = self.quotas.sample_disk(0) else { return Ok(()) };
        let usage = self.base.index.lock().charged();
        let expected = (2 * usage.bytes / usage.keys.max(1))
            .clamp(limits::FULL_DISK_BYTES, free_bytes_kept_by_eviction(&space));
        let least = self.lacking_bytes(&space, limits::FULL_DISK_BYTES);
        if least < self.evictable_bytes().min(limits::STAGED_RUSH_BYTES) {
            let lacking = self.lacking_bytes(&space, limits::FULL_DISK_BYTES + expected);
            self.evict_to_free_disk_space(0, lacking, DiskEvictionPurpose::Writing, by);
        }
        Ok(())
    }

    /// Returns whether a write of `bytes` could fill the disk.
    fn could_fill_disk(&self, bytes: u64) -> bool {
        !self.base.disk.has_ample_free_space()
            && self
                .base
                .disk
                .usable_space()
                .is_ok_and(|space| space.available_bytes < free_bytes_needed_for_write(bytes))
    }

    /// Returns whether the filesystem may refuse a write of `bytes` until something is evicted.
    pub(crate) fn might_filesystem_refuse_write(&self, bytes: u64) -> bool {
        self.has_filesystem_quota()
            || self.base.disk.may_overreport_free_space()
            || self.could_fill_disk(bytes)
    }

    /// Runs a write of `bytes`. If the filesystem refuses it although it showed room, evicts and tries again.
    pub(crate) fn write_with_evict_and_retry(
        &self,
        tenant: TenantNumber,
        bytes: u64,
        write: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let make_room = || {
            self.evict_before_write_if_disk_low(tenant, bytes);
            Ok(())
        };
        self.allocate_with_evict_and_retry(
            || self.run_with_eviction_on_filesystem_quota(tenant, &write),
            make_room,
        )
    }

    /// Evicts before a write that could fill the disk, so that a writer who is faster than background eviction does not
    /// lose a value that fits. Nothing is evicted for a tenant whose open files cause the shortage.
    pub(crate) fn evict_before_write_if_disk_low(&self, tenant: TenantNumber, bytes: u64) {
        if !self.could_fill_disk(bytes)
            || self
                .meter
                .snapshot_with_extra_bytes(tenant, bytes)
                .first_shortage_refusing_tenant(tenant)
                .is_some()
        {
            return;
        }
        self.quotas.wake_background_eviction();
        let Ok(space) = self.quotas.sample_disk(0) else { return };
        let least = self.lacking_bytes(&space, limits::FULL_DISK_BYTES + bytes);
        if least < self.evictable_bytes().min(limits::STAGED_RUSH_BYTES) {
            let lacking = self.lacking_bytes(&space, free_bytes_needed_for_write(bytes));
            self.evict_to_free_disk_space(
                bytes,
                lacking,
                DiskEvictionPurpose::Writing,
                EvictionRequester::writer(tenant, None),
            );
        }
    }

    /// Frees an inode for a new file if only those of `--min-free-inodes` are left, and fails if it cannot. Background
    /// eviction alone cannot keep them free, because it evicts neither pinned keys nor open files.
    fn free_inode_if_at_minimum_or_fail(&self, by: EvictionRequester) -> Result<()> {
        if !self.base.disk.is_at_min_free_inodes() {
            return Ok(());
        }
        require_blocking_allowed("eviction")?;
        self.quotas.wake_background_eviction();
        self.quotas.sample_disk(0)?;
        for attempt in 0..limits::ROOM_TRIES {
            let has_freed = self.evictor.evict_keys_to_free_inodes(1 << attempt, by) > 0
                || self.remove_empty_shard_directories() > 0;
            if !self.base.disk.is_at_min_free_inodes() {
                return Ok(());
            }
            if !has_freed {
                break;
            }
        }
        let why = "a new file was refused because --min-free-inodes keeps the last inodes of the store's \
                   filesystem free; delete other files there, unpin keys, or lower --min-free-inodes";
        self.base.errors.note_error(why.to_owned());
        Err(self.quotas.no_space_error(why).for_lack_of(Shortage::Disk))
    }

    /// Evicts until the disk has room for an allocation of `bytes`. Fails without evicting if even evicting every
    /// eligible key would not free enough.
    pub(in crate::store) fn evict_for_allocation(&self, tenant: TenantNumber, bytes: u64) -> Result<()> {
        let deadline = Instant::now() + limits::PUT_FREE_SPACE_TIMEOUT;
        loop {
            let space = self.sample_free_space_for_allocation(bytes, deadline)?;
            let least = self.free_bytes_needed_to_allocate(&space, bytes);
            let room = self.disk_state_for_allocation(&space, bytes, least);
            let evicted = match room.next_step() {
                DiskAllocationStep::Refuse => break,
                DiskAllocationStep::Await => 0,
                DiskAllocationStep::Evict => {
                    require_blocking_allowed("eviction")?;
                    let most = room.lacking.saturating_add(bytes);
                    self.evict_to_free_disk_space(
                        bytes,
                        most,
                        DiskEvictionPurpose::Allocation,
                        EvictionRequester::writer(tenant, None),
                    )
                }
            };
            if self.await_free_bytes(least, deadline)? {
                return Ok(());
            }
            // Other writers may have taken the freed space. Retry if keys were evicted or more space will be freed soon.
            let may_gain = evicted > 0 || room.coming > 0;
            if !may_gain || Instant::now() >= deadline {
                break;
            }
        }
        Err(self.no_disk_space_error("the store's filesystem has no room for the allocation"))
    }

    /// Samples the disk for an allocation. If room is lacking, it first waits for earlier evictions, which may be enough.
    fn sample_free_space_for_allocation(&self, bytes: u64, deadline: Instant) -> Result<FsSpace> {
        let space = self.quotas.sample_disk(bytes)?;
        let is_lacking = space.available_bytes < self.free_bytes_needed_to_allocate(&space, bytes);
        if is_lacking && self.base.disk.sleep_if_evicted_bytes_not_freed(deadline)? {
            return self.quotas.sample_disk(bytes);
        }
        Ok(space)
    }

    /// Computes the disk's shortfall and the bytes eviction can free, for allocating `bytes` when `least` must be free.
    fn disk_state_for_allocation(&self, space: &FsSpace, bytes: u64, least: u64) -> DiskSpaceSnapshot {
        let lacking = self.lacking_bytes(space, least);
        DiskSpaceSnapshot {
            lacking,
            evictable: if lacking > 0 { self.evictable_bytes() } else { 0 },
            coming: self.base.disk.evicted_bytes_not_yet_freed(),
            passes_floor: self.lacking_bytes(space, bytes.saturating_add(free_bytes_kept_by_eviction(space)))
                > 0,
        }
    }

    /// The free space that an allocation of `bytes` needs.
    fn free_bytes_needed_to_allocate(&self, space: &FsSpace, bytes: u64) -> u64 {
        // If the disk has ample room now, the allocation must not leave it nearly full. Files opened while there is ample
        // room are written through passthrough, and their values would be discarded once the disk is nearly full.
        let spare = self
            .base
            .disk
            .free_space_samples()
            .token_if_space_is_ample()
            .map_or(limits::FULL_DISK_BYTES, |_| nearly_full_threshold_bytes(space));
        bytes.saturating_add(spare)
    }

    /// Returns whether `bytes` are free, or become free before `deadline` as the filesystem frees evicted blocks.
    fn await_free_bytes(&self, bytes: u64, deadline: Instant) -> Result<bool> {
        let begun = Instant::now();
        while self.base.disk.measure_space_syncing_if_low(bytes)?.available_bytes < bytes {
            // Other evictors can prolong this wait without end, so it is cut short to leave the caller time to evict again.
            if !self
                .base
                .disk
                .sleep_if_evicted_bytes_not_freed(deadline.min(begun + limits::PUT_FREE_SPACE_TIMEOUT / 4))?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Runs a call that allocates blocks. If XFS or btrfs refuses it despite free space, calls `make_room` and retries.
    pub(in crate::store) fn allocate_with_evict_and_retry(
        &self,
        mut allocate: impl FnMut() -> Result<()>,
        make_room: impl Fn() -> Result<()>,
    ) -> Result<()> {
        for _ in 0..limits::ROOM_TRIES {
            match allocate() {
                Err(e) if e.kind() == Kind::NoSpace && self.base.disk.sync_to_refresh_free_space()? => {
                    make_room()?
                }
                done => return done,
            }
        }
        allocate()
    }

    /// How much must be freed until `bytes` are free beside `--min-free`.
    fn lacking_bytes(&self, space: &FsSpace, bytes: u64) -> u64 {
        bytes.saturating_add(self.base.disk.min_free_deficit(space)).saturating_sub(space.available_bytes)
    }

    fn evictable_bytes(&self) -> u64 {
        self.base.index.lock().evictable_disk_bytes()
    }

    /// Evicts until `room` bytes are free beyond the disk's usual margin, but at most `most` bytes. Returns the key count.
    fn evict_to_free_disk_space(
        &self,
        room: u64,
        most: u64,
        purpose: DiskEvictionPurpose,
        by: EvictionRequester,
    ) -> u64 {
        let index = self.base.index.lock();
        let level = self
            .quotas
            .eviction_goal_of(&index, CapacityLimit::DiskBytes)
            .with_target_leaving_free(&index, room, most);
        drop(index);
        self.evictor.evict_to_goal(self.evictor.cap_goal_to_useful_eviction(level, purpose), by).keys
    }

    /// Runs a step of a tenant's operation. If the filesystem refuses it for lack of blocks or inodes, evicts and retries:
    /// one key at first, and twice as many each time.
    pub(in crate::store) fn run_with_evict_and_retry<T>(
        &self,
        tenant: TenantNumber,
        mut run: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        for attempt in 0..limits::ROOM_TRIES {
            match self.run_with_eviction_on_filesystem_quota(tenant, &mut run) {
                Err(e) if e.kind() == Kind::NoSpace => {
                    require_blocking_allowed("eviction")?;
                    if let Err(e) = self.quotas.sample_disk(0) {
                        log::debug!("evicting by an earlier sample of the disk: {e}");
                    }
                    let evicted = self
                        .evictor
                        .evict_keys_to_free_inodes(1 << attempt, EvictionRequester::writer(tenant, None));
                    if self.remove_empty_shard_directories() == 0 && evicted == 0 {
                        return Err(e);
                    }
                }
                done => return done,
            }
        }
        run()
    }

    /// Like [`SpaceAllocator::run_with_evict_and_retry`], runs a step and evicts if the disk has no room for it. Set `may_free`
    /// if the step may free space, as O_TRUNC does: it may then use the spare blocks that are kept for a full disk.
    pub(in crate::store) fn retry_with_eviction_and_spare_blocks<T>(
        &self,
        tenant: TenantNumber,
        may_free: bool,
        run: impl Fn() -> Result<T>,
    ) -> Result<T> {
        self.run_with_evict_and_retry(tenant, || {
            if may_free { self.base.disk.spare_blocks().release_and_retry_if_disk_full(&run) } else { run() }
        })
    }

    /// Removes the empty shard directories of all tenants, and returns their number.
    fn remove_empty_shard_directories(&self) -> usize {
        let tenant_epochs = self.base.tenant_epochs_in(&Scope::Global);
        let removed = |removed: Result<bool>| usize::from(removed.is_ok_and(|there| there));
        self.base.disk.open_shard_dir_cache().close_all();
        let mut pruned = 0;
        for tenant_epoch in tenant_epochs {
            for upper in tenant_epoch.dir.entries().unwrap_or_default() {
                let Ok(Some(dir)) = tenant_epoch.dir.open_dir_if_any(&upper.name) else { continue };
                for lower in dir.entries().unwrap_or_default() {
                    pruned += removed(dir.rmdir(&lower.name));
                }
                pruned += removed(tenant_epoch.dir.rmdir(&upper.name));
            }
            tenant_epoch.durable_shards.lock().clear();
        }
        pruned
    }

    /// The error for a write that the backing filesystem has no room for.
    pub(in crate::store) fn no_disk_space_error(&self, why: &str) -> Error {
        self.report_min_free_refusal();
        self.quotas.no_space_error(why).for_lack_of(Shortage::Disk)
    }

    /// If `--min-free` is set, reports in the status and the log that it made a write fail. ENOSPC alone would mislead,
    /// because `df` still shows free space.
    pub(in crate::store) fn report_min_free_refusal(&self) {
        if self.base.disk.min_free_bytes() == 0 {
            return;
        }
        let Ok(space) = self.base.disk.data_dir().space() else { return };
        let sentence = format!(
            "a write failed with ENOSPC because --min-free keeps {} of the store's filesystem free ({} is free now); \
             delete other files there, unpin keys, or lower --min-free",
            format_size(self.base.disk.min_free_bytes()),
            format_size(space.available_bytes)
        );
        let mut logged_at = self.min_free_logged_at.lock();
        if logged_at.is_none_or(|at| at.elapsed() >= MIN_FREE_REFUSAL_LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            log::warn!("{sentence}");
        }
        drop(logged_at);
        self.base.errors.note_error(sentence);
    }
}
