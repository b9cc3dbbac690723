//! The limits of a store. A limit only says how much is used and how much is allowed; `eviction/victims.rs` decides what is evicted.
//!
//! The disk is treated as one more quota. Its size is what the store holds there, plus the free space, less the floor.
//!
//! # The disk (docs/reference/capacity.md)
//!
//! - If `--size` is a percentage, and the store's filesystem grows or shrinks by more than 1 %, the quota is
//!   adjusted to the new size.
//! - The blocks that XFS allocates ahead of a growing file count against no quota, unless the file has had a
//!   fallocate(2).
//! - XFS and btrfs free the blocks of evicted keys late, so fallocate(2) waits up to two seconds for them.
//! - On btrfs, `fencefs status --check` can report a few values whose size was counted too small.
//!
//! While the disk has room, programs can write data that does not yet count against the quota between two of
//! the daemon's [checks of file sizes](#discarded-values). That data is at most 512 MiB, provided that the
//! daemon gets a CPU within 100 ms.

use std::sync::atomic::Ordering;

use super::Quotas;
use crate::error::Result;
use crate::os::FsSpace;
use crate::store::counters::Reason;
use crate::store::disk::free_space::{free_floor, free_inodes_floor};
use crate::store::index::Index;
use crate::store::index::tenant_entry::Usage;
use crate::store::index::waiting::{Account, Place, Standing};

/// Room reserved for closed but unpublished values cannot be evicted, so it may take at most 1/16 of any limit.
pub(super) const RESERVED_SHARE: u64 = 16;

/// Something that the store can run out of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::store) enum Limit {
    /// The quota of the tenant with this number.
    TenantQuota(u32),
    Quota,
    MaxKeys,
    /// The disk's blocks, without those that `--min-free` leaves to other programs.
    DiskBytes,
    Inodes,
    /// A quota that the filesystem sets for the user of the tenant with this number.
    OwnerQuota(u32),
}

impl Limit {
    pub(in crate::store) fn counts_keys(self) -> bool {
        matches!(self, Limit::MaxKeys | Limit::Inodes)
    }

    /// Returns whether the limit is on the disk's blocks or inodes. A write may exceed such a limit, because the limit is
    /// set below the disk's real capacity, by the size of the floor.
    pub(in crate::store) fn is_of_disk(self) -> bool {
        matches!(self, Limit::DiskBytes | Limit::Inodes | Limit::OwnerQuota(_))
    }

    pub(in crate::store) fn tenant(self) -> Option<u32> {
        if let Limit::TenantQuota(number) | Limit::OwnerQuota(number) = self { Some(number) } else { None }
    }

    /// The account in which room under this limit is set aside for waiting puts. The disk's room cannot be set aside,
    /// since any write takes it.
    pub(in crate::store) fn account(self) -> Option<Account> {
        match self {
            Limit::TenantQuota(number) => Some(Account::Tenant(number)),
            Limit::Quota => Some(Account::StoreBytes),
            Limit::MaxKeys => Some(Account::StoreKeys),
            Limit::DiskBytes | Limit::Inodes | Limit::OwnerQuota(_) => None,
        }
    }

    /// How the other waiting puts affect the put at `place` in the queue, while `used` of this limit is in use.
    pub(in crate::store) fn standing(self, index: &Index, place: Place, used: u64) -> Standing {
        self.account().map(|account| index.waiting.standing(place, account, used)).unwrap_or_default()
    }

    pub(in crate::store) fn reason(self) -> Reason {
        match self {
            Limit::TenantQuota(_) => Reason::TenantQuota,
            Limit::Quota | Limit::MaxKeys => Reason::Quota,
            Limit::DiskBytes | Limit::Inodes | Limit::OwnerQuota(_) => Reason::FreeSpace,
        }
    }

    /// Picks from `usage` the number that this limit restricts: keys or bytes.
    pub(in crate::store) fn amount_in(self, usage: Usage) -> u64 {
        if self.counts_keys() { usage.keys } else { usage.bytes }
    }

    /// How much of the limit the published records use.
    pub(in crate::store) fn stored(self, index: &Index) -> u64 {
        match self {
            Limit::TenantQuota(number) | Limit::OwnerQuota(number) => {
                index.tenants.get(number as usize).map_or(0, |t| t.charged_bytes())
            }
            _ if self.is_of_disk() && index.attached.is_on_other_filesystem => {
                self.amount_in(index.charged()).saturating_sub(self.amount_in(index.attached.served))
            }
            _ => self.amount_in(index.charged()),
        }
    }

    /// [`Limit::stored`] plus reservations and grants. The disk's limits leave those out, because the disk's free space
    /// already accounts for the values being written.
    pub(in crate::store) fn used(self, index: &Index) -> u64 {
        match self {
            Limit::TenantQuota(number) if (number as usize) < index.tenants.len() => {
                index.promised_to(number)
            }
            Limit::Quota | Limit::MaxKeys => self.amount_in(index.promised()),
            _ => self.stored(index),
        }
    }

