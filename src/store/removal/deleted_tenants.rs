//! Takes the tenants that the store no longer has out of its ledger. `ledger/baseline.rs` has the rules.
//!
//! A start refuses an epoch directory, live or in the trash, that is newer than the last removal that the ledger records as
//! applied to its tenant. So a tenant's row is dropped only once its directories are durably gone.

use std::collections::BTreeSet;

use super::Remover;
use crate::config::limits;
use crate::error::Result;
use crate::format::layout;
use crate::key::Tenant;
use crate::os::Dir;
use crate::store::StoreRoot;

/// Who raises a store's minimum tenant epoch, which takes the place of deleted tenants' rows in the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MinimumEpochAuthority {
    ThisStore,
    /// The store's fleet or, if this is a stand-in store, the real store.
    Another,
}

impl Remover {
    /// Drops deleted tenants from the ledger, except the newest ones or those that the minimum epoch does not cover yet.
    pub(crate) fn drop_ledger_rows_of_deleted_tenants(&self, owner: MinimumEpochAuthority) -> Result<()> {
        let storage = &self.base.root.storage;
        let mut deleted = storage.deleted_tenants(&self.tenants_in_use()?)?;
        let trash: BTreeSet<Tenant> = self.list_trash()?.into_iter().map(|trashed| trashed.tenant).collect();
        deleted.retain(|(tenant, _)| !trash.contains(tenant));
        let baseline = storage.epoch_baseline();
        match owner {
            MinimumEpochAuthority::ThisStore => {
                deleted.truncate(deleted.len().saturating_sub(limits::KEPT_DELETED_TENANTS))
            }
            MinimumEpochAuthority::Another => {
                deleted.retain(|(tenant, latest)| *latest <= baseline.lowest_epoch_of(tenant))
            }
        }
        if deleted.is_empty() {
            return Ok(());
        }
        self.base.disk.data_dir().sync_filesystem()?;
        if owner == MinimumEpochAuthority::ThisStore {
            let _names = self.lock_tenants();
            storage.raise_epoch_baseline_for_dropped(&deleted, &self.tenants_in_use()?)?;
        }
        for part in deleted
            .chunks(limits::TENANTS_DROPPED_AT_ONCE)
            .take_while(|_| !self.are_long_walks_told_to_stop())
        {
            let _names = self.lock_tenants();
            let in_use = self.tenants_in_use()?;
            // A tenant may have been created and deleted again since the sync above.
            self.base.disk.tenants_dir().sync()?;
            let gone = part.iter().map(|(tenant, _)| tenant).filter(|tenant| !in_use.contains(tenant));
            storage.drop_rows_of_deleted_tenants(&Vec::from_iter(gone))?;
        }
        Ok(())
    }

    /// The tenants that are in the index or on the disk, or that a removal has closed.
    fn tenants_in_use(&self) -> Result<BTreeSet<Tenant>> {
        let mut tenants = tenants_in(self.base.disk.tenants_dir())?;
        tenants.extend(self.base.tenant_names());
        tenants.extend(self.closed_scopes().iter().filter_map(|(scope, _)| scope.tenant().cloned()));
        Ok(tenants)
    }
}

impl StoreRoot {
    /// The tenants that have a directory in the store.
    pub(crate) fn tenants_on_disk(&self) -> Result<BTreeSet<Tenant>> {
        self.open_or_create_data_dir()?
            .open_dir_if_any(layout::TENANTS)?
            .map_or(Ok(BTreeSet::new()), |dir| tenants_in(&dir))
    }
}

fn tenants_in(dir: &Dir) -> Result<BTreeSet<Tenant>> {
    Ok(dir.entries()?.iter().filter_map(|entry| Tenant::new(&entry.name).ok()).collect())
}
