//! Applies the file of `--tenants`. Tenants and settings that the file leaves out stay as they are.
//!
//! A *misfit* is a declaration whose limits do not fit the store's data or reserves. That tenant keeps its stored limits
//! until the declared ones fit (`misfits.rs`), and the rest of the file is applied. Any other failure changes nothing.
//!
//! # The tenants file (docs/reference/capacity.md)
//!
//! The [tenants file](../capacity.md#declaring-tenants) may have up to 1 MiB and 10,000 tenants.
//! A declared tenant that is deleted and made again with mkdir gets all its declared settings.
//!
//! Reserves are granted in the order of the file.
//! If a new tenant's reserve does not fit, a reload or a take-over is refused, and the reload exits with 1 instead of 2.
//! A new mount creates that tenant with only its quota and its time to live as limits.

use std::collections::HashMap;
use std::path::Path;

use super::TenantEditor;
use super::misfits::Misfits;
use super::tenant_limits::TenantLimits;
use crate::config::{DeclaredSettings, TenantDeclaration, TenantEviction, TenantsFile, Writes, format_size};
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::key::Tenant;
use crate::long_step::{LongStep, LongStepKind};
use crate::os::{Dir, SetTime};
use crate::store::base::report::errors::ErrorSubject;
use crate::store::records::tenant_limits::read_writes;
use crate::store::records::top_mode::shown_attr_of_root_or_tenant_dir;
use crate::store::removal::kept_directories;
use crate::store::space::quotas::usage::require_reserves_within_quota;
use crate::store::values::attributes::change::SetAttr;
use crate::store::{NodeId, Owner};
use crate::sync::Mutex;

/// The settings that the tenants file last declared for each tenant.
pub(in crate::store) type DeclaredSettingsByTenant = Mutex<HashMap<Tenant, DeclaredSettings>>;

/// All the settings that the tenants file can declare for a tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TenantSettings {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
    pub(crate) limits: TenantLimits,
    pub(crate) keeps_directories: bool,
    pub(crate) writes: Writes,
}

impl Default for TenantSettings {
    /// The settings of a new tenant.
    fn default() -> Self {
        TenantSettings {
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
            mode: super::lives::NEW_TENANT_MODE,
            limits: TenantLimits::default(),
            keeps_directories: false,
            writes: Writes::Auto,
        }
    }
}

impl TenantSettings {
    /// Reads a tenant's settings from a store, which may be in use.
    pub(crate) fn read_from_store(store: &Path, tenant: &Tenant) -> Result<TenantSettings> {
        let tenants = Dir::open_root(store)?.open_dir(layout::DATA)?.open_dir(layout::TENANTS)?;
        TenantSettings::read(&tenants.open_dir(tenant.as_str())?, tenant)
    }

    fn read(top: &Dir, tenant: &Tenant) -> Result<TenantSettings> {
        let attr = shown_attr_of_root_or_tenant_dir(top)?;
        Ok(TenantSettings {
            uid: attr.uid,
            gid: attr.gid,
            mode: attr.mode & 0o7777,
            limits: TenantLimits::read(top, tenant)?,
            keeps_directories: kept_directories::has_keep_directories_xattr(top)?,
            writes: read_writes(top)?,
        })
    }

    /// The part of a declaration that still matches these settings. The limits are kept only if all of them match.
    pub(crate) fn still_matching_declarations(self, declared: &DeclaredSettings) -> DeclaredSettings {
        let has_limits = self.limits.overridden_by(declared) == self.limits;
        DeclaredSettings {
            uid: declared.uid.filter(|uid| *uid == self.uid),
            gid: declared.gid.filter(|gid| *gid == self.gid),
            mode: declared.mode.filter(|mode| *mode == self.mode),
            keeps_directories: declared.keeps_directories,
            writes: declared.writes,
            ..if has_limits { *declared } else { DeclaredSettings::default() }
        }
    }

    /// These settings, overridden by the declared ones.
    pub(crate) fn overridden_by(self, declared: &DeclaredSettings) -> TenantSettings {
        TenantSettings {
            uid: declared.uid.unwrap_or(self.uid),
            gid: declared.gid.unwrap_or(self.gid),
            mode: declared.mode.unwrap_or(self.mode),
            limits: self.limits.overridden_by(declared),
            keeps_directories: declared.keeps_directories.unwrap_or(self.keeps_directories),
            writes: declared.writes.unwrap_or(self.writes),
        }
    }
}

/// Checks a tenants file without a store: fails if its limits would be refused by an empty store with this quota.
pub(crate) fn check_tenants_file_for_empty_store(file: &TenantsFile, quota_bytes: u64) -> Result<()> {
    let changes: Vec<_> =
        file.tenants.iter().map(|declared| TenantSettingsChange { declared, stored: None }).collect();
    for change in &changes {
        let checked = change.wanted_settings().limits.validate_change_from_old_limits(
            change.tenant(),
            &TenantLimits::default(),
            0,
            0,
        );
        checked.map_err(|e| file.prefix_error_with_line(change.declared.limits_line, e))?;
    }
    check_reserves_fit_store_quota(file, &changes, 0, quota_bytes)
}

