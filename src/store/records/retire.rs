//! Deletes ("retires") a key's files in the attached legacy directory, once the key has a newer record or is removed. Each
//! file is validated just before it is unlinked.
//!
//! A *shadow* is a legacy file that is hidden by a record of the same key. So that no crash brings an older value
//! back, a new record is made visible before its shadow is deleted, and deleting a key deletes the shadow before
//! the record. A shadow that cannot be unlinked still counts as usage; a rewrite, an eviction, a removal or the
//! next start tries to delete it again.

use std::sync::atomic::Ordering;

use super::Records;
use super::lookup::LockedKey;
use crate::error::{Error, Result};
use crate::key::{Digest, Key, RecordKind, Tenant};
use crate::os::Timespec;
use crate::store::base::disk::AppliedDiskChange;
use crate::store::base::disk::ended::ATTACHED_INODE;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::base::index::check::CheckedIndexLock;
use crate::store::base::report::errors::BackgroundErrorLog;
use crate::store::mooncake::attached::AttachedMooncakeDir;
use crate::store::mooncake::entry::{Layout, LegacyFile};

/// A guard that keeps eviction away from a node while its record or legacy copy is being replaced.
pub(in crate::store) struct EvictionExclusionGuard<'a> {
    index: &'a CheckedIndexLock,
    node: Option<NodeId>,
}

impl Drop for EvictionExclusionGuard<'_> {
    fn drop(&mut self) {
        if let Some(node) = self.node {
            self.index.lock().end_legacy_replacement(node);
        }
    }
}

