//! Finds a tenant's node, and the epoch and the limits that programs see.

use std::collections::BTreeSet;

use super::KeyTree;
use crate::error::{Error, Kind, Result};
use crate::key::{Epoch, Tenant};
use crate::os::access::{Credentials, Guard, SEARCH};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::{DirAttr, Index, NodeId};
use crate::store::records::tenant_limits::TenantLimits;

/// A tenant's directory has no ACL, so its mode decides.
fn may_enter(index: &Index, tenant_dir: NodeId, who: &Credentials) -> bool {
    index.dir(tenant_dir).is_ok_and(|dir| {
        let DirAttr { mode, uid, gid, .. } = dir.attr;
        who.may(SEARCH, Guard { mode: libc::S_IFDIR | mode, uid, gid, acl: None })
    })
}

impl KeyTree {
    /// Whether `who` may enter a tenant's directory.
    pub(crate) fn is_tenant_open_to(&self, dir: NodeId, who: &Credentials) -> bool {
        may_enter(&self.base.index.lock(), dir, who)
    }

    /// The tenants whose directories `who` may enter.
    pub(crate) fn tenants_open_to(&self, who: &Credentials) -> BTreeSet<Tenant> {
        let index = self.base.index.lock();
        index
            .tenants()
            .iter()
            .filter(|t| t.live && may_enter(&index, t.node, who))
            .map(|t| t.tenant_epoch.tenant.clone())
            .collect()
    }

    /// The epoch that programs see for a tenant. Unlike the epoch on the disk, it is never below the minimum that the
    /// ledger keeps for the names of deleted tenants.
    pub(crate) fn epoch_shown_to_programs(&self, tenant_epoch: &TenantEpoch) -> Epoch {
        self.base.root.storage.epoch_shown_to_programs(&tenant_epoch.tenant, tenant_epoch.epoch)
    }

    /// Refuses a conditional write whose value belongs to another epoch than its writer expects.
    pub(crate) fn require_epoch(&self, tenant_epoch: &TenantEpoch, expected: Epoch) -> Result<()> {
        let epoch = self.epoch_shown_to_programs(tenant_epoch);
        if epoch == expected {
            return Ok(());
        }
        let why = format!("the writer expects epoch {expected}, but the value belongs to epoch {epoch}");
        Err(Error::new(Kind::Stale, why))
    }

    /// Returns whether a node's tenant refuses changes for now with `Busy`, as it does during a removal.
    pub(crate) fn does_tenant_refuse_changes(&self, id: NodeId) -> bool {
        self.base.tenant_epoch_of(id).is_ok_and(|tenant_epoch| {
            tenant_epoch.fence.enter(tenant_epoch.epoch).is_err_and(|e| e.kind() == Kind::Busy)
        })
    }

    /// The directory node of a tenant.
    pub(crate) fn tenant_node(&self, tenant: &Tenant) -> Result<NodeId> {
        let tenant_epoch = self.base.tenant_epoch(tenant)?;
        Ok(self.base.index.lock().tenant(tenant_epoch.number).node)
    }

    /// Finds the tenant whose directory node has this slot of the index.
    pub(crate) fn tenant_of_directory_slot(&self, slot: u32) -> Result<Tenant> {
        let index = self.base.index.lock();
        index
            .tenant_with_directory_at(slot)
            .map(|t| t.tenant_epoch.tenant.clone())
            .ok_or_else(|| Error::new(Kind::NotFound, "no such tenant any more"))
    }

    /// Finds the directory node of a tenant by its slot in the index.
    pub(crate) fn tenant_node_in_slot(&self, slot: u32) -> Result<NodeId> {
        self.tenant_of_directory_slot(slot).and_then(|t| self.tenant_node(&t))
    }

    /// A tenant's own limits.
    pub(crate) fn tenant_limits(&self, tenant: &Tenant) -> Result<TenantLimits> {
        let tenant_epoch = self.base.tenant_epoch(tenant)?;
        Ok(TenantLimits::of(self.base.index.lock().tenant(tenant_epoch.number)))
    }
}
