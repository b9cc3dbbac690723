//! The limits of a store. A limit only says how much is used and allowed; `evictor/victims.rs` decides what is evicted.
//!
//! The disk is one more quota. Its size is what the store holds there, plus the free space, less a margin that stays free.
//!
//! The blocks that XFS allocates ahead of a growing file count against no quota, unless the file has had a fallocate(2). XFS
//! and btrfs free the blocks of evicted keys late, so fallocate(2) waits up to two seconds for them. While the disk has
//! room, programs can write up to 512 MiB unseen between two samples of their files, if the daemon gets a CPU within 100 ms.
//!
//! # The disk (docs/reference/capacity.md)
//!
//! - A `--size` that is a percentage follows the filesystem when that grows or shrinks by more than 1 %.
//! - On btrfs, `fencefs status --check` can report a few values whose size was counted too small.

use std::sync::atomic::Ordering;

use super::Quotas;
use crate::error::Result;
use crate::key::TenantNumber;
use crate::os::FsSpace;
use crate::store::base::disk::free_space::{free_bytes_kept_by_eviction, free_inodes_kept_by_eviction};
use crate::store::base::index::Index;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::base::index::waiting::{ExactlyCountedLimit, FreeSpaceSplitAmongPuts, PutQueuePosition};
use crate::store::counters::Reason;

/// Room reserved for closed but unpublished values cannot be evicted, so it may take at most 1/16 of any limit.
pub(super) const RESERVATION_LIMIT_DIVISOR: u64 = 16;

/// Something that the store can run out of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::store) enum CapacityLimit {
    /// The quota of the tenant with this number.
    TenantQuota(TenantNumber),
    Quota,
    MaxKeys,
    /// The disk's blocks, without those that `--min-free` leaves to other programs.
    DiskBytes,
    Inodes,
    /// A quota that the filesystem sets for the user of the tenant with this number.
    OwnerQuota(TenantNumber),
}

impl CapacityLimit {
    pub(in crate::store) fn counts_keys(self) -> bool {
        matches!(self, CapacityLimit::MaxKeys | CapacityLimit::Inodes)
    }

    /// Returns whether the limit is on the disk's blocks or inodes. A write may exceed such a limit, because the limit is
    /// set below the disk's real capacity, by the margin that eviction keeps free.
    pub(in crate::store) fn limits_disk_blocks_or_inodes(self) -> bool {
        matches!(self, CapacityLimit::DiskBytes | CapacityLimit::Inodes | CapacityLimit::OwnerQuota(_))
    }

    pub(in crate::store) fn tenant(self) -> Option<TenantNumber> {
        if let CapacityLimit::TenantQuota(number) | CapacityLimit::OwnerQuota(number) = self {
            Some(number)
        } else {
            None
        }
    }

    /// The account in which room under this limit is set aside for waiting puts. The disk's room cannot be set aside,
    /// since any write takes it.
    pub(in crate::store) fn as_exactly_counted_limit(self) -> Option<ExactlyCountedLimit> {
        match self {
            CapacityLimit::TenantQuota(number) => Some(ExactlyCountedLimit::Tenant(number)),
            CapacityLimit::Quota => Some(ExactlyCountedLimit::StoreBytes),
            CapacityLimit::MaxKeys => Some(ExactlyCountedLimit::StoreKeys),
            CapacityLimit::DiskBytes | CapacityLimit::Inodes | CapacityLimit::OwnerQuota(_) => None,
        }
    }

    /// How this limit's free room is divided between the put at queue position `place` and the other waiting puts.
    pub(in crate::store) fn free_space_split_for_put(
        self,
        index: &Index,
        place: PutQueuePosition,
        used: u64,
    ) -> FreeSpaceSplitAmongPuts {
        self.as_exactly_counted_limit()
            .map(|account| index.waiting.divide_free_space(place, account, used))
            .unwrap_or_default()
    }

