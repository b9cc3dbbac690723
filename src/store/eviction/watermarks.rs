//! Background eviction: once a limit's use is above the high watermark, the keeper evicts down to the low one.
//!
//! Such an eviction takes as many turns as it needs, and each turn reads the limit's size again.

use std::collections::HashMap;
use std::time::Instant;

use super::Evicting;
use super::admission::EvictionEnd;
use super::relief::RoomFor;
use super::victims::Evictor;
use crate::store::disk::free_space::room_to_grow;
use crate::store::quotas::limit::{Level, Limit, percent};
use crate::store::threads::turn::Turn;

/// The background eviction that the keeper's next round continues.
#[derive(Default)]
pub(super) struct UnfinishedEvictions {
    /// The most that each unfinished eviction may still free.
    evictions: HashMap<Limit, u64>,
    /// The position in the list of the tenants' limits at which the next round starts.
    first_tenant: usize,
}

tables!(UnfinishedEvictions { evictions });

impl Evicting {
    /// Brings each limit that is above its high watermark down to the low one, however long that takes.
    pub(in crate::store) fn evict_to_watermarks(&self) {
        self.evict_in_background(Turn::endless());
    }

    /// One round of background eviction. The tenants' limits share `turn`, and each limit of the store gets another.
    /// Returns whether work is left.
    pub(in crate::store) fn evict_in_background(&self, turn: Turn) -> bool {
        let mut unfinished = std::mem::take(&mut *self.unfinished.lock());
        let has_skipped_tenants = self.evict_for_tenants(&mut unfinished, turn);
        for limit in [Limit::Quota, Limit::MaxKeys] {
            self.evict_for_limit(limit, 0, &mut unfinished, turn.again());
        }
        self.evict_for_disk(&mut unfinished, turn);
        self.disk.spare().refill();
        let is_work_left = has_skipped_tenants || !unfinished.evictions.is_empty();
        *self.unfinished.lock() = unfinished;
        is_work_left
    }

    /// Evicts for the tenants' limits in rotation. Returns whether the turn has ended before the last of them.
    fn evict_for_tenants(&self, unfinished: &mut UnfinishedEvictions, turn: Turn) -> bool {
        let limits = self.limits_of_tenants();
        unfinished.evictions.retain(|limit, _| limit.tenant().is_none() || limits.contains(limit));
        let first = std::mem::take(&mut unfinished.first_tenant);
        for at in (first..first + limits.len()).map(|at| at % limits.len()) {
            if self.evict_for_limit(limits[at], 0, unfinished, turn) > 0 && turn.is_over() {
                unfinished.first_tenant = at + 1;
                return true;
            }
        }
        false
    }

    fn limits_of_tenants(&self) -> Vec<Limit> {
        let mut index = self.index.lock();
        index.drop_removed_tenants();
        let with_quota = index.tenants.iter().filter(|t| t.live && t.quota_bytes.is_some());
        let mut limits: Vec<_> = with_quota.map(|t| Limit::TenantQuota(t.home.number)).collect();
        let exists = |number| index.tenants.get(number as usize).is_some_and(|tenant| tenant.live);
        let with_owner_quota = self.quotas.learned_sizes().keep_current(Instant::now(), exists);
        limits.extend(with_owner_quota.into_iter().map(Limit::OwnerQuota));
        limits
    }

    fn evict_for_disk(&self, unfinished: &mut UnfinishedEvictions, turn: Turn) {
        let stored = Limit::DiskBytes.stored(&self.index.lock());
        let Ok(space) = self.quotas.sample_disk(stored - percent(stored, self.settings.quota.high_percent))
        else {
            unfinished.evictions.retain(|limit, _| !limit.is_of_disk());
            return;
        };
        // Measure the values being written again. The last sample may include values that have since been published,
        // and those need no room to grow.
        let written = if self.writes.staged_bytes() > 0 { self.meter.written_bytes() } else { 0 };
        let ahead = room_to_grow(&space, written);
        let mut evicted = self.evict_for_limit(Limit::DiskBytes, ahead, unfinished, turn.again());
        evicted += self.evict_for_limit(Limit::Inodes, 0, unfinished, turn.again());
        if evicted > 0 {
            // The next round would otherwise evict for the same shortage again.
            self.disk.let_xfs_free_blocks();
        }
    }

    /// Begins or continues the eviction for one limit, and returns the number of keys evicted. The limit is first
    /// reduced by `ahead`, which stays free for values that are still growing.
    fn evict_for_limit(
        &self,
        limit: Limit,
        ahead: u64,
        unfinished: &mut UnfinishedEvictions,
        turn: Turn,
    ) -> u64 {
        let left = unfinished.evictions.remove(&limit);
        let index = self.index.lock();
        let size = self.quotas.level(&index, limit).size.saturating_sub(ahead);
        let mut level = Level { limit, size, target: percent(size, self.settings.quota.low_percent) };
        if limit.stored(&index) <= self.quotas.high_watermark(&index, level) {
            let Some(left) = left else { return 0 };
            level.target = level.target.max(limit.used(&index).saturating_sub(left));
        }
        drop(index);
        let evicted = self.evict_in_turn(self.unless_futile(level, RoomFor::Writing), Evictor::Keeper, turn);
        if evicted.end == EvictionEnd::TurnOver {
            unfinished.evictions.insert(limit, evicted.most_left);
        }
        evicted.keys
    }
}
