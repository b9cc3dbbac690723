//! Creates, loads and removes tenants. Each has a directory, whose owner and mode control access and whose
//! attributes hold its settings. The epoch directory inside holds its records.
//!
//! A start compares each tenant's epoch directories with the pending removals and the last applied one. If a removal is
//! pending, the tenant's fence is closed and its older epochs are neither scanned nor counted: the tenant appears empty,
//! and changes to it wait. If none is pending, an epoch directory older than the last applied removal is garbage and goes
//! to the trash. An epoch directory newer than every known removal means that the ledger is older than the data, and the
//! start is refused.
//!
//! The epoch that programs see for a name never decreases, even after rmdir. The number of its epoch directory
//! begins anew once the ledger has dropped the deleted tenant (`ledger/baseline.rs`).

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::TenantEditor;
use super::tenant_limits::TenantLimits;
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::key::{DEFAULT_TENANT, Epoch, RecordKind, Tenant};
use crate::os::{Dir, EntryType, Timespec};
use crate::scope::{Generation, Scope};
use crate::store::Event;
use crate::store::base::epoch::fence::Fence;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::{Directory, NodeId, ROOT};
use crate::store::base::root::store_root::ledger_older_than_data_error;
use crate::store::records::top_mode::{set_root_or_tenant_dir_mode, shown_attr_of_root_or_tenant_dir};

pub use crate::store::base::nodes::unknown_tenant_error;
use crate::store::records::denied_bits;
use crate::store::records::tenant_limits::read_writes;

/// The mode of a tenant for which nobody has chosen one.
pub(crate) const NEW_TENANT_MODE: u32 = 0o700;

/// When a tenant is loaded into the index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LoadedAt {
    StoreStart,
    TenantCreation,
}

impl TenantEditor {
    /// Loads the tenants on the disk into the index, and creates `default` if it is missing. Other entries are left alone.
    pub(in crate::store) fn load_tenants(&self) -> Result<()> {
        for entry in self.base.disk.tenants_dir().entries()? {
            let shown = entry.name.escape_ascii().to_string();
            match Tenant::new(&entry.name) {
                Ok(tenant) if entry.kind == EntryType::Dir => {
                    self.load_tenant_into_index(&tenant, LoadedAt::StoreStart)?;
                }
                _ => log::warn!("data/t/{shown} is not a tenant directory; it is left where it is"),
            }
        }
        let default = Tenant::default_tenant();
        if self.base.index.lock().child(ROOT, DEFAULT_TENANT.as_bytes()).is_none() {
            self.base.disk.tenants_dir().ensure_dir(DEFAULT_TENANT, NEW_TENANT_MODE)?;
            self.load_tenant_into_index(&default, LoadedAt::StoreStart)?;
        }
        Ok(())
    }

    fn load_tenant_into_index(&self, tenant: &Tenant, at: LoadedAt) -> Result<NodeId> {
        let top = self.base.disk.tenants_dir().open_dir(tenant.as_str())?;
        let (epoch, is_pending) = self.latest_removal_epoch(tenant);
        self.check_and_trash_stale_epoch_dirs(tenant, &top, epoch, is_pending)?;
        let make_epoch = || top.ensure_dir(epoch.to_string(), 0o700).map(drop);
        let mut made = make_epoch();
        if is_pending && made.as_ref().is_err_and(Error::is_full_disk) {
            self.delete_older_epochs(&top, tenant, epoch)?;
            made = make_epoch();
        }
        match made {
            // The disk is too full to create the epoch directory, which an interrupted mkdir or rmdir of the tenant
            // left missing. Carry on: the first write creates it.
            Err(e) if e.is_full_disk() && at == LoadedAt::StoreStart => {
                log::info!("tenant {tenant} has no epoch directory yet: {e}");
            }
            made => made.map_err(|e| e.context(format!("data/t/{tenant}")))?,
        }
        if self.base.disk.syncs_every_change() {
            top.sync()?;
            self.base.disk.tenants_dir().sync()?;
        }
        let attr = shown_attr_of_root_or_tenant_dir(&top)?;
        let limits = TenantLimits::read(&top, tenant)?;
        if limits.ttl_seconds.is_some() {
            self.lifetimes.ttl_tracking_state().note_tenant_has_ttl();
        }
        let denied_bits = denied_bits::read(&top)?;
        let writes = read_writes(&top)?;
        let mut index = self.base.index.lock();
        let number = index.next_tenant_number();
        // The fence, which admits changes only in the tenant's current epoch, starts at the epoch of the last removal that
        // was applied. A removal that is still pending does not count.
        let fence = Fence::new(self.base.root.storage.epoch_of(tenant));
        let tenant_epoch = Arc::new(TenantEpoch::new(
            self.base.disk.tenants_dir(),
            tenant.clone(),
            number,
            epoch,
            self.base.root.shards,
            fence,
        ));
        if is_pending {
            tenant_epoch.fence.close(epoch);
        }
        let name = tenant.as_str().as_bytes();
        let node =
            index.add_pending(ROOT, name, number, RecordKind::Directory, Some(Directory::recorded(attr)));
        let pathless_dir = index.add_pathless_dir(number, attr)?;
        index.add_tenant(crate::store::base::index::tenant_entry::TenantEntry {
            tenant_epoch,
            node,
            pathless: pathless_dir,
            usage: Default::default(),
            hidden: Default::default(),
            pinned_bytes: 0,
            quota_bytes: limits.quota_bytes,
            ttl_seconds: limits.ttl_seconds,
            reserve_bytes: limits.reserve_bytes.unwrap_or(0),
            evict: limits.evict,
            reserved_bytes: 0,
            denied_bits,
            writes,
            live: true,
        });
        index.link(node, 0, Timespec::now())?;
        if let Ok(dir) = index.dir_mut(node) {
            dir.attr = attr;
        }
        Ok(node)
    }

