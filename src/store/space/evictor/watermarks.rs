//! Background eviction: once a limit's use is above the high watermark, keys are evicted down to the low one.
//!
//! Such an eviction takes as many time slices of the background thread as it needs. Each reads the limit's size again.

use std::collections::HashMap;
use std::time::Instant;

use super::Evictor;
use super::admission::EvictionOutcome;
use super::relief::DiskEvictionPurpose;
use super::victims::EvictionRequester;
use crate::store::base::disk::free_space::free_bytes_to_keep_for_growth;
use crate::store::base::threads::turn::Turn;
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal, percent};

/// The background evictions that ran out of time, and that the next round of periodic work continues.
#[derive(Default)]
pub(super) struct UnfinishedEvictions {
    /// For each capacity limit whose background eviction is unfinished, the most that the eviction may still free.
    evictions: HashMap<CapacityLimit, u64>,
    /// The position in the list of the tenants' limits at which the next round starts.
    first_tenant: usize,
}

tables!(UnfinishedEvictions { evictions });

impl Evictor {
    /// Brings each limit that is above its high watermark down to the low one, however long that takes.
    pub(in crate::store) fn evict_to_watermarks(&self) {
        self.run_background_eviction_round(Turn::endless());
    }

    /// One round of background eviction. The tenants' limits share the time slice `turn`, and each limit of the store gets
    /// a slice of its own. Returns whether work is left.
    pub(in crate::store) fn run_background_eviction_round(&self, turn: Turn) -> bool {
        let mut unfinished = std::mem::take(&mut *self.unfinished.lock());
        let has_skipped_tenants = self.evict_for_tenants(&mut unfinished, turn);
        for limit in [CapacityLimit::Quota, CapacityLimit::MaxKeys] {
            self.evict_for_limit(limit, 0, &mut unfinished, turn.restart());
        }
        self.evict_for_disk(&mut unfinished, turn);
        self.base.disk.spare_blocks().refill();
        let is_work_left = has_skipped_tenants || !unfinished.evictions.is_empty();
        *self.unfinished.lock() = unfinished;
        is_work_left
    }

    /// Evicts for the tenants' limits in rotation. Returns whether the time slice ended before the last of them.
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

    fn limits_of_tenants(&self) -> Vec<CapacityLimit> {
        let mut index = self.base.index.lock();
        index.drop_removed_tenants();
        let with_quota = index.tenants().iter().filter(|t| t.live && t.quota_bytes.is_some());
        let mut limits: Vec<_> = with_quota.map(|t| CapacityLimit::TenantQuota(t.number())).collect();
        let exists = |number| index.try_tenant(number).is_some_and(|tenant| tenant.live);
        let with_owner_quota =
            self.quotas.learned_filesystem_quotas().prune_and_list_tenants(Instant::now(), exists);
        limits.extend(with_owner_quota.into_iter().map(CapacityLimit::OwnerQuota));
        limits
    }

    fn evict_for_disk(&self, unfinished: &mut UnfinishedEvictions, turn: Turn) {
        let stored = CapacityLimit::DiskBytes.used_by_published_records(&self.base.index.lock());
        let Ok(space) =
            self.quotas.sample_disk(stored - percent(stored, self.base.settings.quota.high_percent))
        else {
            unfinished.evictions.retain(|limit, _| !limit.limits_disk_blocks_or_inodes());
            return;
        };
        // Measure the values being written again. The last sample may include values that have since been published,
        // and those need no room to grow.
        let written =
            if self.base.writes.staged_bytes() > 0 { self.meter.uncounted_bytes_being_written() } else { 0 };
        let ahead = free_bytes_to_keep_for_growth(&space, written);
        let mut evicted = self.evict_for_limit(CapacityLimit::DiskBytes, ahead, unfinished, turn.restart());
        evicted += self.evict_for_limit(CapacityLimit::Inodes, 0, unfinished, turn.restart());
        if evicted > 0 {
            // The next round would otherwise evict for the same shortage again.
            self.base.disk.sleep_while_xfs_frees_blocks();
        }
    }

    /// Begins or continues the eviction for one limit, and returns the number of keys evicted. The limit is first
    /// reduced by `ahead`, which stays free for values that are still growing.
    fn evict_for_limit(
        &self,
        limit: CapacityLimit,
        ahead: u64,
        unfinished: &mut UnfinishedEvictions,
        turn: Turn,
    ) -> u64 {
        let left = unfinished.evictions.remove(&limit);
        let index = self.base.index.lock();
        let size = self.quotas.eviction_goal_of(&index, limit).size.saturating_sub(ahead);
        let mut level =
            EvictionGoal { limit, size, target: percent(size, self.base.settings.quota.low_percent) };
        if limit.used_by_published_records(&index) <= self.quotas.background_eviction_threshold(&index, level)
        {
            let Some(left) = left else { return 0 };
            level.target = level.target.max(limit.used(&index).saturating_sub(left));
        }
        drop(index);
        let evicted = self.evict_to_goal_in_turn(
            self.cap_goal_to_useful_eviction(level, DiskEvictionPurpose::Writing),
            EvictionRequester::Keeper,
            turn,
        );
        if evicted.end == EvictionOutcome::TurnOver {
            unfinished.evictions.insert(limit, evicted.most_left);
        }
        evicted.keys
    }
}