    pub(in crate::store) fn eviction_reason(self) -> Reason {
        match self {
            CapacityLimit::TenantQuota(_) => Reason::TenantQuota,
            CapacityLimit::Quota | CapacityLimit::MaxKeys => Reason::Quota,
            CapacityLimit::DiskBytes | CapacityLimit::Inodes | CapacityLimit::OwnerQuota(_) => {
                Reason::FreeSpace
            }
        }
    }

    /// Picks from `usage` the number that this limit restricts: keys or bytes.
    pub(in crate::store) fn amount_in(self, usage: Usage) -> u64 {
        if self.counts_keys() { usage.keys } else { usage.bytes }
    }

    /// How much of the limit the published records use.
    pub(in crate::store) fn used_by_published_records(self, index: &Index) -> u64 {
        match self {
            CapacityLimit::TenantQuota(number) | CapacityLimit::OwnerQuota(number) => {
                index.try_tenant(number).map_or(0, |t| t.charged_bytes())
            }
            _ if self.limits_disk_blocks_or_inodes() => self.amount_in(index.charged_on_disk()),
            _ => self.amount_in(index.charged()),
        }
    }

    /// [`CapacityLimit::used_by_published_records`] plus the space promised to publications and open files. The disk's
    /// limits leave that out, because the disk's free space already accounts for the values being written.
    pub(in crate::store) fn used(self, index: &Index) -> u64 {
        match self {
            CapacityLimit::TenantQuota(number) if (number.index()) < index.tenants().len() => {
                index.bytes_against_tenant_quota(number)
            }
            CapacityLimit::Quota | CapacityLimit::MaxKeys => {
                self.amount_in(index.usage_against_store_quota())
            }
            _ => self.used_by_published_records(index),
        }
    }

    /// How much of a quota or of `--max-keys` is reserved by publications that are under way.
    pub(in crate::store) fn reserved_by_publications(self, index: &Index) -> u64 {
        match self.tenant() {
            Some(number) => index.try_tenant(number).map_or(0, |tenant| tenant.reserved_bytes),
            None => self.amount_in(index.reserved()),
        }
    }

    /// How much of a quota is granted to open files, beyond what they have stored.
    pub(in crate::store) fn granted_to_open_files(self, index: &Index) -> u64 {
        self.used(index)
            .saturating_sub(self.used_by_published_records(index) + self.reserved_by_publications(index))
    }
}

/// A goal for eviction: a limit, its current size, and the usage (`target`) down to which to evict.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct EvictionGoal {
    pub(in crate::store) limit: CapacityLimit,
    pub(in crate::store) size: u64,
    pub(in crate::store) target: u64,
}

impl EvictionGoal {
    pub(in crate::store) fn usage_above_target(&self, index: &Index) -> u64 {
        self.limit.used(index).saturating_sub(self.target)
    }

    /// Sets the eviction target so that `room` bytes or keys of the limit are left free, but so that at most `step` must be
    /// evicted now. Background eviction frees any remainder later.
    pub(in crate::store) fn with_target_leaving_free(
        self,
        index: &Index,
        room: u64,
        step: u64,
    ) -> EvictionGoal {
        let used = self.limit.used(index);
        let target = self.size.saturating_sub(room);
        // Leave reserved space out when testing the quota: a new value counts as both used and reserved for a moment.
        if !self.limit.limits_disk_blocks_or_inodes()
            && used.saturating_sub(self.limit.reserved_by_publications(index)) <= self.size
        {
            return EvictionGoal { target, ..self };
        }
        EvictionGoal { target: target.max(used.saturating_sub(step)), ..self }
    }
}

pub(in crate::store) fn percent(size: u64, percent: u8) -> u64 {
    (u128::from(size) * u128::from(percent) / 100) as u64
}

