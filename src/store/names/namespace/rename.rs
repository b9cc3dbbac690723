//! Renames and exchanges keys. `directories.rs` and `mover/relocation.rs` have the further steps for a directory.
//!
//! `NamespaceEditor::rename` lists the steps. A rename holds removals off, and takes one lock for both keys. It
//! writes both keys into the record's metadata (the old one as `origin`), then renames the file and relinks the node. So
//! after a crash at any point the record is valid under whichever file name it has. If storing the old key takes an extra
//! block, the old key is dropped after the move. The values that are being written for a key follow it.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::NamespaceEditor;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::key::RecordKind;
use crate::os::OpenFor;
use crate::os::{self, RenameHow, Timespec};
use crate::store::base::disk::AppliedDiskChange;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::{Index, NodeId, ROOT};
use crate::store::base::policy::Opener;
use crate::store::base::threads::turn::Turn;
use crate::store::record_file::{RecordLookup, RecordPath, key_not_found_error};
use crate::store::records::moves::{KeyChange, MoveCause, RecordMoveOutcome};
use crate::store::values::tree::entry_name::EntryName;

/// One attempt at a rename, with the nodes and record paths that its two names had when they were looked up.
pub(in crate::store) struct ResolvedRename<'a> {
    from: EntryName<'a>,
    pub(super) to: EntryName<'a>,
    how: RenameHow,
    pub(super) tenant_epoch: Arc<TenantEpoch>,
    /// The node at `from`.
    pub(super) id: NodeId,
    /// The node at `to`, if any.
    pub(super) target: Option<NodeId>,
    pub(super) old: RecordPath,
    pub(super) new: RecordPath,
}

impl ResolvedRename<'_> {
    fn is_directory(&self) -> bool {
        self.old.kind == RecordKind::Directory
    }

    /// The other node, if this is an exchange.
    fn exchange_partner(&self) -> Option<NodeId> {
        self.target.filter(|_| self.how == RenameHow::Exchange)
    }

    fn key_change(&self) -> KeyChange<'_> {
        KeyChange { id: self.id, old: &self.old, new: &self.new, target: self.target }
    }

    /// Returns whether a pending directory rename must finish before this rename. A tenant can have only one
    /// directory rename at a time, and no record may move to a path that another record has yet to leave.
    fn is_blocked_by_directory_rename(&self) -> bool {
        let relocation = &self.tenant_epoch.relocation;
        match self.is_directory() {
            true => relocation.has_unfinished_directory_rename(),
            false => [&self.old, &self.new]
                .iter()
                .any(|place| relocation.blocks_publication_of(&place.key, place.kind)),
        }
    }
}

/// The files of two records that were exchanged on the disk.
struct ExchangedRecordFiles {
    a_file: File,
    b_file: File,
    applied: AppliedDiskChange,
}

impl NamespaceEditor {
    /// [`NamespaceEditor::rename`] for a client. The eviction order treats the rename as that client's publication of
    /// the new key.
    pub(crate) fn rename(
        &self,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        how: RenameHow,
        opener: Option<Opener>,
    ) -> Result<Option<NodeId>> {
        let mut from = EntryName::from(from);
        let mut to = EntryName::from(to);
        loop {
            let rename = self.resolve_rename(from, to, how)?;
            if !rename.is_directory()
                && rename.exchange_partner().is_some_and(|other| self.base.node(other).is_directory)
            {
                // An exchange is symmetric, so swap the names: the code below expects the directory to be `from`.
                (from, to) = (to, from);
                continue;
            }
            let ResolvedRename { tenant_epoch, old, new, .. } = &rename;
            for moved in rename.exchange_partner().into_iter().chain([rename.id]) {
                self.mover.ensure_records_in_subtree(moved)?;
            }
            let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
            self.prepare_rename(&rename)?;

            let keys = self.records.key_locks().lock_keys_for_rename(tenant_epoch, old, new);
            if !self.are_resolved_names_unchanged(&rename)? || rename.is_blocked_by_directory_rename() {
                continue;
            }
            let must_sync = self.base.horizon.plan_sync(|| self.must_rename_last(&rename))?;
            for place in [old, new] {
                self.base.disk.health().list_key_as_superseded(&tenant_epoch.tenant, &place.key)?;
            }
            let renamed = self.rename_under_key_locks(&rename, opener);
            if renamed.is_ok() {
                self.retarget_staged_values(tenant_epoch, from, to, how);
                if rename.is_directory() && rename.exchange_partner().is_none() {
                    self.base.report_directory_gone(&tenant_epoch.tenant, Some(&old.key));
                }
            }
            drop(keys);
            self.start_moving_renamed_records(&rename);
            if must_sync && renamed.is_ok() {
                match rename.is_directory() {
                    true => tenant_epoch.dir.sync()?,
                    false => self.records.sync_shard_of(tenant_epoch, new)?,
                }
            }
            return renamed;
        }
    }

