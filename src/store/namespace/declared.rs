//! Applies the file of `--tenants`: all of it, or nothing. Tenants and settings that the file leaves out stay as they are.

use std::path::Path;

use super::tenant_limits::TenantLimits;
use crate::config::{Declaration, DeclaredSettings, TenantsFile};
use crate::error::Result;
use crate::format::layout;
use crate::key::Tenant;
use crate::long_step::{LongStep, Phase};
use crate::os::{Dir, SetTime};
use crate::store::Store;
use crate::store::disk::top_mode::top_attr;
use crate::store::removal::kept_directories;
use crate::store::space::quota::fits_reserves;
use crate::store::writing::attributes::SetAttr;

/// All that a file can declare of a tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TenantSettings {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
    pub(crate) limits: TenantLimits,
    pub(crate) keeps_directories: bool,
}

impl Default for TenantSettings {
    /// The settings of a new tenant.
    fn default() -> Self {
        TenantSettings {
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            mode: 0o755,
            limits: TenantLimits::default(),
            keeps_directories: false,
        }
    }
}

impl TenantSettings {
    /// Reads a tenant's settings from a store, which may be in use.
    pub(crate) fn stored(store: &Path, tenant: &Tenant) -> Result<TenantSettings> {
        let tenants = Dir::open_root(store)?.open_dir(layout::DATA)?.open_dir(layout::TENANTS)?;
        TenantSettings::read(&tenants.open_dir(tenant.as_str())?, tenant)
    }

    fn read(top: &Dir, tenant: &Tenant) -> Result<TenantSettings> {
        let attr = top_attr(top)?;
        Ok(TenantSettings {
            uid: attr.uid,
            gid: attr.gid,
            mode: attr.mode & 0o7777,
            limits: TenantLimits::read(top, tenant)?,
            keeps_directories: kept_directories::is_set_on(top)?,
        })
    }

    /// These settings, overridden by the declared ones.
    pub(crate) fn with(self, declared: &DeclaredSettings) -> TenantSettings {
        TenantSettings {
            uid: declared.uid.unwrap_or(self.uid),
            gid: declared.gid.unwrap_or(self.gid),
            mode: declared.mode.unwrap_or(self.mode),
            limits: TenantLimits {
                quota_bytes: declared.quota_bytes.unwrap_or(self.limits.quota_bytes),
                reserve_bytes: declared.reserve_bytes.unwrap_or(self.limits.reserve_bytes),
                ttl_seconds: declared.ttl_seconds.unwrap_or(self.limits.ttl_seconds),
                evict: declared.evict.unwrap_or(self.limits.evict),
            },
            keeps_directories: declared.keeps_directories.unwrap_or(self.keeps_directories),
        }
    }
}

/// Refuses a file that an empty store with this quota would refuse.
pub(crate) fn check_for_empty_store(file: &TenantsFile, quota_bytes: u64) -> Result<()> {
    let changes: Vec<_> = file.tenants.iter().map(Change::creating).collect();
    check(file, &changes, 0, quota_bytes)
}

/// What a declaration does to its tenant.
struct Change<'a> {
    declared: &'a Declaration,
    is_new: bool,
    old: TenantSettings,
    pinned_bytes: u64,
    used_bytes: u64,
}

impl Change<'_> {
    fn creating(declared: &Declaration) -> Change<'_> {
        Change { declared, is_new: true, old: TenantSettings::default(), pinned_bytes: 0, used_bytes: 0 }
    }

    fn wanted(&self) -> TenantSettings {
        self.old.with(&self.declared.settings)
    }

    fn reserves_more(&self) -> bool {
        self.wanted().limits.guaranteed_bytes() > self.old.limits.guaranteed_bytes()
    }
}

