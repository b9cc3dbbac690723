//! Recreates a tenant's directories after another program has deleted them from the store.

use super::Records;
use super::tenant_limits::TenantLimits;
use super::top_mode::set_root_or_tenant_dir_mode;
use crate::error::Result;
use crate::os::Dir;
use crate::scope::Scope;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;

impl Records {
    /// Opens the directory of a tenant. If another program has deleted the directory, recreates it durably with its
    /// attributes, so that a removal does not keep failing for lack of it.
    pub(in crate::store) fn ensure_tenant_dir(&self, tenant_epoch: &TenantEpoch) -> Result<Dir> {
        if let Some(top) = self.base.disk.tenants_dir().open_dir_if_any(tenant_epoch.tenant.as_str())? {
            return Ok(top);
        }
        crate::at_once::require_blocking_allowed("a sync")?;
        let (attr, limits) = {
            let index = self.base.index.lock();
            let tenant = index.tenant(tenant_epoch.number);
            (index.dir(tenant.node)?.attr, TenantLimits::of(tenant))
        };
        log::warn!(
            "the directory of tenant {} was missing from the store; it has been recreated empty",
            tenant_epoch.tenant
        );
        let top = self.base.disk.retry_after_recreating_directories(|| {
            self.base.disk.tenants_dir().ensure_dir(tenant_epoch.tenant.as_str(), attr.mode | 0o700)
        })?;
        self.base.disk.chown_unless_daemon_owned(&top, attr.uid, attr.gid)?;
        set_root_or_tenant_dir_mode(&top, attr.mode)?;
        limits.write(&top, &TenantLimits::default())?;
        self.base.disk.tenants_dir().sync()?;
        Ok(top)
    }

    /// Recreates the directories of idle tenants that a cleaner has deleted, since they have the tenants' settings.
    pub(in crate::store) fn ensure_all_tenant_dirs(&self) {
        for tenant in self.base.tenant_epochs_in(&Scope::Global) {
            // A removal makes the directory itself, and the lease keeps out an rmdir of the tenant.
            let Ok(_lease) = tenant.fence.enter(tenant.epoch) else { continue };
            if let Err(e) = self.ensure_tenant_dir(&tenant) {
                log::warn!("tenant {} may be missing at the next start: {e}", tenant.tenant);
            }
        }
    }

    /// Recreates a tenant's epoch directory, empty, after another program has deleted it. The caller has entered the
    /// tenant's fence, which keeps removals from running meanwhile.
    pub(super) fn recreate_epoch_dir(&self, tenant_epoch: &TenantEpoch) -> Result<()> {
        let top = self.ensure_tenant_dir(tenant_epoch)?;
        let epoch = tenant_epoch.epoch.to_string();
        if top.open_dir_if_any(&epoch)?.is_some() {
            // Another thread has already recreated the epoch directory.
            return Ok(());
        }
        top.ensure_dir(epoch, 0o700)?;
        if self.base.disk.syncs_every_change() {
            top.sync()?;
        }
        log::warn!(
            "the records of tenant {} were deleted from the store while it was mounted; its keys are \
             misses now",
            tenant_epoch.tenant
        );
        Ok(())
    }
}
