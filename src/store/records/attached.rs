//! The part of `Records` that serves and deletes values in the attached legacy directory. `open.rs` and `retire.rs` call
//! it, and a put, a get or an eviction calls the same functions for both kinds of value.
//!
//! A *shadow* is a legacy file that is hidden by a record of the same key. A shadow that cannot be unlinked still counts
//! as usage; a rewrite, an eviction, a removal or the next start tries to delete it again.

use std::sync::atomic::Ordering;

use super::Records;
use super::lookup::LockedKey;
use super::open::OpenValue;
use crate::error::{Error, Result};
use crate::key::Key;
use crate::os::Attr;
use crate::store::base::disk::AppliedDiskChange;
use crate::store::base::disk::ended::ATTACHED_INODE;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::mooncake::attached::AttachedMooncakeDir;

impl Records {
    /// The legacy directory that is served in place, if there is one.
    pub(in crate::store) fn attached_legacy_dir(&self) -> Option<&AttachedMooncakeDir> {
        self.attached.as_ref()
    }

    /// Returns whether a linked value is served from the attached legacy directory, and not from a record of the store.
    pub(in crate::store) fn is_attached(&self, id: NodeId) -> bool {
        self.attached_legacy_dir().is_some() && self.base.index.lock().is_attached(id)
    }

    /// Returns whether there is a node, and its value is a record of the store rather than in the attached directory.
    pub(in crate::store) fn has_record_in_store(&self, node: Option<NodeId>) -> bool {
        node.is_some_and(|id| !self.is_attached(id))
    }

    /// Opens the value of a locked key in the attached legacy directory. If the file is gone or
    /// invalid, removes the key from the index and returns `None`.
    pub(super) fn open_legacy_value(&self, locked: &LockedKey<'_>) -> Result<Option<OpenValue>> {
        let &LockedKey { id, ref tenant_epoch, ref place, .. } = locked;
        let Some(attached) = self.attached_legacy_dir() else { return Ok(None) };
        if let Some((file, found)) = attached.open_value(&tenant_epoch.tenant, &place.key)? {
            let attr = Attr { size_bytes: found.value.bytes, ..found.attr };
            return Ok(Some(OpenValue { file, attr, span: Some(found.value) }));
        }
        log::warn!(
            "the legacy record of {} of tenant {} vanished; it is a miss now",
            place.key,
            tenant_epoch.tenant
        );
        self.unlink_node_of_missing_record(id);
        Ok(None)
    }

    /// Deletes the value of a locked key that is served from the attached directory. A batch of evictions may defer that.
    pub(super) fn delete_legacy_value(&self, locked: &LockedKey<'_>) -> Result<AppliedDiskChange> {
        let LockedKey { tenant_epoch, place, .. } = locked;
        let Some(attached) = self.attached_legacy_dir() else { return Ok(AppliedDiskChange::DONE) };
        if attached.defer_deletion_of_evicted(&tenant_epoch.tenant, &place.key)? {
            self.base.horizon.note_ended_record(place.digest, ATTACHED_INODE);
            return Ok(AppliedDiskChange::DONE);
        }
        attached.unlink_files_of_key(&self.base, &tenant_epoch.tenant, &place.key)
    }

    /// Deletes a key's shadow, and an evicted value of the key whose deletion was deferred.
    pub(super) fn delete_shadow(&self, tenant_epoch: &TenantEpoch, key: &Key) -> Result<()> {
        let Some(attached) = self.attached_legacy_dir() else { return Ok(()) };
        attached.carry_out_deferred_deletion(&tenant_epoch.tenant, key)?;
        if !self.base.index.lock().has_shadow(tenant_epoch.number, key) {
            return Ok(());
        }
        step!("retire.begin");
        attached.unlink_files_of_key(&self.base, &tenant_epoch.tenant, key)?.outcome?;
        self.base.index.lock().forget_shadow(tenant_epoch.number, key);
        Ok(())
    }

    /// Counts and logs a failure to delete a key's shadow, and shows it in the status.
    pub(super) fn report_undeleted_shadow(&self, tenant_epoch: &TenantEpoch, key: &Key, e: &Error) {
        if let Some(attached) = self.attached_legacy_dir() {
            attached.failed_retirements.fetch_add(1, Ordering::Relaxed);
        }
        log::warn!("cannot yet delete the older legacy copy of {key} of tenant {}: {e}", tenant_epoch.tenant);
        self.base.errors.note_private_error(format!("cannot yet delete an older legacy copy: {e}"));
    }
}
