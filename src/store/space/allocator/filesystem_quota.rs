//! Evicts for a quota of the store's filesystem that statfs does not show: that of a user, a group or a btrfs
//! subvolume. Only a refused call tells that such a quota is reached, so the store then frees a part of what it
//! holds, and repeats the call.
//!
//! It frees 5 % of the data, up to 128 MiB, stays at that size for ten minutes, and then grows again.
//!
//! A store that is above an XFS quota evicts at its start, until it can write.
//!
//! # Quotas of the filesystem (docs/reference/capacity.md)
//!
//! A project quota on the store's filesystem counts as a [full disk](../capacity.md#when-the-drive-is-full).
//! At the quota of a user, fencefs evicts only from the tenants whose directories have the same
//! owner as the writer's tenant.
//! New values are written without passthrough if XFS enforces user or group quotas, or if any qgroup of btrfs has a limit.

use super::SpaceAllocator;
use crate::at_once::require_blocking_allowed;
use crate::config::limits;
use crate::error::{Error, Result};
use crate::key::TenantNumber;
use crate::store::base::index::Index;
use crate::store::base::index::tenant_entry::TenantEntry;
use crate::store::space::evictor::admission::EvictionOutcome;
use crate::store::space::evictor::victims::EvictionRequester;
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal};

/// Each write that a filesystem quota refuses evicts 1/20 of the stored bytes, the share that is kept free on a full disk.
const EVICT_ONE_IN_N_BYTES_PER_REFUSAL: u64 = 20;

impl SpaceAllocator {
    /// Runs a step of a tenant's operation. If a quota of the filesystem refuses it, evicts and retries.
    pub(crate) fn run_with_eviction_on_filesystem_quota<T>(
        &self,
        tenant: TenantNumber,
        mut run: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        let is_refused = |done: &Result<T>| done.as_ref().is_err_and(Error::is_filesystem_quota);
        let mut done = run();
        if !is_refused(&done) {
            return done;
        }
        self.note_filesystem_quota_refusal();
        require_blocking_allowed("eviction")?;
        // Writers meet the quota together, and the first one's eviction may be enough for all.
        let _alone = self.filesystem_quota.lock();
        done = run();
        for _ in 0..limits::ROOM_TRIES {
            if !is_refused(&done) {
                break;
            }
            let limit = self.limit_to_evict_after_quota_refusal(&self.base.index.lock(), tenant);
            // As on a full disk, spare a share of the stored keys, so that an oversized value cannot evict them all.
            let spared_bytes = self.meter.uncounted_bytes_written_by_tenant(tenant) / (limits::DISK_PART - 1);
            if !self.evict_fraction_of_stored_bytes(
                limit,
                spared_bytes,
                EvictionRequester::writer(tenant, None),
            ) {
                break;
            }
            done = run();
            if done.is_ok() {
                self.learn_filesystem_quota_from_usage(limit);
            }
        }
        done
    }

    /// Caps the limit near its current use, so that background eviction starts before the filesystem refuses a write again.
    fn learn_filesystem_quota_from_usage(&self, limit: CapacityLimit) {
        let stored = limit.used(&self.base.index.lock());
        // Take 3/4 of the stored and in-flight bytes, but at least the stored bytes, so no writer shrinks the cache.
        let size = stored.max((stored + self.meter.uncounted_bytes_being_written()) / 4 * 3);
        self.quotas.learned_filesystem_quotas().learn(limit.tenant(), size);
    }

    /// Returns whether any write may have to evict for a quota of the filesystem.
    pub(crate) fn has_filesystem_quota(&self) -> bool {
        self.base.disk.free_space_samples().has_hidden_quota()
    }

    /// Evicts until `run` no longer fails for lack of room. A start calls it for a store that is above its quota.
    pub(in crate::store) fn evict_until_step_succeeds(&self, run: impl Fn() -> Result<()>) -> Result<()> {
        loop {
            match run() {
                Err(e)
                    if e.is_full_disk()
                        && self.evict_fraction_of_stored_bytes(
                            CapacityLimit::DiskBytes,
                            0,
                            EvictionRequester::Keeper,
                        ) => {}
                done => return done,
            }
        }
    }

    /// Records that the filesystem has refused a call for a quota, and tells the operator.
    pub(in crate::store) fn note_filesystem_quota_refusal(&self) {
        const QUOTA_REACHED_WARNING: &str = "a quota of the store's filesystem is reached, so keys are evicted as on a full \
                               disk; set --size or the tenant's quota below that quota to evict ahead of time";
        self.base.disk.free_space_samples().note_quota_hidden_from_statfs();
        self.filesystem_quota_warning.call_once(|| log::warn!("{QUOTA_REACHED_WARNING}"));
        self.base.errors.note_error(QUOTA_REACHED_WARNING.to_owned());
    }

    /// The limit to evict for after a quota of the filesystem has refused a write of tenant `writer`. For a user's quota,
    /// that is the limit of the user's tenant with the most evictable bytes.
    fn limit_to_evict_after_quota_refusal(&self, index: &Index, writer: TenantNumber) -> CapacityLimit {
        if self.base.disk.records_share_one_filesystem_quota() {
            return CapacityLimit::DiskBytes;
        }
        let owner = |tenant: &TenantEntry| index.dir(tenant.node).ok().map(|dir| dir.attr.uid);
        // A tenant directory that root owns says nothing about which user writes in it.
        let user = index.try_tenant(writer).and_then(owner).filter(|uid| *uid != 0);
        let of_user = index.tenants().iter().filter(|tenant| user.is_some() && owner(tenant) == user);
        let largest =
            of_user.max_by_key(|tenant| tenant.charged_bytes().saturating_sub(tenant.protected_bytes()));
        CapacityLimit::OwnerQuota(largest.map_or(writer, |tenant| tenant.number()))
    }

    /// Evicts a part of a limit's bytes, and waits until the filesystem has freed them. Returns whether it did.
    fn evict_fraction_of_stored_bytes(
        &self,
        limit: CapacityLimit,
        spared_bytes: u64,
        by: EvictionRequester,
    ) -> bool {
        let used = limit.used(&self.base.index.lock());
        let part = (used / EVICT_ONE_IN_N_BYTES_PER_REFUSAL)
            .clamp(limits::FULL_DISK_BYTES, limits::STAGED_RUSH_BYTES);
        let target = used.saturating_sub(part).max(spared_bytes);
        let evicted = self.evictor.evict_to_goal(EvictionGoal { limit, size: target, target }, by);
        // The victims of other evictors may have been enough.
        let has_evicted = evicted.keys > 0 || evicted.end == EvictionOutcome::Enough && used > target;
        if has_evicted {
            self.base.disk.await_freed_blocks();
        }
        has_evicted
    }
}