    /// How much of a quota or of `--max-keys` is reserved by publications that are under way.
    pub(in crate::store) fn reserved(self, index: &Index) -> u64 {
        match self.tenant() {
            Some(number) => index.tenants.get(number as usize).map_or(0, |tenant| tenant.reserved_bytes),
            None => self.amount_in(Usage { bytes: index.reserved_bytes, keys: index.reserved_keys }),
        }
    }

    /// How much of a quota is granted to open files, beyond what they have stored.
    pub(in crate::store) fn granted(self, index: &Index) -> u64 {
        self.used(index).saturating_sub(self.stored(index) + self.reserved(index))
    }
}

/// A goal for eviction: a limit, its current size, and the usage (`target`) down to which to evict.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct Level {
    pub(in crate::store) limit: Limit,
    pub(in crate::store) size: u64,
    pub(in crate::store) target: u64,
}

impl Level {
    pub(in crate::store) fn lacking(&self, index: &Index) -> u64 {
        self.limit.used(index).saturating_sub(self.target)
    }

    /// Sets the eviction target so that `room` bytes or keys of the limit are left free, but so that at most `step` must
    /// be evicted now. The keeper evicts any remainder later.
    pub(in crate::store) fn with_room(self, index: &Index, room: u64, step: u64) -> Level {
        let used = self.limit.used(index);
        let target = self.size.saturating_sub(room);
        // A new value counts twice until its reservation ends, so reservations do not show that a quota is exceeded.
        if !self.limit.is_of_disk() && used.saturating_sub(self.limit.reserved(index)) <= self.size {
            return Level { target, ..self };
        }
        Level { target: target.max(used.saturating_sub(step)), ..self }
    }
}

pub(in crate::store) fn percent(size: u64, percent: u8) -> u64 {
    (u128::from(size) * u128::from(percent) / 100) as u64
}

impl Quotas {
    /// Measures the disk's limits again, and returns its free space. `margin` is passed to `Disk::space_with_margin`.
    pub(in crate::store) fn sample_disk(&self, margin: u64) -> Result<FsSpace> {
        // Read usage before the free space. An eviction in between then makes the disk seem larger rather than smaller,
        // and so causes no needless evictions.
        let index = self.index.lock();
        let bytes = Limit::DiskBytes.stored(&index);
        let keys = Limit::Inodes.stored(&index);
        drop(index);
        let space = self.disk.space_with_margin(margin)?;
        let kept_free = free_floor(&space).saturating_add(self.disk.min_free_deficit(&space));
        let bytes = bytes.saturating_add(space.available_bytes).saturating_sub(kept_free);
        let bytes = bytes.min(self.learned_sizes.bytes_of(None).unwrap_or(u64::MAX));
        // btrfs has no fixed number of inodes, and reports none.
        let free_inodes = if space.total_inodes == 0 { u64::MAX } else { space.available_inodes };
        self.most_disk_bytes.store(bytes, Ordering::Relaxed);
        let kept_inodes = free_inodes_floor(&space) + self.disk.min_free_inodes(&space);
        let keys = keys.saturating_add(free_inodes).saturating_sub(kept_inodes);
        self.most_disk_keys.store(keys, Ordering::Relaxed);
        Ok(space)
    }

    /// Returns a limit's current size, with the eviction target set to that size. A limit that is not set has the size
    /// `u64::MAX`.
    pub(in crate::store) fn level(&self, index: &Index, limit: Limit) -> Level {
        let size = match limit {
            Limit::TenantQuota(number) => index.tenants.get(number as usize).and_then(|t| t.quota_bytes),
            Limit::Quota => Some(self.quota_bytes()),
            Limit::OwnerQuota(number) => self.learned_sizes.bytes_of(Some(number)),
            Limit::MaxKeys => self.settings.quota.max_keys,
            Limit::DiskBytes => Some(self.most_disk_bytes.load(Ordering::Relaxed)),
            Limit::Inodes => Some(self.most_disk_keys.load(Ordering::Relaxed)),
        };
        let size = size.unwrap_or(u64::MAX);
        Level { limit, size, target: size }
    }

    /// Every limit that applies to a tenant's keys, starting with the tenant's own quota.
    pub(in crate::store) fn levels(&self, index: &Index, tenant: u32) -> [Level; 5] {
        [Limit::TenantQuota(tenant), Limit::Quota, Limit::MaxKeys, Limit::DiskBytes, Limit::Inodes]
            .map(|limit| self.level(index, limit))
    }

    /// The usage above which the keeper starts to evict for a limit. For a tenant that never evicts, this is its whole
    /// quota.
    pub(in crate::store) fn high_watermark(&self, index: &Index, level: Level) -> u64 {
        let tenant = level.limit.tenant().and_then(|number| index.tenants.get(number as usize));
        let kept =
            tenant.map_or(0, |t| if t.never_evicts() { level.size } else { t.reserve_bytes.min(level.size) });
        percent(level.size, self.settings.quota.high_percent).max(kept)
    }

    /// Returns whether any limit that applies to a tenant is above its high watermark, so that the keeper should evict.
    pub(in crate::store) fn over_high(&self, index: &Index, tenant: u32) -> bool {
        self.levels(index, tenant)
            .into_iter()
            .any(|level| level.limit.stored(index) > self.high_watermark(index, level))
    }
}