impl Quotas {
    /// Measures the disk's limits again, and returns its free space. `margin` is passed to `Disk::measure_space_syncing_if_low`.
    pub(in crate::store) fn sample_disk(&self, margin: u64) -> Result<FsSpace> {
        // Read usage before the free space. An eviction in between then makes the disk seem larger rather than smaller,
        // and so causes no needless evictions.
        let index = self.base.index.lock();
        let bytes = CapacityLimit::DiskBytes.used_by_published_records(&index);
        let keys = CapacityLimit::Inodes.used_by_published_records(&index);
        drop(index);
        let space = self.base.disk.measure_space_syncing_if_low(margin)?;
        let kept_free =
            free_bytes_kept_by_eviction(&space).saturating_add(self.base.disk.min_free_deficit(&space));
        let bytes = bytes.saturating_add(space.available_bytes).saturating_sub(kept_free);
        let bytes = bytes.min(self.learned_sizes.bytes_of(None).unwrap_or(u64::MAX));
        // btrfs has no fixed number of inodes, and reports none.
        let free_inodes = if space.total_inodes == 0 { u64::MAX } else { space.available_inodes };
        self.most_disk_bytes.store(bytes, Ordering::Relaxed);
        let kept_inodes = free_inodes_kept_by_eviction(&space) + self.base.disk.min_free_inodes(&space);
        let keys = keys.saturating_add(free_inodes).saturating_sub(kept_inodes);
        self.most_disk_keys.store(keys, Ordering::Relaxed);
        Ok(space)
    }

    /// Returns a limit's current size, with the eviction target set to that size. A limit that is not set has the size
    /// `u64::MAX`.
    pub(in crate::store) fn eviction_goal_of(&self, index: &Index, limit: CapacityLimit) -> EvictionGoal {
        let size = match limit {
            CapacityLimit::TenantQuota(number) => index.try_tenant(number).and_then(|t| t.quota_bytes),
            CapacityLimit::Quota => Some(self.quota_bytes()),
            CapacityLimit::OwnerQuota(number) => self.learned_sizes.bytes_of(Some(number)),
            CapacityLimit::MaxKeys => self.base.settings.quota.max_keys,
            CapacityLimit::DiskBytes => Some(self.most_disk_bytes.load(Ordering::Relaxed)),
            CapacityLimit::Inodes => Some(self.most_disk_keys.load(Ordering::Relaxed)),
        };
        let size = size.unwrap_or(u64::MAX);
        EvictionGoal { limit, size, target: size }
    }

    /// Every limit that applies to a tenant's keys, starting with the tenant's own quota.
    pub(in crate::store) fn eviction_goals_for_tenant(
        &self,
        index: &Index,
        tenant: TenantNumber,
    ) -> [EvictionGoal; 5] {
        [
            CapacityLimit::TenantQuota(tenant),
            CapacityLimit::Quota,
            CapacityLimit::MaxKeys,
            CapacityLimit::DiskBytes,
            CapacityLimit::Inodes,
        ]
        .map(|limit| self.eviction_goal_of(index, limit))
    }

    /// The usage above which background eviction starts for a limit. For a tenant that never evicts, it is the whole quota.
    pub(in crate::store) fn background_eviction_threshold(&self, index: &Index, level: EvictionGoal) -> u64 {
        let tenant = level.limit.tenant().and_then(|number| index.try_tenant(number));
        let kept =
            tenant.map_or(0, |t| if t.never_evicts() { level.size } else { t.reserve_bytes.min(level.size) });
        percent(level.size, self.base.settings.quota.high_percent).max(kept)
    }

    /// Returns whether any limit that applies to a tenant is above its high watermark, so that background eviction is due.
    pub(in crate::store) fn is_above_high_watermark(&self, index: &Index, tenant: TenantNumber) -> bool {
        self.eviction_goals_for_tenant(index, tenant).into_iter().any(|level| {
            level.limit.used_by_published_records(index) > self.background_eviction_threshold(index, level)
        })
    }
}
