//! Changes the store's quota and a tenant's limits, and refuses limits that the store could not honor.

use super::TenantEditor;
use crate::config::{BytesOrDiskPercent, TenantEviction};
use crate::error::Result;
use crate::key::Tenant;
use crate::os;
use crate::store::space::quotas::usage::require_reserves_within_quota;

pub use crate::store::records::tenant_limits::TenantLimits;

impl TenantEditor {
    /// Changes a tenant's limits, durably. Refuses a new quota below the tenant's pinned bytes, and a reserve (guaranteed
    /// space) above the tenant's quota or above what the other tenants' reserves leave of the store's quota.
    pub(crate) fn change_tenant_limits(
        &self,
        tenant: &Tenant,
        change: impl FnOnce(&mut TenantLimits),
    ) -> Result<()> {
        let _reserves = self.remover.lock_tenants();
        let tenant_epoch = self.base.tenant_epoch(tenant)?;
        let old = self.tree.tenant_limits(tenant)?;
        let mut limits = old;
        change(&mut limits);
        limits.reserve_bytes = limits.reserve_bytes.filter(|n| *n > 0);
        limits.ttl_seconds = limits.ttl_seconds.filter(|n| *n > 0);
        self.check_tenant_limits(tenant, limits)?;
        if limits.evict == TenantEviction::Never {
            // An evicted value that is still in a Mooncake file would come back at a start, beyond the quota.
            self.records.flush_deletions()?;
        }
        // On a full disk, retry with the spare blocks: lowering a quota is a way to free space, so it must work there.
        self.base.disk.spare_blocks().release_and_retry_if_disk_full(|| {
            tenant_epoch.top.with(|top| limits.write(top, &old).and_then(|()| os::sync_file(top)))
        })?;
        self.base.index.lock().change_tenant(tenant_epoch.number, |entry| {
            entry.quota_bytes = limits.quota_bytes;
            entry.reserve_bytes = limits.reserve_bytes.unwrap_or(0);
            entry.ttl_seconds = limits.ttl_seconds;
            entry.evict = limits.evict;
        });
        if self.declared_limits(tenant, limits) == Some(limits) {
            self.base.errors.clear_unapplied_limits_errors(Some(tenant));
        }
        if limits.quota_bytes != old.quota_bytes {
            self.base.sizing.reset_counts_after_quota_change(Some(tenant_epoch.number));
        }
        if limits.ttl_seconds != old.ttl_seconds {
            self.lifetimes.ttl_tracking_state().note_tenant_has_ttl();
            self.lifetimes.ttl_tracking_state().restart_deadline_scan();
        }
        self.quotas.wake_background_eviction();
        Ok(())
    }

    /// Refuses limits that do not fit what the tenant holds, or the space that is not guaranteed to other tenants.
    pub(in crate::store) fn check_tenant_limits(&self, tenant: &Tenant, limits: TenantLimits) -> Result<()> {
        let number = self.base.tenant_epoch(tenant)?.number;
        let index = self.base.index.lock();
        let entry = index.tenant(number);
        let old = TenantLimits::of(entry);
        let pinned = entry.pinned_bytes;
        let used = index.quota_usage_in_eviction_mode(number, limits.evict);
        let others = index.guaranteed_bytes_except(Some(number));
        drop(index);
        limits.validate_change_from_old_limits(tenant, &old, pinned, used)?;
        if limits.guaranteed_bytes() > old.guaranteed_bytes() {
            let reserved = others.saturating_add(limits.guaranteed_bytes());
            require_reserves_within_quota(self.quotas.quota_bytes(), reserved)?;
        }
        Ok(())
    }

    /// Sets the store's quota until the store is next opened. Refuses a quota below the reserved or the pinned bytes.
    pub(crate) fn set_quota_bytes(&self, bytes: u64) -> Result<()> {
        self.set_quota(BytesOrDiskPercent::Bytes(bytes))
    }

    /// Sets the store's quota, in bytes or as a share of the disk. The next daemon of the same mount keeps that quota.
    pub(crate) fn set_quota(&self, quota: BytesOrDiskPercent) -> Result<()> {
        let _reserves = self.remover.lock_tenants();
        self.quotas.set_quota(quota)
    }
}