    /// The epoch of the latest removal of a tenant that is applied or pending, and whether one is pending.
    fn latest_removal_epoch(&self, tenant: &Tenant) -> (Epoch, bool) {
        let applied = self.base.root.storage.applied().epoch_of(tenant);
        let pending = self.remover.lock_closed_scopes().epoch_after_reopening(tenant);
        (pending.unwrap_or(applied).max(applied), pending.is_some())
    }

    /// Deletes a tenant's older epochs during a start, ahead of its pending removal, because the disk has no
    /// block for the new epoch directory. A full disk must not block the removal that would free it.
    fn delete_older_epochs(&self, top: &Dir, tenant: &Tenant, epoch: Epoch) -> Result<()> {
        log::info!(
            "the disk is full, so the pending removal of tenant {tenant} deletes its data before mounting"
        );
        let older = top.entries()?.into_iter().filter(|e| e.kind == EntryType::Dir);
        let mut older = older.filter_map(|e| layout::parse_epoch(&e.name)).filter(|found| *found < epoch);
        older.try_for_each(|found| {
            self.remover.empty_and_reuse_epoch_dir(top, tenant, found, epoch, &AtomicU64::new(0))
        })?;
        self.remover.reuse_trashed_dir(top, tenant, epoch, &AtomicU64::new(0))
    }

    /// Checks a tenant's epoch directories against the current `epoch`. A newer one fails the start. Older
    /// ones go to the trash, unless a pending removal will take them.
    fn check_and_trash_stale_epoch_dirs(
        &self,
        tenant: &Tenant,
        top: &Dir,
        epoch: Epoch,
        is_pending: bool,
    ) -> Result<()> {
        for entry in top.entries()? {
            let Some(found) = layout::parse_epoch(&entry.name).filter(|_| entry.kind == EntryType::Dir)
            else {
                continue;
            };
            if found > epoch {
                return Err(ledger_older_than_data_error(&format!("data/t/{tenant}/{found}"), epoch));
            }
            if found < epoch && !is_pending {
                log::info!("deleting data/t/{tenant}/{found}: it predates the applied removal {epoch}");
                self.remover.trash_epoch_or_delete_in_place(
                    top,
                    tenant,
                    found,
                    Generation(epoch.0),
                    &AtomicU64::new(0),
                )?;
            }
        }
        Ok(())
    }

    /// Makes a tenant, with its directory's mode and owner. A failure removes the directories again.
    pub(crate) fn make_tenant(&self, name: &[u8], mode: u32, uid: u32, gid: u32) -> Result<NodeId> {
        let tenant = Tenant::new(name)?;
        let _names = self.remover.lock_tenants();
        if self.base.index.lock().child(ROOT, name).is_some() {
            return Err(Error::new(Kind::Exists, format!("tenant {tenant} exists")));
        }
        let epoch = self.latest_removal_epoch(&tenant).0.to_string();
        let made = (|| {
            let top = self.base.disk.retry_after_recreating_directories(|| {
                self.base.disk.tenants_dir().ensure_dir(name, mode | 0o700)
            })?;
            set_root_or_tenant_dir_mode(&top, mode)?;
            self.base.disk.chown_unless_daemon_owned(&top, uid, gid)?;
            top.ensure_dir(&epoch, 0o700)?;
            drop(top);
            self.load_tenant_into_index(&tenant, LoadedAt::TenantCreation)
        })();
        if made.is_err() {
            let tenants = self.base.disk.tenants_dir();
            let undone = tenants.rmdir(format!("{tenant}/{epoch}")).and_then(|_| tenants.rmdir(name));
            if let Err(e) = undone {
                log::warn!("cannot undo the mkdir of tenant {tenant}, which may exist after a restart: {e}");
            }
        }
        made
    }