/// One declaration of the tenants file, with the settings that it would change.
struct TenantSettingsChange<'a> {
    declared: &'a TenantDeclaration,
    /// The tenant's settings, if it exists.
    stored: Option<TenantSettings>,
}

impl TenantSettingsChange<'_> {
    fn tenant(&self) -> &Tenant {
        &self.declared.tenant
    }

    fn old_settings(&self) -> TenantSettings {
        self.stored.unwrap_or_default()
    }

    fn wanted_settings(&self) -> TenantSettings {
        self.old_settings().overridden_by(&self.declared.settings)
    }

    fn raises_guaranteed_space(&self) -> bool {
        self.wanted_settings().limits.guaranteed_bytes() > self.old_settings().limits.guaranteed_bytes()
    }
}

/// Checks, in order, that the declared reserves fit the store's quota, of which `reserved` bytes are guaranteed to tenants
/// already. Only a new tenant is refused, since any other can keep its stored limits.
fn check_reserves_fit_store_quota(
    file: &TenantsFile,
    changes: &[TenantSettingsChange<'_>],
    mut reserved: u64,
    quota_bytes: u64,
) -> Result<()> {
    for change in changes {
        let old = change.old_settings().limits;
        let new = change.wanted_settings().limits;
        let sum = reserved.saturating_sub(old.guaranteed_bytes()).saturating_add(new.guaranteed_bytes());
        match change.raises_guaranteed_space().then(|| require_reserves_within_quota(quota_bytes, sum)) {
            Some(Err(e)) if change.stored.is_none() => {
                return Err(file.prefix_error_with_line(change.declared.limits_line, e));
            }
            Some(Err(_)) => {}
            _ => reserved = sum,
        }
    }
    Ok(())
}

/// What has changed about a tenant's directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Touched {
    /// The directory was created, or removed again.
    Name,
    Attributes,
}

impl TenantEditor {
    /// Refuses a tenants file that would create a tenant whose reserve (guaranteed space) does not fit the store's quota.
    pub(crate) fn check_declared_reserves(&self, file: &TenantsFile) -> Result<()> {
        let changes = self.plan_changes_for_tenants_file(file)?;
        let reserved = self.base.index.lock().guaranteed_bytes_except(None);
        check_reserves_fit_store_quota(file, &changes, reserved, self.quotas.quota_bytes())
    }