    /// Whether a drive that forgets this rename would bring back what it must keep, or evict what is retained.
    fn must_rename_last(&self, rename: &ResolvedRename<'_>) -> bool {
        let is_unevictable = |id| self.records.is_unevictable(id);
        rename.is_directory() || is_unevictable(rename.id) || rename.target.is_some_and(is_unevictable)
    }

    /// The error for a refused rename. On EXDEV, mv(1) deletes the target, copies, and deletes the source. That would end a
    /// pin or a tenant's settings, so a tenant and whatever holds or replaces a pinned key get EPERM instead.
    pub(crate) fn forbid_copy_of_protected(
        &self,
        from: (NodeId, &[u8]),
        to: (NodeId, &[u8]),
        refusal: Error,
    ) -> Error {
        if refusal.kind() != Kind::CrossTenant {
            return refusal;
        }
        let index = self.base.index.lock();
        let has_pin = |id| {
            let is_pinned = |id: &NodeId| index.at(id.slot()).pinned;
            index.subtree(id, limits::RENAMED_ENTRIES).map_or(true, |nodes| nodes.iter().any(is_pinned))
        };
        let replaces_pin = index.child(to.0, to.1).is_some_and(|id| index.is_pinned_for_ever(id));
        if from.0 == ROOT || index.child(from.0, from.1).is_some_and(has_pin) || replaces_pin {
            return Error::new(Kind::NotPermitted, "this move would end a tenant or a pin; copy instead");
        }
        refusal
    }

