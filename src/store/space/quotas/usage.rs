//! Compares the usage with the limits, without reserving or evicting anything.

use super::Quotas;
use super::limit::{CapacityLimit, RESERVATION_LIMIT_DIVISOR};
use super::reservation::SpaceRequest;
use crate::config::format_size;
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;
use crate::key::TenantNumber;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::ROOT;
use crate::store::base::index::tenant_entry::Usage;

impl Quotas {
    /// Returns whether a closed value may keep a reservation: all reservations must stay a small part of each limit.
    pub(in crate::store) fn may_keep_space_reserved_after_close(
        &self,
        tenant_epoch: &TenantEpoch,
        needs: SpaceRequest,
    ) -> bool {
        let index = self.base.index.lock();
        let reserved = Usage { bytes: index.reserved().bytes + needs.bytes, keys: index.reserved().keys + 1 };
        let levels = self.eviction_goals_for_tenant(&index, tenant_epoch.number);
        levels.iter().all(|level| level.limit.amount_in(reserved) <= level.size / RESERVATION_LIMIT_DIVISOR)
    }

    /// Returns whether keys would have to be evicted, for the store's quota or `--max-keys`, before another `bytes` can
    /// be published.
    pub(crate) fn must_evict_for(&self, bytes: u64) -> bool {
        let index = self.base.index.lock();
        let adds = Usage { bytes, keys: 1 };
        [CapacityLimit::Quota, CapacityLimit::MaxKeys].into_iter().any(|limit| {
            limit.used(&index).saturating_add(limit.amount_in(adds))
                > self.eviction_goal_of(&index, limit).size
        })
    }

    /// Fails if adding `more` would take the store, or the given tenant, above a high watermark. Imports use this check,
    /// because they must not cause evictions.
    pub(in crate::store) fn check_below_watermarks(
        &self,
        tenant_epoch: Option<&TenantEpoch>,
        more: Usage,
    ) -> Result<()> {
        self.sample_disk(0)?;
        let index = self.base.index.lock();
        for level in
            self.eviction_goals_for_tenant(&index, tenant_epoch.map_or(TenantNumber::NONE, |of| of.number))
        {
            let more = level.limit.amount_in(more);
            let used = level.limit.used(&index);
            let high = self.background_eviction_threshold(&index, level);
            if used.saturating_add(more) <= high {
                continue;
            }
            let (kind, of) = match (level.limit, tenant_epoch) {
                (CapacityLimit::TenantQuota(_), Some(of)) => {
                    (Kind::TenantQuota, format!("the quota of tenant {}", of.tenant))
                }
                (CapacityLimit::MaxKeys, _) => (Kind::NoSpace, "--max-keys".to_owned()),
                (CapacityLimit::DiskBytes | CapacityLimit::Inodes, _) => {
                    (Kind::NoSpace, "what the store's filesystem has room for".to_owned())
                }
                _ => (Kind::NoSpace, "the quota".to_owned()),
            };
            let unit = if level.limit.counts_keys() { "keys" } else { "bytes" };
            let percent = self.base.settings.quota.high_percent;
            let why = format!(
                "{more} {unit} more do not fit: {used} {unit} are used, and eviction begins at {high}, {percent} % of {of}"
            );
            return Err(Error::new(kind, why));
        }
        Ok(())
    }

    /// Refuses a quota for the store that is less than the sum of its tenants' reserves.
    pub(in crate::store) fn require_quota_covers_reserves(&self, quota_bytes: u64) -> Result<()> {
        require_reserves_within_quota(quota_bytes, self.base.index.lock().guaranteed_bytes_except(None))
    }

    /// The used bytes, the keys and the quota of one tenant, or of the whole store.
    pub(crate) fn usage(&self, tenant: Option<&Tenant>) -> (u64, u64, u64) {
        let index = self.base.index.lock();
        let quota = self.quota_bytes();
        let of_tenant = tenant
            .and_then(|t| index.child(ROOT, t.as_str().as_bytes()))
            .and_then(|node| index.tenant_of(node).ok())
            .map(|t| (t.usage.bytes, t.usage.keys, t.quota_bytes.unwrap_or(quota).min(quota)));
        of_tenant.unwrap_or((index.usage().bytes, index.usage().keys, quota))
    }

    /// Logs a warning if the quota is larger than the disk.
    pub(in crate::store) fn warn_of_small_disk(&self) {
        let quota = self.quota_bytes();
        if let Ok(space) = self.base.disk.data_dir().space()
            && space.total_bytes < quota
            && !self.base.disk.health().is_stand_in_store()
        {
            log::warn!(
                "the quota of {} is more than the {} of the store's disk, so the disk's size is the limit",
                format_size(quota),
                format_size(space.total_bytes)
            );
        }
    }

    /// Logs a warning at startup if the store holds more than twice its quota, so that most of it is about to be evicted.
    pub(in crate::store) fn warn_of_small_quota(&self) {
        let (used, _, quota) = self.usage(None);
        if used / 2 > quota {
            log::warn!(
                "the store holds {}, but its quota is {}: most of it will be evicted now",
                format_size(used),
                format_size(quota)
            );
        }
    }
}

/// Fails if the tenants' reserves, `reserved` bytes in all, exceed the store's quota.
pub(in crate::store) fn require_reserves_within_quota(quota_bytes: u64, reserved: u64) -> Result<()> {
    if reserved <= quota_bytes {
        return Ok(());
    }
    Err(Error::new(
        Kind::Invalid,
        format!(
            "the reserves of all tenants would add up to {}, more than the store's quota of {} (a tenant that never \
             evicts reserves its whole quota, and fencefs status lists them); reserve less, or raise the store's quota",
            crate::config::format_size(reserved),
            crate::config::format_size(quota_bytes)
        ),
    ))
}