impl Records {
    /// Keeps eviction away from a node that is about to be replaced, until the guard is dropped. Does nothing
    /// without an attached legacy directory, since a key can have two copies only if there is one.
    pub(in crate::store) fn protect_from_eviction(&self, node: Option<NodeId>) -> EvictionExclusionGuard<'_> {
        let node = node.filter(|_| self.attached_legacy_dir().is_some());
        if let Some(node) = node {
            self.base.index.lock().begin_legacy_replacement(node);
        }
        EvictionExclusionGuard { index: &self.base.index, node }
    }

    /// Deletes a legacy file, unless another file has replaced it since it was found. In the result, `outcome` is `Ok`
    /// with whether the file was deleted, or an error if the file is gone but a later step failed. Errors include the
    /// file's path.
    pub(in crate::store) fn unlink_legacy_file_unless_replaced(
        &self,
        attached: &AttachedMooncakeDir,
        found: &LegacyFile,
    ) -> Result<AppliedDiskChange<bool>> {
        let path = || attached.tree.display_path(&attached.tree.path_of(found.layout, &found.storage_key));
        let named = |e: Error| e.context(path());
        self.delete_legacy_value_from_disk(attached, found)
            .map(|applied| AppliedDiskChange { outcome: applied.outcome.map_err(named) })
            .map_err(named)
    }

    /// Deletes a legacy file that a directory walk has found, and returns whether it was deleted. Errors lack the
    /// file's path, because the walk adds it.
    pub(in crate::store) fn unlink_legacy_file_in_walk(
        &self,
        attached: &AttachedMooncakeDir,
        found: &LegacyFile,
    ) -> Result<bool> {
        self.delete_legacy_value_from_disk(attached, found).and_then(|applied| applied.outcome)
    }

    fn delete_legacy_value_from_disk(
        &self,
        attached: &AttachedMooncakeDir,
        found: &LegacyFile,
    ) -> Result<AppliedDiskChange<bool>> {
        if let Layout::Packed(pack, place) = found.layout {
            step!("retire.unlink");
            let taken = attached
                .tree
                .packs()
                .delete_values_with_partial_outcome(pack, false, &|value| value.place == place)?;
            step!("retire.unlinked");
            return Ok(AppliedDiskChange { outcome: taken.outcome.map(|taken| taken.values > 0) });
        }
        let left_alone = AppliedDiskChange { outcome: Ok(false) };
        let Some(path) = found.layout.path(&found.storage_key) else { return Ok(left_alone) };
        let at = path.iter().rposition(|b| *b == b'/').unwrap_or(0);
        step!("retire.unlink");
        let Some(dir) = attached.tree.fsdir().open_dir_if_any(&path[..at])? else { return Ok(left_alone) };
        let name = &path[at + 1..];
        // The file is gone or was replaced since it was found. Leave a replacement alone: it is validated when its
        // key is next used.
        if dir.stat(name)?.is_none_or(|a| (a.dev, a.ino) != (found.attr.dev, found.attr.ino)) {
            return Ok(left_alone);
        }
        let gone = dir.unlink(name)?;
        step!("retire.unlinked");
        Ok(AppliedDiskChange {
            outcome: if self.base.disk.syncs_every_change() { dir.sync().map(|()| gone) } else { Ok(gone) },
        })
    }

    /// Unlinks every file of a key in the attached legacy directory, under both directory layouts and under every
    /// name that the key can have there.
    pub(in crate::store) fn unlink_legacy_files_of_key(&self, tenant: &Tenant, key: &Key) -> Result<()> {
        self.delete_legacy_files_with_outcome(tenant, key).and_then(|applied| applied.outcome)
    }

    /// Unlinks every file of a key in the attached legacy directory. An error in [`AppliedDiskChange::outcome`] means that
    /// the files are gone but a later step, such as the sync, failed.
    fn delete_legacy_files_with_outcome(&self, tenant: &Tenant, key: &Key) -> Result<AppliedDiskChange> {
        let Some(attached) = self.attached_legacy_dir() else { return Ok(AppliedDiskChange::DONE) };
        let mut files = Vec::new();
        // A key can have several legacy files. Delete them in reverse order of a lookup's preference, so that an
        // interruption never uncovers an older value.
        for storage_key in attached.tree.tenants().spellings(tenant, key).iter().rev() {
            for layout in attached.tree.layouts_by_precedence(storage_key).rev() {
                files.extend(attached.tree.open_record(layout, storage_key)?.map(|(_, found)| found));
            }
        }
        self.base
            .horizon
            .note_ended_record(Digest::of(tenant, key.as_bytes(), RecordKind::File), ATTACHED_INODE);
        let mut finished = Ok(());
        for found in &files {
            finished?;
            finished = self.unlink_legacy_file_unless_replaced(attached, found)?.outcome.map(drop);
        }
        Ok(AppliedDiskChange { outcome: finished })
    }

    /// Deletes the older legacy copy of a key that has a record, if there is one. A failure does not affect
    /// the record: it is logged, shown in the status and retried later.
    pub(in crate::store) fn delete_shadow_or_retry_later(&self, tenant_epoch: &TenantEpoch, key: &Key) {
        if let Err(e) = self.delete_shadow(tenant_epoch, key) {
            if let Some(attached) = self.attached_legacy_dir() {
                attached.failed_retirements.fetch_add(1, Ordering::Relaxed);
            }
            log::warn!(
                "cannot yet delete the older legacy copy of {key} of tenant {}: {e}",
                tenant_epoch.tenant
            );
            self.base.errors.note_private_error(format!("cannot yet delete an older legacy copy: {e}"));
        }
    }

    /// Deletes the older legacy copy of a key before its record is deleted or renamed. If this fails, the
    /// record must stay.
    pub(in crate::store) fn delete_shadow(&self, tenant_epoch: &TenantEpoch, key: &Key) -> Result<()> {
        let Some(attached) = self.attached_legacy_dir() else { return Ok(()) };
        attached.carry_out_deferred_deletion(&tenant_epoch.tenant, key)?;
        if !self.base.index.lock().has_shadow(tenant_epoch.number, key) {
            return Ok(());
        }
        step!("retire.begin");
        self.unlink_legacy_files_of_key(&tenant_epoch.tenant, key)?;
        self.base.index.lock().forget_shadow(tenant_epoch.number, key);
        Ok(())
    }

    /// Deletes every copy of a locked key: its older legacy copy first, then its record. As with
    /// [`Records::delete_record`], the caller must update the index after `Ok`.
    ///
    /// `outcome` holds the deleted record's modification time, or `None` if the value was served from the attached
    /// directory.
    pub(in crate::store) fn delete_all_copies(
        &self,
        locked: &LockedKey<'_>,
    ) -> Result<AppliedDiskChange<Option<Timespec>>> {
        let &LockedKey { id, ref tenant_epoch, ref place, .. } = locked;
        self.delete_shadow(tenant_epoch, &place.key)?;
        self.delete_rename_leftover_record(tenant_epoch, place)?;
        match self.attached_legacy_dir().filter(|_| self.is_attached(id)) {
            Some(attached) if attached.defer_deletion_of_evicted(&tenant_epoch.tenant, &place.key)? => {
                self.base.horizon.note_ended_record(place.digest, ATTACHED_INODE);
                Ok(AppliedDiskChange { outcome: Ok(None) })
            }
            Some(_) => {
                Ok(self.delete_legacy_files_with_outcome(&tenant_epoch.tenant, &place.key)?.map(|()| None))
            }
            None => self.delete_record_of_locked_key(locked),
        }
    }

    /// Begins to batch this thread's deletions of evicted values from legacy buckets (files of many values).
    pub(in crate::store) fn batch_deletions(&self) -> LegacyBucketEvictionBatch<'_> {
        let attached = self.attached_legacy_dir().filter(|attached| attached.deferred.begin_eviction_batch());
        LegacyBucketEvictionBatch(attached.map(|attached| (&*self.base.errors, attached)))
    }

    /// Carries out the deferred deletions of evicted values from legacy buckets (files of many values). Call it
    /// before renaming or removing a directory, or a crash would bring the evicted keys back under the directory's
    /// old name.
    pub(in crate::store) fn flush_deletions(&self) -> Result<()> {
        let attached = self.attached_legacy_dir().filter(|attached| !attached.deferred.is_empty());
        attached.map_or(Ok(()), |attached| attached.deferred.delete_all_now(attached.tree.packs()))
    }
}

/// While this guard lives, values that this thread evicts are not yet deleted from their legacy buckets (files of
/// many values). Dropping the guard deletes them on the disk, so do not drop it while holding the index lock.
pub(in crate::store) struct LegacyBucketEvictionBatch<'a>(
    Option<(&'a BackgroundErrorLog, &'a AttachedMooncakeDir)>,
);

impl Drop for LegacyBucketEvictionBatch<'_> {
    fn drop(&mut self) {
        if let Some((errors, attached)) = self.0
            && let Err(e) = attached.deferred.end_batch_and_delete(attached.tree.packs())
        {
            let sentence = format!("cannot yet delete evicted values from their legacy buckets: {e}");
            log::warn!("{sentence}");
            errors.note_private_error(sentence);
        }
    }
}