    /// Retargets the staged values of the name `from` to `to`, and after an exchange also those of `to` to `from`.
    fn retarget_staged_values(
        &self,
        tenant_epoch: &TenantEpoch,
        from: EntryName<'_>,
        to: EntryName<'_>,
        how: RenameHow,
    ) {
        let staged = self.base.writes.staged_nodes_of_tenant(tenant_epoch.number);
        let mut index = self.base.index.lock();
        for id in staged {
            let is_at = |at: EntryName<'_>| {
                index.get(id).is_ok_and(|node| index.parent_of(node) == at.dir && *node.name == *at.name)
            };
            if is_at(from) {
                index.retarget(id, to.dir, to.name);
            } else if how == RenameHow::Exchange && is_at(to) {
                index.retarget(id, from.dir, from.name);
            }
        }
    }

    /// Looks up both names of a rename, and refuses a target that cannot be replaced, before anything is evicted.
    fn resolve_rename<'a>(
        &self,
        from: EntryName<'a>,
        to: EntryName<'a>,
        how: RenameHow,
    ) -> Result<ResolvedRename<'a>> {
        let id = self.base.child(from.dir, from.name).ok_or_else(Error::no_key)?;
        let (tenant_epoch, old) = self.records.tenant_epoch_and_record_path(id)?;
        let index = self.base.index.lock();
        index.dir(to.dir)?;
        if to.dir == ROOT || index.tenant_of(to.dir)?.number() != tenant_epoch.number {
            return Err(Error::new(Kind::CrossTenant, "a key cannot move to another tenant"));
        }
        let target = index.child(to.dir, to.name);
        if target != Some(id) {
            self.records.refuse_long_key(&index, to.dir, to.name)?;
            if let Some(target) = target.filter(|_| how != RenameHow::Exchange) {
                check_replaceable(&index, target, old.kind)?;
            }
        }
        let new = RecordPath::new(&tenant_epoch, index.key_of_entry(to.dir, to.name)?, old.kind);
        match (target, how) {
            (Some(_), RenameHow::NoReplace) => Err(Error::new(Kind::Exists, format!("{} exists", new.key))),
            (Some(target), RenameHow::Replace)
                if old.kind == RecordKind::Symlink && index.is_pinned_for_ever(target) =>
            {
                Err(Error::new(
                    Kind::NotPermitted,
                    "a symbolic link cannot inherit a pin; unpin the target first",
                ))
            }
            (None, RenameHow::Exchange) => Err(key_not_found_error(&new.key)),
            _ => Ok(ResolvedRename { from, to, how, tenant_epoch, id, target, old, new }),
        }
    }

    /// Makes sure that each directory to be renamed has a record, which will replace the target's record. Also
    /// completes a pending directory rename that blocks this rename.
    fn prepare_rename(&self, rename: &ResolvedRename<'_>) -> Result<()> {
        if rename.is_directory() {
            self.mover.open_or_create_directory_record(rename.id)?;
        }
        if let Some(other) = rename.exchange_partner().filter(|other| self.base.node(*other).is_directory) {
            self.mover.open_or_create_directory_record(other)?;
        }
        if rename.is_blocked_by_directory_rename() {
            self.mover.move_renamed_records(&rename.tenant_epoch, usize::MAX)?;
        }
        Ok(())
    }

    /// Returns whether both names of a rename still have the nodes and keys that were looked up before the lock was taken.
    fn are_resolved_names_unchanged(&self, rename: &ResolvedRename<'_>) -> Result<bool> {
        let ResolvedRename { from, to, id, target, old, new, .. } = rename;
        let index = self.base.index.lock();
        Ok(index.child(from.dir, from.name) == Some(*id)
            && index.child(to.dir, to.name) == *target
            && index.node_key_equals(id.slot(), &old.key)
            && index.key_of_entry(to.dir, to.name)? == new.key)
    }

    /// Moves the records of a renamed directory now if they are few, and otherwise leaves them to a background thread.
    fn start_moving_renamed_records(&self, rename: &ResolvedRename<'_>) {
        match rename.tenant_epoch.relocation.record_moves_left().filter(|_| rename.is_directory()) {
            Some(left) if left > limits::FOLLOWERS_AT_ONCE => self.quotas.wake_background_eviction(),
            Some(left) => self.mover.advance_directory_rename(&rename.tenant_epoch, left, Turn::endless()),
            None => {}
        }
    }

    /// Carries out a rename or an exchange whose keys are locked. Returns the node that it replaced.
    fn rename_under_key_locks(
        &self,
        rename: &ResolvedRename<'_>,
        opener: Option<Opener>,
    ) -> Result<Option<NodeId>> {
        let ResolvedRename { tenant_epoch, old, new, .. } = rename;
        if !rename.is_directory() {
            self.records.move_record_of_renamed_directory(tenant_epoch, old)?;
            self.records.move_record_of_renamed_directory(tenant_epoch, new)?;
        }
        match (rename.target, rename.how) {
            (Some(other), _) if other == rename.id => Ok(None),
            (Some(other), RenameHow::Exchange) if rename.is_directory() => {
                self.exchange_dir(rename, other).map(|()| None)
            }
            (Some(other), RenameHow::Exchange) => self.exchange_values(rename, other).map(|()| None),
            _ if rename.is_directory() => self.rename_dir(rename),
            _ => self.rename_value(rename, opener),
        }
    }

    /// Exchanges two values or symbolic links whose keys are locked.
    fn exchange_values(&self, rename: &ResolvedRename<'_>, other: NodeId) -> Result<()> {
        let &ResolvedRename { ref tenant_epoch, id, ref old, ref new, .. } = rename;
        // A link and a value may be exchanged, and each record keeps its kind.
        let theirs = RecordPath { kind: self.base.index.lock().linked(other)?.kind, ..new.clone() };
        let one_grows = old.key.as_bytes().len() != new.key.as_bytes().len();
        let _reservation = self
            .quotas
            .reserve_for_attributes(tenant_epoch.number, u64::from(one_grows) * GRANT_BLOCK_BYTES)?;
        let ExchangedRecordFiles { a_file, b_file, applied } =
            self.exchange_records(rename, &theirs, other)?;
        self.base.index.lock().exchange(id, other, Timespec::now())?;
        self.meter.recount(id, &a_file).and(self.meter.recount(other, &b_file))?;
        applied.outcome
    }

    /// Renames a value or symbolic link whose keys are locked. Returns the node that it replaced.
    fn rename_value(&self, rename: &ResolvedRename<'_>, opener: Option<Opener>) -> Result<Option<NodeId>> {
        let &ResolvedRename { ref tenant_epoch, id, target, ref old, ref new, to, .. } = rename;
        // A longer key may no longer fit in the inode, and take a block. Reserve that block, less the space that
        // replacing the target frees.
        let grows = new.key.as_bytes().len() > old.key.as_bytes().len();
        let freed = target.map_or(0, |target| self.base.index.lock().counted_bytes(target));
        let _reservation = self.quotas.reserve_for_attributes(
            tenant_epoch.number,
            (u64::from(grows) * GRANT_BLOCK_BYTES).saturating_sub(freed),
        )?;
        self.records.retire_old_value(tenant_epoch, &old.key)?;
        // Errors that occur after the file has moved come back in `delete_error` and `synced`, and are returned
        // only after the index is updated.
        let change = rename.key_change();
        let move_record = || self.records.move_record(tenant_epoch, change, MoveCause::ValueRename);
        let RecordMoveOutcome { blocks, delete_error, synced } =
            self.attributes.with_protection_of_target(tenant_epoch, change, move_record)?;
        let mut index = self.base.index.lock();
        if let Some(e) = delete_error {
            index.link_copy(id, to.dir, to.name, blocks.unwrap_or(0), Timespec::now())?;
            return Err(e);
        }
        if index.key_of_entry(to.dir, to.name).ok().as_ref() != Some(&new.key) {
            // The target directory was renamed or removed during this rename, so move the record back to its old key.
            // No value is lost: the target directory was empty, so moving the record there replaced nothing.
            drop(index);
            let undo = KeyChange { id, old: new, new: old, target: None };
            let back = self.records.move_record(tenant_epoch, undo, MoveCause::ValueRename);
            if back.is_err() {
                self.base.run_state.invalidate_checkpoint();
            }
            return back.and(Err(Error::new(
                Kind::NotFound,
                format!("the directory of {} was renamed meanwhile", new.key),
            )));
        }
        let replaced = index.relink(id, to.dir, to.name, Timespec::now())?;
        if let Some(blocks) = blocks {
            index.set_record_blocks(id, blocks)?;
        }
        index.published(id, opener);
        if self.quotas.is_above_high_watermark(&index, tenant_epoch.number) {
            self.quotas.wake_background_eviction();
        }
        self.hits.report_rename_to_hit_ratio_estimator(index, id, old.name, new.name, replaced.is_some());
        self.records.invalidate_replaced_in_other_dir(replaced, to.dir);
        self.base.counters.renames.fetch_add(1, Ordering::Relaxed);
        synced?;
        self.records.retire_old_value_or_retry_later(tenant_epoch, &new.key);
        Ok(replaced)
    }

    /// Exchanges the files of two records on the disk: that of the renamed node, and that of the node `b_id` at `b`.
    fn exchange_records(
        &self,
        rename: &ResolvedRename<'_>,
        b: &RecordPath,
        b_id: NodeId,
    ) -> Result<ExchangedRecordFiles> {
        let &ResolvedRename { ref tenant_epoch, id: a_id, old: ref a, .. } = rename;
        let open = |place: &RecordPath| match self.records.open_record(tenant_epoch, place, OpenFor::Read)? {
            RecordLookup::Record(file, attr, record) => Ok((file, attr, record)),
            _ => Err(key_not_found_error(&place.key)),
        };
        let (a_file, a_attr, mut a_rec) = open(a)?;
        let (b_file, b_attr, mut b_rec) = open(b)?;
        self.attributes
            .write_out_both_if_one_must_last([(a_id, &a_file, &mut a_rec), (b_id, &b_file, &mut b_rec)])?;
        (a_rec.key, a_rec.origin) = (b.key.clone(), Some(a.key.clone()));
        (b_rec.key, b_rec.origin) = (a.key.clone(), Some(b.key.clone()));
        let a_shard = self.records.ensure_shard(tenant_epoch, a.digest)?;
        let b_shard = self.records.ensure_shard(tenant_epoch, b.digest)?;
        let exchanged = (|| {
            self.base.disk.write_record_xattr(&a_file, &a_rec)?;
            self.base.disk.write_record_xattr(&b_file, &b_rec)?;
            a_shard.rename(a.digest.to_string(), &b_shard, b.digest.to_string(), RenameHow::Exchange)
        })();
        if let Err(e) = exchanged {
            self.meter.recount(a_id, &a_file).and(self.meter.recount(b_id, &b_file))?;
            return Err(e);
        }
        for (digest, was, is) in [(a.digest, a_attr.ino, b_attr.ino), (b.digest, b_attr.ino, a_attr.ino)] {
            self.records.note_record_ended(tenant_epoch, digest, was);
            tenant_epoch.known.add_record(digest, is);
        }
        for (file, before, record) in [(&a_file, a_attr, &a_rec), (&b_file, b_attr, &b_rec)] {
            if !os::stat(file).is_ok_and(|attr| attr.blocks <= before.blocks) {
                self.base.disk.remove_old_key_from_record(file, record);
            }
        }
        let synced = (|| {
            if self.base.disk.syncs_every_change() {
                os::sync_file(&a_file)?;
                os::sync_file(&b_file)?;
                a_shard.sync()?;
                b_shard.sync()?;
            }
            Ok(())
        })();
        Ok(ExchangedRecordFiles { a_file, b_file, applied: AppliedDiskChange { outcome: synced } })
    }
}

/// Refuses a rename of a node of `kind` over `target`, where rename(2) would.
fn check_replaceable(index: &Index, target: NodeId, kind: RecordKind) -> Result<()> {
    match (&index.at(target.slot()).dir, kind) {
        (Some(dir), RecordKind::Directory) if !dir.children.is_empty() => {
            Err(Error::new(Kind::NotEmpty, "the target directory is not empty"))
        }
        (Some(_), RecordKind::Directory) | (None, RecordKind::File | RecordKind::Symlink) => Ok(()),
        (Some(_), _) => Err(Error::new(Kind::IsDirectory, "the target is a directory")),
        (None, _) => Err(Error::new(Kind::NotDirectory, "the target is not a directory")),
    }
}