    /// Removes an empty tenant.
    pub(crate) fn remove_tenant(&self, name: &[u8]) -> Result<()> {
        if name == DEFAULT_TENANT.as_bytes() {
            return Err(Error::new(Kind::NotPermitted, "the tenant `default` always exists"));
        }
        let _names = self.remover.lock_tenants();
        let (node, tenant_epoch) = {
            let index = self.base.index.lock();
            let node = index.child(ROOT, name).ok_or_else(|| Error::new(Kind::NotFound, "no such tenant"))?;
            let tenant_epoch = Arc::clone(&index.tenant_of(node)?.tenant_epoch);
            // Skip this check while a removal has closed the tenant. Its keys are hidden, so "not empty" would
            // mislead; `hold` below fails with `Busy` instead.
            if !index.is_tenant_closed_by_removal(tenant_epoch.number)
                && !index.is_tenant_empty(tenant_epoch.number)
            {
                return Err(Error::new(Kind::NotEmpty, "the tenant holds keys"));
            }
            (node, tenant_epoch)
        };
        tenant_epoch.fence.hold()?;
        let result = self.delete_tenant_if_empty(&tenant_epoch, node);
        match &result {
            Ok(()) => {
                // Admit changes again, but in an epoch that no writer has. Writers that began before the tenant was removed
                // then fail as stale, instead of waiting.
                tenant_epoch.fence.open(Epoch(u64::MAX));
                self.forget_tenant(&tenant_epoch);
                self.base.report_directory_gone(&tenant_epoch.tenant, None);
            }
            Err(_) => tenant_epoch.fence.unhold(),
        }
        // Wake the requests that had to wait while the tenant was closed to changes.
        self.base.events.send(Event::Opened);
        result
    }

    /// Drops a deleted tenant's errors, hit-ratio estimates and eviction state. The index keeps the tenant's entry while
    /// anything refers to it (`Index::forget_tenant`).
    fn forget_tenant(&self, tenant_epoch: &TenantEpoch) {
        let TenantEpoch { tenant, number, .. } = tenant_epoch;
        self.base.errors.clear_errors_of_scope(&Scope::Tenant(tenant.clone()));
        self.base.errors.clear_unapplied_limits_errors(Some(tenant));
        self.base.sizing.forget_tenant(*number);
        self.evictor.forget_tenant(*number);
    }

    /// Deletes an empty tenant from the disk and the index. The caller has blocked changes to it. `node` is its directory.
    fn delete_tenant_if_empty(&self, tenant_epoch: &TenantEpoch, node: NodeId) -> Result<()> {
        if !self.base.index.lock().is_tenant_empty(tenant_epoch.number) {
            return Err(Error::new(Kind::NotEmpty, "the tenant holds keys"));
        }
        let must_sync = self.base.horizon.plan_sync(|| true)?;
        self.records.flush_deletions()?;
        self.remove_empty_tenant_dirs(tenant_epoch)?;
        if must_sync {
            self.base.disk.tenants_dir().sync()?;
        }
        let mut index = self.base.index.lock();
        index.mark_tenant_removed(tenant_epoch.number);
        index.drop_pathless_dir(tenant_epoch.number);
        index.unlink(node, Timespec::now())
    }

    /// Fails if `dir`, which is `depth` levels below a tenant's directory, holds anything but epochs and their empty
    /// shards, since rmdir must not delete foreign files.
    fn require_no_foreign_files(tenant_epoch: &TenantEpoch, dir: &Dir, depth: u32) -> Result<()> {
        for entry in dir.entries()? {
            let is_expected = match depth {
                0 => layout::parse_epoch(&entry.name).is_some(),
                1 | 2 => tenant_epoch.shards.is_level(&entry.name),
                _ => false,
            };
            if entry.kind != EntryType::Dir || !is_expected {
                let name = entry.name.escape_ascii();
                let why = format!("data/t/{} holds {name}, which is not a record", tenant_epoch.tenant);
                return Err(Error::new(Kind::NotEmpty, why));
            }
            Self::require_no_foreign_files(tenant_epoch, &dir.open_dir(&entry.name)?, depth + 1)?;
        }
        Ok(())
    }

    fn remove_empty_tenant_dirs(&self, tenant_epoch: &TenantEpoch) -> Result<()> {
        // Another program has already deleted the directory.
        let Some(top) = self.base.disk.tenants_dir().open_dir_if_any(tenant_epoch.tenant.as_str())? else {
            return Ok(());
        };
        Self::require_no_foreign_files(tenant_epoch, &top, 0)?;
        for epoch in top.entries()?.into_iter().filter(|e| layout::parse_epoch(&e.name).is_some()) {
            let dir = top.open_dir(&epoch.name)?;
            for level in dir.entries()?.into_iter().filter(|e| tenant_epoch.shards.is_level(&e.name)) {
                let upper = dir.open_dir(&level.name)?;
                for lower in upper.entries()?.into_iter().filter(|e| tenant_epoch.shards.is_level(&e.name)) {
                    upper.rmdir(&lower.name)?;
                }
                dir.rmdir(&level.name)?;
            }
            top.rmdir(&epoch.name)?;
        }
        self.base.disk.tenants_dir().rmdir(tenant_epoch.tenant.as_str()).map(drop)
    }
}
