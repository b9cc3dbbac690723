//! Removes a scope's files from the attached legacy directory: exactly those whose embedded key belongs to the scope.
//!
//! Legacy files have no epoch and cannot be moved to the store's trash. So even a logical removal, which otherwise leaves
//! deleting for later, unlinks them before it is recorded as applied. Nothing writes to the attached directory meanwhile.
//! After a crash, the next start repeats the removal.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Remover;
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;
use crate::ledger::Pending;
use crate::scope::{Mode, Scope};
use crate::store::mooncake::entry::{Rejected, TreeEntry};

impl Remover {
    /// Fails if the attached legacy directory has an entry of unknown ownership, which might belong to `tenant`.
    pub(super) fn require_known_legacy_owners(&self, tenant: &Tenant) -> Result<()> {
        let Some(attached) = self.records.attached_legacy_dir() else { return Ok(()) };
        let visit = |entry| match entry {
            entry if !attached.counts_as_rejected_entry(&entry)? => Ok(()),
            TreeEntry::Record(_) => Ok(()),
            TreeEntry::Rejected(Rejected { path, why, .. }) => Err(Error::new(
                Kind::UnprovenOwnership,
                format!(
                    "{} may belong to tenant {tenant} ({why}); nothing was removed. Move it away, or map its \
                     tenant with --map-tenant",
                    attached.tree.display_path(&path)
                ),
            )),
        };
        attached.tree.walk(&self.parallel_walk_settings(), &visit, &mut |_| {})
    }

    /// Fails if the attached directory holds values of a Mooncake backend that fencefs cannot delete. Files next to
    /// Mooncake's data subdirectory (the fsdir) are checked too.
    pub(super) fn refuse_undeletable_legacy_values(&self) -> Result<()> {
        let Some(attached) = self.records.attached_legacy_dir() else { return Ok(()) };
        attached.fail_if_unclearable_values_remain(attached.tree.list_unserved_packs_and_dirs()?)
    }

    /// Deletes the values of a removal's scope from the attached legacy directory. Safe to repeat.
    pub(super) fn delete_legacy_values_of_scope(&self, scope: &Scope, deleted: &AtomicU64) -> Result<()> {
        let Some(attached) = self.records.attached_legacy_dir() else { return Ok(()) };
        for tenant_epoch in self.base.tenant_epochs_in(scope) {
            let _shadows = self.base.index.lock().hide_shadows(tenant_epoch.number);
        }
        let visit = |entry| {
            let found = attached.valid_legacy_file_of(entry)?.filter(|f| scope.includes_tenant(&f.tenant));
            let Some(found) = found else { return Ok(()) };
            if found.layout.place().is_none() {
                step!("removal.legacy");
            }
            // A value in a bucket (a file of many values) is only counted here. `delete_scope_from_buckets` below deletes all
            // such values together.
            if found.layout.place().is_some() || attached.unlink_file_in_walk(&self.base, &found)? {
                deleted.fetch_add(1, Ordering::Relaxed);
                self.base.counters.removed_records.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        };
        attached.tree.walk(&self.parallel_walk_settings(), &visit, &mut |_| {})?;
        attached.delete_scope_from_buckets(scope).map_err(|e| e.context(attached.tree.path().display()))
    }

    /// Walks the attached legacy directory again to check that none of the removed values remain, and recounts the entries
    /// that are not valid records.
    pub(super) fn verify_legacy_values_removed(&self, removal: &Pending) -> Result<()> {
        let Some(attached) = self.records.attached_legacy_dir() else { return Ok(()) };
        if removal.mode == Mode::Physical {
            // Ignore files that lie outside Mooncake's data subdirectory (the fsdir), next to it. Any such file was
            // written by another program after the removal was accepted, so the removal does not cover it.
            let mut unread = attached.tree.list_unserved_packs_and_dirs()?;
            unread.retain(|rejected| !rejected.path.starts_with(b"../"));
            attached.fail_if_unclearable_values_remain(unread)?;
        }
        let rejected = AtomicU64::new(0);
        let visit = |entry| {
            if attached.counts_as_rejected_entry(&entry)? {
                rejected.fetch_add(1, Ordering::Relaxed);
                return Ok(());
            }
            let found =
                attached.valid_legacy_file_of(entry)?.filter(|f| removal.scope.includes_tenant(&f.tenant));
            let Some(found) = found else { return Ok(()) };
            let path = attached.tree.display_path(&attached.tree.path_of(found.layout, &found.storage_key));
            Err(Error::new(Kind::NotEmpty, format!("{path} still exists after the removal")))
        };
        attached.tree.walk(&self.parallel_walk_settings(), &visit, &mut |_| {})?;
        attached.rejected.store(rejected.into_inner(), Ordering::Relaxed);
        Ok(())
    }

    /// Makes the deletions in the attached legacy directory durable.
    pub(super) fn sync_legacy_directory(&self) -> Result<()> {
        let Some(attached) = self.records.attached_legacy_dir() else { return Ok(()) };
        attached.tree.fsdir().sync_filesystem().map_err(|e| e.context(attached.tree.path().display()))
    }
}
