//! Moves the records of a renamed directory to their new keys, one record at a time.

use super::Records;
use super::lookup::LockedKey;
use super::moves::{KeyChange, MoveCause, RecordMoveOutcome};
use crate::error::Result;
use crate::key::{Key, RecordKind};
use crate::os::OpenFor;
use crate::store::base::disk::record_file::{RecordLookup, RecordPath};
use crate::store::base::epoch::relocation::{ObsoleteRecordAtRenameTarget, UnmovedRecordLocation};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;

impl Records {
    /// Moves one record of a renamed directory to its next path. The caller holds the key's lock. A directory rename
    /// runs in one or more steps, called moves. After this call the record is at the path of its new key, unless a
    /// later step has yet to move it.
    pub(in crate::store) fn move_record_of_renamed_directory(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<()> {
        let route = tenant_epoch.relocation.unmoved_record_location(place.digest, &place.key, place.kind);
        let Some(UnmovedRecordLocation { now, next: Some(next), kind }) = route else { return Ok(()) };
        let old = place.under_stored_key(tenant_epoch, now, kind);
        let new = place.under_stored_key(tenant_epoch, next, kind);
        step!("rename.follow");
        if !matches!(self.open_record_at(tenant_epoch, &old, OpenFor::Read)?, RecordLookup::Record(..)) {
            // No valid record is at the old path, so there is nothing to move. If an invalid file is there, the next
            // start will quarantine it.
            tenant_epoch.relocation.mark_record_moved(place.digest);
            return Ok(());
        }
        let id = self.node_at(tenant_epoch, &RecordPath { kind, ..place.clone() });
        let change = KeyChange { id, old: &old, new: &new, target: None };
        let RecordMoveOutcome { blocks, delete_error, .. } =
            self.move_record(tenant_epoch, change, MoveCause::DirectoryRename)?;
        if let Some(e) = delete_error {
            // The record was copied but the original cannot be deleted, so delete the copy instead. The copy counts
            // as usage until it is deleted.
            let is_linked = self.base.index.lock().charge_for_obsolete_record(
                id,
                place,
                &new.key,
                blocks.unwrap_or(0),
            )?;
            let deleted = match is_linked {
                true => self.delete_rename_leftover_record(tenant_epoch, place),
                false => self.delete_record(tenant_epoch, &new).and_then(|applied| applied.outcome),
            };
            return deleted.and(Err(e));
        }
        let mut index = self.base.index.lock();
        tenant_epoch.relocation.mark_record_moved(place.digest);
        match blocks.filter(|_| index.linked(id).is_ok()) {
            Some(blocks) => index.set_record_blocks(id, blocks),
            None => Ok(()),
        }
    }

    /// Deletes the surplus record that a directory rename has left for a locked key, if there is one. Call it
    /// before changing or deleting the key, or the next start would serve the outdated surplus record.
    pub(in crate::store) fn delete_rename_leftover_record(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<()> {
        let Some(ObsoleteRecordAtRenameTarget { key, .. }) =
            tenant_epoch.relocation.obsolete_record_at_target(place.digest)
        else {
            return Ok(());
        };
        let deleted =
            self.delete_record(tenant_epoch, &place.under_stored_key(tenant_epoch, key, place.kind))?;
        let id = self.node_at(tenant_epoch, place);
        let mut index = self.base.index.lock();
        let uncharged = index.replace_obsolete_record(id, place, None);
        // The copy is gone even if its key has no node any more.
        tenant_epoch.relocation.set_obsolete_record_at_target(place.digest, None);
        uncharged.and(deleted.outcome)
    }

    /// Locks a key whose record's attributes are about to change, and deletes any outdated copy left by a directory rename.
    pub(in crate::store) fn lock_key_to_change(&self, id: NodeId) -> Result<Option<LockedKey<'_>>> {
        let Some(locked) = self.lock_key(id)? else { return Ok(None) };
        self.delete_rename_leftover_record(&locked.tenant_epoch, &locked.place)?;
        Ok(Some(locked))
    }

    /// Ends the current step (move) of a pending directory rename, if all records of that step have moved. Returns
    /// whether they have.
    pub(in crate::store) fn end_rename_step_if_complete(&self, tenant_epoch: &TenantEpoch) -> Result<bool> {
        let Some(rename) = tenant_epoch.relocation.rename_with_current_step_done() else { return Ok(false) };
        // Enter the tenant's fence, so that the rename attribute cannot be written after a removal has cleared the epoch
        // directory.
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        if self.base.disk.syncs_every_change() {
            self.base.disk.data_dir().sync_filesystem()?;
        }
        let _key = self.keys.exclude_directory_renames(tenant_epoch);
        if tenant_epoch.relocation.rename_with_current_step_done().as_ref() == Some(&rename) {
            step!("rename.followed");
            self.base.disk.store_pending_rename(tenant_epoch, &rename)?;
            if self.base.disk.syncs_every_change() {
                // The rename's saved progress must be durable before other records take the keys that this step freed.
                tenant_epoch.dir.sync()?;
            }
            tenant_epoch.relocation.advance_to_next_rename_step();
        }
        Ok(true)
    }

    /// Returns the key that clients see for a record that the start's scan found under `key`, taking a pending
    /// directory rename into account. `None` if a copy of the record is already at its new path.
    pub(in crate::store) fn key_after_pending_rename(
        &self,
        tenant_epoch: &TenantEpoch,
        key: Key,
        kind: RecordKind,
    ) -> Result<Option<Key>> {
        if let Some(next) =
            tenant_epoch.relocation.current_rename_step().and_then(|current| current.apply(&key, kind))
            && let RecordLookup::Record(..) =
                self.open_record_at(tenant_epoch, &RecordPath::new(tenant_epoch, next, kind), OpenFor::Read)?
        {
            return Ok(None);
        }
        Ok(Some(tenant_epoch.relocation.add_scanned_record(&tenant_epoch.tenant, key, kind)))
    }
}