    /// Whether applying the tenants file would change any tenant.
    pub(crate) fn would_file_change_any_tenant(&self, file: &TenantsFile) -> Result<bool> {
        let would_change = |change: &TenantSettingsChange<'_>| {
            let old = change.old_settings();
            let wanted = change.wanted_settings();
            change.stored != Some(TenantSettings { limits: old.limits, ..wanted })
                || wanted.limits != old.limits
                    && self.check_tenant_limits(change.tenant(), wanted.limits).is_ok()
        };
        Ok(self.plan_changes_for_tenants_file(file)?.iter().any(would_change))
    }

    /// Creates and changes tenants as the file declares. `touched` is called for each tenant whose directory is created,
    /// changed or removed again.
    pub(crate) fn apply_tenants_file(
        &self,
        file: &TenantsFile,
        touched: &dyn Fn(&Tenant, Touched),
    ) -> Result<()> {
        let mut misfits = self.misfits.lock();
        let mut changes = self.plan_changes_for_tenants_file(file)?;
        // Progress is counted in tenants, and each of the two passes counts as half of a tenant.
        let step = LongStep::begin(LongStepKind::Declaring);
        let failed = |change: &TenantSettingsChange<'_>, e: Error| {
            file.prefix_error_with_line(
                change.declared.line,
                e.context(format!("cannot set up tenant {}", change.tenant())),
            )
        };
        let mut begun = 0;
        let directories = changes.iter_mut().try_for_each(|change| {
            begun += 1;
            step.raise_count_to(begun as u64 / 2);
            self.create_or_update_tenant_dir(change, touched).map_err(|e| failed(change, e))
        });
        // Set the limits last: a lower limit evicts keys, which cannot be undone if a later step fails.
        let applied = directories.and_then(|()| {
            changes.iter().zip(1..).try_for_each(|(change, n)| {
                step.raise_count_to((begun as u64 + n) / 2);
                self.set_declared_limits(change).map_err(|e| failed(change, e))
            })
        });
        if applied.is_err() {
            changes[..begun].iter().rev().for_each(|change| self.undo_change(change, touched));
            return applied;
        }
        *misfits = self.remember_file_and_list_unapplied(file);
        let waiting: HashMap<_, _> = misfits.iter().cloned().collect();
        for TenantDeclaration { tenant, .. } in &file.tenants {
            self.store_hash_of_unapplied_limits(tenant, waiting.get(tenant));
        }
        Ok(())
    }

    /// Creates a tenant for a mkdir. What the tenants file declares for that name takes precedence over `owner`.
    pub(in crate::store) fn make_tenant_as_declared(&self, name: &[u8], owner: Owner) -> Result<NodeId> {
        let Owner { mode, uid, gid } = owner;
        let tenant = Tenant::new(name)?;
        let Some(declared) = self.declared.lock().get(&tenant).copied() else {
            return self.make_tenant(name, mode, uid, gid);
        };
        let mut misfits = self.misfits.lock();
        // Read the declaration again: a reload may have changed it while this thread waited for the lock.
        let declared = self.declared.lock().get(&tenant).copied().unwrap_or(declared);
        let wanted = TenantSettings { uid, gid, mode, ..TenantSettings::default() }.overridden_by(&declared);
        let node = self.make_tenant(name, wanted.mode, wanted.uid, wanted.gid)?;
        let set = self.attributes.set_removals_keep_directories(node, wanted.keeps_directories);
        let set = set.and_then(|()| self.attributes.set_writes(node, wanted.writes));
        if let Err(e) = set.and_then(|()| self.set_limits_of_new_tenant(&tenant, wanted.limits)) {
            return self.remove_tenant(name).and(Err(e));
        }
        if self.tree.tenant_limits(&tenant)? != wanted.limits {
            self.report_limits_that_do_not_fit(&tenant, wanted.limits, "its declaration in");
            self.store_hash_of_unapplied_limits(&tenant, Some(&declared));
            misfits.push_back((tenant, declared));
        }
        Ok(node)
    }

    /// Remembers the tenants file's declarations without applying them. Limits for which the store had no room are retried
    /// only if the previous daemon marked them as pending.
    pub(crate) fn remember_declarations(&self, file: &TenantsFile) {
        let mut misfits = self.remember_file_and_list_unapplied(file);
        misfits.retain(|(tenant, declared)| self.are_limits_marked_pending(tenant, declared));
        *self.misfits.lock() = misfits;
    }

    /// Remembers what the tenants file declares. Returns the declarations whose limits are not in force, and reports those
    /// that do not fit.
    fn remember_file_and_list_unapplied(&self, file: &TenantsFile) -> Misfits {
        let mut misfits = Misfits::new();
        *self.declared.lock() = file.tenants.iter().map(|it| (it.tenant.clone(), it.settings)).collect();
        self.base.errors.clear_unapplied_limits_errors(None);
        for TenantDeclaration { tenant, settings, limits_line, .. } in &file.tenants {
            let Ok(stored) = self.tree.tenant_limits(tenant) else { continue };
            let wanted = stored.overridden_by(settings);
            if wanted == stored {
                continue;
            }
            misfits.push_back((tenant.clone(), *settings));
            self.report_limits_that_do_not_fit(tenant, wanted, &format!("line {limits_line} of"));
        }
        misfits
    }

    /// Logs and records an error if a tenant's declared limits do not fit. `place` says where the tenants file has them.
    fn report_limits_that_do_not_fit(&self, tenant: &Tenant, wanted: TenantLimits, place: &str) {
        if let Err(e) = self.check_tenant_limits(tenant, wanted) {
            let why = format!(
                "tenant {tenant} keeps its stored limits, since {place} the tenants file does not fit: {e}"
            );
            log::warn!("{why}");
            self.base.errors.note_error_about(ErrorSubject::Misfit(tenant.clone()), why);
        }
    }

    /// A tenant's `stored` limits, overridden by the tenants file. `None` if the file does not declare the tenant.
    pub(crate) fn declared_limits(&self, tenant: &Tenant, stored: TenantLimits) -> Option<TenantLimits> {
        self.declared.lock().get(tenant).map(|declared| stored.overridden_by(declared))
    }

    /// Pairs each declaration with the stored settings. Tenants whose guaranteed space grows come last, after those that
    /// free some.
    fn plan_changes_for_tenants_file<'a>(
        &self,
        file: &'a TenantsFile,
    ) -> Result<Vec<TenantSettingsChange<'a>>> {
        let change = |declared: &'a TenantDeclaration| {
            let exists = self.tree.tenant_node(&declared.tenant).is_ok();
            Ok(TenantSettingsChange {
                declared,
                stored: exists.then(|| self.tenant_settings(&declared.tenant)).transpose()?,
            })
        };
        let mut changes = file.tenants.iter().map(change).collect::<Result<Vec<_>>>()?;
        changes.sort_by_key(TenantSettingsChange::raises_guaranteed_space);
        Ok(changes)
    }

    fn tenant_settings(&self, tenant: &Tenant) -> Result<TenantSettings> {
        let stored = self.base.tenant_epoch(tenant)?.top.with(|top| TenantSettings::read(top, tenant))?;
        // Take the limits from memory, since those stored on disk can differ after a failed write.
        Ok(TenantSettings { limits: self.tree.tenant_limits(tenant)?, ..stored })
    }

    fn create_or_update_tenant_dir(
        &self,
        change: &mut TenantSettingsChange<'_>,
        touched: &dyn Fn(&Tenant, Touched),
    ) -> Result<()> {
        let tenant = &change.declared.tenant;
        let wanted = change.wanted_settings();
        if change.stored.is_none() {
            match self.make_tenant(tenant.as_str().as_bytes(), wanted.mode, wanted.uid, wanted.gid) {
                // A client has created the tenant meanwhile, so a failure must not remove it.
                Err(e) if e.kind() == Kind::Exists => change.stored = Some(self.tenant_settings(tenant)?),
                made => made.map(|_| touched(tenant, Touched::Name))?,
            }
        }
        step!("tenants.declare");
        self.apply_settings_except_limits(tenant, change.wanted_settings(), touched)
    }

    /// Sets all settings but the limits. It writes only what differs, so an unchanged file needs no space on the disk.
    fn apply_settings_except_limits(
        &self,
        tenant: &Tenant,
        new: TenantSettings,
        touched: &dyn Fn(&Tenant, Touched),
    ) -> Result<()> {
        let node = self.tree.tenant_node(tenant)?;
        let old = self.tenant_settings(tenant)?;
        if (new.uid, new.gid, new.mode) != (old.uid, old.gid, old.mode) {
            let uid = Some(new.uid);
            let gid = Some(new.gid);
            let mode = Some(new.mode);
            let set = self
                .attributes
                .set_attr(node, &SetAttr { mode, uid, gid, atime: SetTime::Keep, mtime: SetTime::Keep });
            touched(tenant, Touched::Attributes);
            set?;
        }
        if new.keeps_directories != old.keeps_directories {
            self.attributes.set_removals_keep_directories(node, new.keeps_directories)?;
        }
        if new.writes != old.writes {
            self.attributes.set_writes(node, new.writes)?;
        }
        Ok(())
    }

    /// Sets a tenant's declared limits. If they do not fit yet, an existing tenant silently keeps its stored limits.
    fn set_declared_limits(&self, change: &TenantSettingsChange<'_>) -> Result<()> {
        let tenant = change.tenant();
        let wanted = change.wanted_settings().limits;
        if change.stored.is_none() {
            return self.set_limits_of_new_tenant(tenant, wanted);
        }
        let (used_bytes, ..) = self.quotas.usage(Some(tenant));
        match self.set_limits(tenant, wanted) {
            Err(e) if e.kind() == Kind::Invalid => Ok(()),
            set => set.inspect(|()| {
                if let Some(quota) = wanted.quota_bytes.filter(|quota| *quota < used_bytes) {
                    let used = format_size(used_bytes);
                    let quota = format_size(quota);
                    log::warn!("tenant {tenant} uses {used}, and is evicted down to its quota of {quota}");
                }
            }),
        }
    }

    /// Sets the limits of a new tenant. If they do not fit, it gets only those limits that guarantee it no space.
    pub(in crate::store) fn set_limits_of_new_tenant(
        &self,
        tenant: &Tenant,
        wanted: TenantLimits,
    ) -> Result<()> {
        match self.set_limits(tenant, wanted) {
            Err(e) if e.kind() == Kind::Invalid => self.set_limits(
                tenant,
                TenantLimits { reserve_bytes: None, evict: TenantEviction::Auto, ..wanted },
            ),
            set => set,
        }
    }

    fn set_limits(&self, tenant: &Tenant, new: TenantLimits) -> Result<()> {
        if new == self.tree.tenant_limits(tenant)? {
            return Ok(());
        }
        self.change_tenant_limits(tenant, |limits| *limits = new)
    }

    fn undo_change(&self, change: &TenantSettingsChange<'_>, touched: &dyn Fn(&Tenant, Touched)) {
        let tenant = change.tenant();
        let undone = match change.stored {
            None if self.tree.tenant_node(tenant).is_err() => Ok(()),
            None => self.remove_tenant(tenant.as_str().as_bytes()).map(|()| touched(tenant, Touched::Name)),
            Some(old) => self
                .apply_settings_except_limits(tenant, old, touched)
                .and(self.set_limits(tenant, old.limits)),
        };
        if let Err(e) = undone {
            log::error!("cannot undo the declared settings of tenant {tenant}: {e}");
        }
    }
}