/// Checks the changes in their order, for a store whose tenants have `reserved` bytes of its quota.
fn check(file: &TenantsFile, changes: &[Change<'_>], mut reserved: u64, quota_bytes: u64) -> Result<()> {
    for change in changes {
        let (old, new) = (change.old.limits, change.wanted().limits);
        let refused = |e| file.at_line(change.declared.limits_line, e);
        new.check_change(&change.declared.tenant, &old, change.pinned_bytes, change.used_bytes)
            .map_err(refused)?;
        reserved = reserved.saturating_sub(old.guaranteed_bytes()).saturating_add(new.guaranteed_bytes());
        if change.reserves_more() {
            fits_reserves(quota_bytes, reserved).map_err(refused)?;
        }
    }
    Ok(())
}

impl Store {
    /// Creates and changes tenants as the file declares. A failure undoes the changes. Call it before clients are served
    /// and before the keeper starts, so that nothing is evicted under a limit that is then undone.
    pub(crate) fn declare_tenants(&self, file: &TenantsFile) -> Result<()> {
        let mut changes = file.tenants.iter().map(|d| self.change_for(d)).collect::<Result<Vec<_>>>()?;
        // Reserves that shrink come first, and make room for those that grow.
        changes.sort_by_key(Change::reserves_more);
        let reserved = self.index.lock().reserves_but(None);
        check(file, &changes, reserved, self.capacity().quota_bytes())?;
        let step = LongStep::begin(Phase::Declaring);
        for (at, change) in changes.iter().enumerate() {
            if let Err(e) = self.apply_change(change) {
                changes[..=at].iter().rev().for_each(|change| self.undo_change(change));
                let Declaration { tenant, line, .. } = change.declared;
                return Err(file.at_line(*line, e.context(format!("cannot set up tenant {tenant}"))));
            }
            step.advance(1);
        }
        Ok(())
    }

    fn change_for<'a>(&self, declared: &'a Declaration) -> Result<Change<'a>> {
        let Ok(tenant_epoch) = self.records().tenant_epoch(&declared.tenant) else {
            return Ok(Change::creating(declared));
        };
        let old = self.tenant_settings(&declared.tenant)?;
        let index = self.index.lock();
        let pinned_bytes = index.tenants[tenant_epoch.number as usize].pinned_bytes;
        Ok(Change {
            declared,
            is_new: false,
            old,
            pinned_bytes,
            used_bytes: index.promised_to(tenant_epoch.number),
        })
    }

    fn tenant_settings(&self, tenant: &Tenant) -> Result<TenantSettings> {
        let stored =
            self.records().tenant_epoch(tenant)?.top.with(|top| TenantSettings::read(top, tenant))?;
        // After a failed write, the disk can have other limits than those in force.
        Ok(TenantSettings { limits: self.tenant_limits(tenant)?, ..stored })
    }

    fn apply_change(&self, change: &Change<'_>) -> Result<()> {
        let (tenant, wanted) = (&change.declared.tenant, change.wanted());
        if change.is_new {
            self.make_tenant(tenant.as_str().as_bytes(), wanted.mode, wanted.uid, wanted.gid)?;
        }
        step!("tenants.declare");
        self.set_tenant_settings(tenant, wanted)
    }

    fn undo_change(&self, change: &Change<'_>) {
        let tenant = &change.declared.tenant;
        let undone = match change.is_new {
            true if self.tenant_node(tenant).is_err() => Ok(()),
            true => self.remove_tenant(tenant.as_str().as_bytes()),
            false => self.set_tenant_settings(tenant, change.old),
        };
        if let Err(e) = undone {
            log::error!("cannot undo the declared settings of tenant {tenant}: {e}");
        }
    }

    /// Writes only the settings that differ, so an unchanged file needs no space on the disk.
    fn set_tenant_settings(&self, tenant: &Tenant, new: TenantSettings) -> Result<()> {
        let (node, old) = (self.tenant_node(tenant)?, self.tenant_settings(tenant)?);
        if (new.uid, new.gid, new.mode) != (old.uid, old.gid, old.mode) {
            let (uid, gid, mode) = (Some(new.uid), Some(new.gid), Some(new.mode));
            self.set_attr(node, &SetAttr { mode, uid, gid, atime: SetTime::Keep, mtime: SetTime::Keep })?;
        }
        if new.keeps_directories != old.keeps_directories {
            self.removing().set_keeps_directories(node, new.keeps_directories)?;
        }
        if new.limits != old.limits {
            self.change_tenant_limits(tenant, |limits| *limits = new.limits)?;
        }
        Ok(())
    }
}
