//! The attribute of an epoch directory that records a pending directory rename.

use std::sync::Arc;

use super::Disk;
use crate::error::Result;
use crate::format::renamed_directory::{DirectoryRename, XATTR};
use crate::os::{self, XattrMode};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;

impl Disk {
    /// Stores a pending directory rename in the epoch directory's attribute. Removes the attribute instead if the
    /// rename has no more records to move.
    pub(in crate::store) fn store_pending_rename(
        &self,
        tenant_epoch: &TenantEpoch,
        rename: &DirectoryRename,
    ) -> Result<()> {
        if rename.moves()?.is_empty() {
            return self.remove_pending_rename_xattr(tenant_epoch);
        }
        tenant_epoch.dir.with(|dir| {
            os::xattr_set(dir, XATTR, &rename.encode_with_epoch(tenant_epoch.epoch), XattrMode::Set)
        })
    }

    /// Removes the attribute that records a pending directory rename from each of these epoch directories. Use it when
    /// the attribute is known to be out of date, as when the checkpoint says that no rename was pending.
    pub(in crate::store) fn remove_pending_rename_xattrs(
        &self,
        tenant_epochs: &[Arc<TenantEpoch>],
    ) -> Result<()> {
        tenant_epochs.iter().try_for_each(|tenant_epoch| {
            if has_epoch_dir(tenant_epoch)? { self.remove_pending_rename_xattr(tenant_epoch) } else { Ok(()) }
        })
    }

    fn remove_pending_rename_xattr(&self, tenant_epoch: &TenantEpoch) -> Result<()> {
        self.spare
            .release_and_retry_if_disk_full(|| tenant_epoch.dir.with(|dir| os::xattr_remove(dir, XATTR)))
            .map(drop)
    }
}

/// Returns whether a tenant's epoch directory exists. A start on a full disk may have failed to create it.
pub(in crate::store) fn has_epoch_dir(tenant_epoch: &TenantEpoch) -> Result<bool> {
    Ok(tenant_epoch.top.open_dir_if_any(tenant_epoch.epoch.to_string())?.is_some())
}
