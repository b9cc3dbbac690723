//! Ends values: retires the old value of a key that has got a new record, and deletes a key's value.
//!
//! The rename of a new record replaces an old record, but not an old value that lies elsewhere (`attached.rs`). So that
//! no crash brings such a value back, it is retired after the new record is visible, and before that record is deleted or
//! renamed.

use super::Records;
use super::lookup::LockedKey;
use crate::error::Result;
use crate::key::Key;
use crate::os::Timespec;
use crate::store::base::disk::AppliedDiskChange;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::base::index::check::CheckedIndexLock;
use crate::store::mooncake::attached::{AttachedMooncakeDir, EvictionBatch};

/// A guard that keeps eviction away from a node while its value is being replaced.
pub(in crate::store) struct EvictionExclusionGuard<'a> {
    index: &'a CheckedIndexLock,
    node: Option<NodeId>,
}

impl Drop for EvictionExclusionGuard<'_> {
    fn drop(&mut self) {
        if let Some(node) = self.node {
            self.index.lock().end_replacement(node);
        }
    }
}

impl Records {
    /// Keeps eviction away from a node that is about to be replaced, until the guard is dropped. Only a key with a value
    /// in an attached directory can have two copies, so other stores need no guard.
    pub(in crate::store) fn protect_from_eviction(&self, node: Option<NodeId>) -> EvictionExclusionGuard<'_> {
        let node = node.filter(|_| self.attached_legacy_dir().is_some());
        if let Some(node) = node {
            self.base.index.lock().begin_replacement(node);
        }
        EvictionExclusionGuard { index: &self.base.index, node }
    }

    /// Deletes what is left of a key's old value, before the key's record is deleted or renamed. If this fails, the
    /// record must stay.
    pub(in crate::store) fn retire_old_value(&self, tenant_epoch: &TenantEpoch, key: &Key) -> Result<()> {
        self.delete_shadow(tenant_epoch, key)
    }

    /// Deletes what is left of the old value of a key that has got a new record. A failure does not affect the record:
    /// it is logged, shown in the status and retried later.
    pub(in crate::store) fn retire_old_value_or_retry_later(&self, tenant_epoch: &TenantEpoch, key: &Key) {
        if let Err(e) = self.delete_shadow(tenant_epoch, key) {
            self.report_undeleted_shadow(tenant_epoch, key, &e);
        }
    }

    /// Deletes every copy of a locked key, and its current value last. As with [`Records::delete_record`], the caller
    /// must update the index after `Ok`.
    ///
    /// `outcome` holds the deleted record's modification time, or `None` if the value had no record.
    pub(in crate::store) fn delete_all_copies(
        &self,
        locked: &LockedKey<'_>,
    ) -> Result<AppliedDiskChange<Option<Timespec>>> {
        let &LockedKey { id, ref tenant_epoch, ref place, .. } = locked;
        self.retire_old_value(tenant_epoch, &place.key)?;
        self.delete_rename_leftover_record(tenant_epoch, place)?;
        if self.is_attached(id) {
            return Ok(self.delete_legacy_value(locked)?.map(|()| None));
        }
        self.delete_record_of_locked_key(locked)
    }

    /// Lets this thread's evictions defer their deletions until the result is dropped. Dropping it may write to the disk,
    /// so do not drop it while holding the index lock.
    pub(in crate::store) fn batch_deletions(&self) -> Option<EvictionBatch<'_>> {
        self.attached_legacy_dir()?.begin_eviction_batch(&self.base.errors)
    }

    /// Carries out the deletions that evictions have deferred. Call it before renaming or removing a directory, or a
    /// crash would bring the evicted keys back under the directory's old name.
    pub(in crate::store) fn flush_deletions(&self) -> Result<()> {
        self.attached_legacy_dir().map_or(Ok(()), AttachedMooncakeDir::carry_out_all_deferred_deletions)
    }
}
