//! Evicts for every limit: in the background between the watermarks, or for a writer that lacks room.
//! `victims.rs` chooses each key, and `eviction.rs` deletes it.
//!
//! # Eviction (docs/reference/capacity.md)
//!
//! If a close lacks room because other values are being closed at the same moment, it first waits for them,
//! for about two seconds at most.
//!
//! The daemon tells the kernel of an eviction in the background. So stat(2) can still find an evicted key for
//! a moment, but the key can no longer be opened.
//!
//! If fencefs cannot delete a key's file, the key still counts as used space, and fencefs tries again later.
//! A close that needs room fails after it has met 64 such keys.
//!
//! If a write could fit only by evicting pinned keys or another tenant's reserve, the write fails with
//! ENOSPC.
//!
//! # Reserves (docs/reference/capacity.md)
//!
//! If the other tenants have filled the store with keys that cannot be evicted, fencefs still accepts a write
//! within a [reserve](../capacity.md#reserves), and the store then holds more than its quota.
//!
//! - If the disk has less room than `--size`, a tenant without a quota can fill the disk with values that it
//!   keeps open. A write within another tenant's reserve then has to evict keys of that same reserve.
//! - A reserve is measured in bytes, so it does not protect an unlimited number of empty keys. Empty keys
//!   beyond the tenant's share of keys can be evicted. That share follows the tenant's quota: a tenth of the
//!   store's quota gives a tenth of `--max-keys`, or of the inodes. The share is at least 64 keys, or a
//!   quarter of that limit if that is less.
//! - If a tenant's reserve equals its quota, background eviction never makes room in that tenant in advance.
//!   Once the tenant is full, each of its writes waits until fencefs has evicted keys for that write.

use std::time::Instant;

use super::Capacity;
use super::limit::{Level, Limit, percent};
use super::relief::RoomFor;
use super::victims::{End, Evictor, Victims};
use crate::at_once::blocks;
use crate::config::limits;
use crate::store::counters::Reason;
use crate::store::disk::free_space::room_to_grow;
use crate::store::index::NodeId;

/// The result of [`Capacity::evict_to`].
pub(super) struct Evicted {
    pub(super) keys: u64,
    pub(super) end: End,
}

impl Capacity<'_> {
    /// One round of the keeper: brings each limit that is above its high watermark down to the low one.
    pub(in crate::store) fn keep(&self) {
        let mut index = self.index.lock();
        index.drop_removed_tenants();
        let with_quota = index.tenants.iter().filter(|t| t.live && t.quota_bytes.is_some());
        let mut tenants: Vec<_> = with_quota.map(|t| Limit::TenantQuota(t.home.number)).collect();
        let exists = |number| index.tenants.get(number as usize).is_some_and(|tenant| tenant.live);
        let with_owner_quota = self.state.learned_sizes.keep_current(Instant::now(), exists);
        tenants.extend(with_owner_quota.into_iter().map(Limit::OwnerQuota));
        drop(index);
        for limit in tenants.into_iter().chain([Limit::Quota, Limit::MaxKeys]) {
            self.keep_within(limit, 0);
        }
        let stored = Limit::DiskBytes.stored(&self.index.lock());
        if let Ok(space) = self.sample_disk(stored - percent(stored, self.settings.quota.high_percent)) {
            // Measure the values being written again. The last sample may include values that have since been published,
            // and those need no room to grow.
            let written = if self.writes.staged_bytes() > 0 { self.written_bytes() } else { 0 };
            self.keep_within(Limit::DiskBytes, room_to_grow(&space, written));
            self.keep_within(Limit::Inodes, 0);
        }
        self.disk.spare().refill();
    }

    /// If a limit's use is above the high watermark, evicts down to the low one. The limit is first reduced by `ahead`,
    /// which stays free for values that are still growing.
    fn keep_within(&self, limit: Limit, ahead: u64) {
        let index = self.index.lock();
        let size = self.level(&index, limit).size.saturating_sub(ahead);
        let level = Level { limit, size, target: percent(size, self.settings.quota.low_percent) };
        let is_high = limit.stored(&index) > self.high_watermark(&index, level);
        drop(index);
        if is_high {
            self.evict_to(self.unless_futile(level, RoomFor::Writing), Evictor::Keeper);
        }
    }

    /// Evicts until `percent` of the quota is used. Returns the number of keys evicted.
    pub(in crate::store) fn evict_to_percent(&self, to_percent: u8) -> u64 {
        self.evict_down_to(percent(self.quota_bytes(), to_percent))
    }

    /// Evicts until at most `bytes` are used. Returns the number of keys evicted.
    pub(in crate::store) fn evict_down_to(&self, bytes: u64) -> u64 {
        let level = Level { limit: Limit::Quota, size: self.quota_bytes(), target: bytes };
        self.evict_to(level, Evictor::Command).keys
    }

    /// Evicts up to `count` keys, choosing only keys whose deletion frees an inode on the store's disk. Returns the
    /// number that this and other evictors have freed for it.
    pub(in crate::store) fn evict_keys(&self, count: usize, by: Evictor) -> u64 {
        let index = self.index.lock();
        let used = Limit::Inodes.used(&index);
        let target = used.saturating_sub(count as u64);
        let level = Level { target, ..self.level(&index, Limit::Inodes) };
        drop(index);
        let level = self.unless_futile(level, RoomFor::Writing);
        let evicted = self.evict_to(level, by);
        if evicted.end == End::Enough { used.saturating_sub(level.target) } else { evicted.keys }
    }

    /// Evicts until the limit's use is down to `level.target`, or nothing more can be evicted.
    pub(super) fn evict_to(&self, level: Level, by: Evictor) -> Evicted {
        blocks("eviction");
        let reason = if by == Evictor::Command { Reason::Command } else { level.limit.reason() };
        let _batch = self.records.batch_evictions();
        let mut victims = Victims::new(*self, level, by);
        let mut keys = 0;
        while victims.stuck.len() < limits::STUCK_VICTIMS {
            match victims.choose() {
                Ok(victim) => match self.evict_for(victim.id, reason, by.tenant().is_some()) {
                    Ok(true) => {
                        keys += 1;
                        victims.note_evicted(&victim);
                    }
                    Ok(false) => {}
                    Err(_) => victims.stuck.push(victim.id),
                },
                Err(end @ (End::Enough | End::MayPass)) => return Evicted { keys, end },
                Err(_) if by.tenant().is_some() && self.reclaim_directories_for_room(level.limit) => {}
                Err(end) => {
                    let may_pass =
                        by.tenant().is_some() && level.lacks_only_retained(&self.index.lock(), by.adds());
                    return Evicted { keys, end: if may_pass { End::MayPass } else { end } };
                }
            }
        }
        Evicted { keys, end: End::Lacking }
    }

    /// Evicts the keys of [`Capacity::choose_surplus`].
    pub(super) fn evict_surplus(&self, keys: Vec<NodeId>) {
        let _batch = self.records.batch_evictions();
        for victim in keys.into_iter().filter_map(|id| self.claim_surplus(id)) {
            // The eviction that follows steps over a key that cannot be deleted.
            drop(self.evict_for(victim.id, Reason::Quota, true));
        }
    }
}
