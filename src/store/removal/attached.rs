//! A removal's part of the attached directory: exactly the files whose embedded key is of the scope.
//!
//! The files carry no epoch and cannot be renamed into the store's trash, so a removal of either mode unlinks them
//! before its marker. Nothing writes there meanwhile, and what a crash leaves, the same removal finds at the next start.

use std::sync::atomic::{AtomicU64, Ordering};

use super::Removing;
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;
use crate::ledger::Pending;
use crate::scope::{Mode, Scope};
use crate::store::legacy::entry::{Rejected, TreeEntry};

impl Removing<'_> {
    /// Proves of every entry whose it is: nothing of a tenant is removed while something may be its own unseen.
    pub(super) fn prove_attached(&self, tenant: &Tenant) -> Result<()> {
        let Some(attached) = self.records.attached() else { return Ok(()) };
        let visit = |entry| match entry {
            entry if !attached.leaves_alone(&entry)? => Ok(()),
            TreeEntry::Record(_) => Ok(()),
            TreeEntry::Rejected(Rejected { path, why, .. }) => Err(Error::new(
                Kind::UnprovenOwnership,
                format!(
                    "{} may belong to tenant {tenant} ({why}); nothing was removed. Move it away, map its \
                     tenant with --map-tenant, or only hide the tenant's keys with --logical (mode=logical \
                     in the control file)",
                    attached.tree.display_path(&path)
                ),
            )),
        };
        attached.tree.walk(&self.walkers(), &visit, &mut |_| {})
    }

    /// Refuses to clear values that nobody here reads: a removal that left them would not be complete. The directory that was
    /// given counts whole, with what stands beside the fsdir.
    pub(super) fn refuse_other_backends(&self) -> Result<()> {
        let Some(attached) = self.records.attached() else { return Ok(()) };
        attached.refuse_those_with_values(attached.tree.unread()?)
    }

    /// Unlinks what the scope has in the attached directory. May be repeated.
    pub(super) fn clear_attached(&self, scope: &Scope, deleted: &AtomicU64) -> Result<()> {
        let Some(attached) = self.records.attached() else { return Ok(()) };
        for tenant_epoch in self.records.tenant_epochs_in(scope) {
            self.index.lock().hide_shadows(tenant_epoch.number);
        }
        let visit = |entry| {
            let found = attached.record_of(entry)?.filter(|f| scope.includes_tenant(&f.tenant));
            let Some(found) = found else { return Ok(()) };
            if found.layout.place().is_none() {
                step!("removal.legacy");
            }
            // Those of a bucket go together.
            if found.layout.place().is_some() || self.records.unlink_walked(attached, &found)? {
                deleted.fetch_add(1, Ordering::Relaxed);
                self.counters.removed_records.fetch_add(1, Ordering::Relaxed);
            }
            Ok(())
        };
        attached.tree.walk(&self.walkers(), &visit, &mut |_| {})?;
        attached.clear_packs(scope).map_err(|e| e.context(attached.tree.path().display()))
    }

    /// Looks again, at every file. What is left alone is counted anew.
    pub(super) fn verify_attached(&self, removal: &Pending) -> Result<()> {
        let Some(attached) = self.records.attached() else { return Ok(()) };
        if removal.mode == Mode::Physical {
            // What came beside the fsdir since the removal was accepted is another program's, and later than it.
            let mut unread = attached.tree.unread()?;
            unread.retain(|rejected| !rejected.path.starts_with(b"../"));
            attached.refuse_those_with_values(unread)?;
        }
        let rejected = AtomicU64::new(0);
        let visit = |entry| {
            if attached.leaves_alone(&entry)? {
                rejected.fetch_add(1, Ordering::Relaxed);
                return Ok(());
            }
            let found = attached.record_of(entry)?.filter(|f| removal.scope.includes_tenant(&f.tenant));
            let Some(found) = found else { return Ok(()) };
            let path = attached.tree.display_path(&attached.tree.path_of(found.layout, &found.storage_key));
            Err(Error::new(Kind::NotEmpty, format!("{path} still exists after the removal")))
        };
        attached.tree.walk(&self.walkers(), &visit, &mut |_| {})?;
        attached.rejected.store(rejected.into_inner(), Ordering::Relaxed);
        Ok(())
    }

    /// Entries of the attached directory that no removal takes, when one last looked, or the start did; `None` without such a
    /// directory.
    pub(in crate::store) fn left_alone(&self) -> Option<u64> {
        self.records.attached().map(|attached| attached.rejected.load(Ordering::Relaxed))
    }

    /// Makes what was unlinked in the attached directory stay so when power is lost.
    pub(super) fn sync_attached(&self) -> Result<()> {
        let Some(attached) = self.records.attached() else { return Ok(()) };
        attached.tree.fsdir().sync_filesystem().map_err(|e| e.context(attached.tree.path().display()))
    }
}
