//! Moves a record to another key.

use std::fs::File;

use super::Records;
use super::place::RenameSourceFile;
use crate::error::{Error, Kind, Result};
use crate::format::record::{MAX_XATTR_BYTES, Record};
use crate::key::{RecordKind, is_temporary_name};
use crate::os::OpenFor;
use crate::os::{self, Attr};
use crate::store::base::disk::record_file::{RecordLookup, RecordPath, key_not_found_error};
use crate::store::base::disk::user_attributes::copy_attributes;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;

/// A change of a node's key, with the paths of its record before and after.
#[derive(Clone, Copy)]
pub(in crate::store) struct KeyChange<'a> {
    pub(in crate::store) id: NodeId,
    pub(in crate::store) old: &'a RecordPath,
    pub(in crate::store) new: &'a RecordPath,
    /// The node that has the new key now, if any.
    pub(in crate::store) target: Option<NodeId>,
}

/// Why a record moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum MoveCause {
    ValueRename,
    /// The rename of a directory, which syncs all its records together later.
    DirectoryRename,
}

/// The result of moving a record to its new key.
pub(in crate::store) struct RecordMoveOutcome {
    /// The blocks that the record occupies now; `None` for a directory without a record.
    pub(in crate::store) blocks: Option<u64>,
    /// Set if the record was copied and the original could not be deleted.
    pub(in crate::store) delete_error: Option<Error>,
    /// The result of the sync after the move, if the store's durability requires one.
    pub(in crate::store) synced: Result<()>,
}

impl Records {
    /// Writes the new key into a record's metadata, then renames its file. Does nothing for a directory without a record.
    pub(in crate::store) fn move_record(
        &self,
        tenant_epoch: &TenantEpoch,
        change: KeyChange<'_>,
        cause: MoveCause,
    ) -> Result<RecordMoveOutcome> {
        let KeyChange { id, old, new, target } = change;
        let in_dir_rename = cause == MoveCause::DirectoryRename;
        let (file, before, mut record) = match self.open_record(tenant_epoch, old, OpenFor::Read)? {
            RecordLookup::Record(file, attr, record) => (file, attr, record),
            RecordLookup::Absent if old.kind == RecordKind::Directory => {
                return Ok(RecordMoveOutcome { blocks: None, delete_error: None, synced: Ok(()) });
            }
            _ => return Err(key_not_found_error(&old.key)),
        };
        // A start after a power loss trusts an old temporary file, but its later parts may not be on the disk yet.
        let name = old.key.as_bytes().rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let may_lack_parts = !in_dir_rename
            && old.kind == RecordKind::File
            && is_temporary_name(name)
            && !self.base.disk.syncs_every_change();
        if may_lack_parts
            && (record.synced || self.base.horizon.predicts_sync_before_publishing(os::born(&file)?))
        {
            crate::at_once::require_blocking_allowed("a sync")?;
            self.base.horizon.sync_record_or_mark_damaged(id.0, &file, |file| os::write_out(file))?;
        }
        let from = self
            .base
            .disk
            .open_shard_dir(tenant_epoch, old.digest)?
            .ok_or_else(|| key_not_found_error(&old.key))?;
        let to = self.shard_for_new_record(tenant_epoch, new.digest, target)?;
        (record.key, record.origin, record.epoch) =
            (new.key.clone(), Some(old.key.clone()), tenant_epoch.epoch);
        step!("rename.metadata");
        let written = self.base.disk.write_record_xattr(&file, &record);
        if written.as_ref().is_err_and(|e| matches!(e.kind(), Kind::NameTooLong | Kind::AttributesFull)) {
            if self.base.index.lock().get(id).is_ok_and(|node| node.writers > 0) {
                // This record can be renamed only by copying it. But a writer has it open, and the copy would miss that
                // writer's later writes.
                return Err(Error::new(
                    Kind::Locked,
                    format!(
                        "{} is open for writing, and its record has no room for both the old and the new \
                         key: rename it once it is closed",
                        old.key
                    ),
                ));
            }
            crate::at_once::require_blocking_allowed("a rename that copies its record")?;
            return self.move_record_by_copying(tenant_epoch, change, &file, record);
        }
        let moved = written.and_then(|()| {
            // Storing both keys may have allocated a block. Stat before the rename, because once the file is
            // renamed the index must be updated, and no step needed for that may fail.
            let Attr { blocks, ino, .. } = os::stat(&file)?;
            step!("rename.move");
            if new.digest != old.digest {
                let known = self.has_record_in_store(target);
                let source = RenameSourceFile {
                    dir: &from,
                    name: &old.digest.to_string(),
                    inode: ino,
                    digest: Some(old.digest),
                };
                self.rename_into_shard(source, tenant_epoch, new, &to, known)?;
                if in_dir_rename {
                    // The next start repeats this move, if the drive has forgotten it.
                    tenant_epoch.known.subtract_record(old.digest, ino);
                } else {
                    self.note_record_ended(tenant_epoch, old.digest, ino);
                }
            }
            Ok(blocks)
        });
        let mut blocks = match moved {
            Ok(blocks) => blocks,
            Err(e) => {
                let blocks = os::stat(&file)
                    .inspect_err(|_| self.base.index.lock().remeasure_later_after_error(id))?
                    .blocks;
                let mut index = self.base.index.lock();
                if index.linked(id).is_ok() {
                    index.set_record_blocks(id, blocks)?;
                }
                return Err(e);
            }
        };
        // The metadata now holds both the new and the old key. Remove the old key only if the record is below a renamed
        // directory, or if storing the old key took an extra block. In other cases leave it: that saves a write, and
        // keeps st_blocks from changing in a rename to a shorter name.
        let is_inside = in_dir_rename
            && tenant_epoch.relocation.current_rename_step().is_some_and(|current| current.from != old.key);
        if is_inside || blocks > before.blocks {
            match self.base.disk.remove_old_key_from_record(&file, &record) {
                Some(left) => blocks = left,
                None => self.base.index.lock().remeasure_later_after_error(id),
            }
        }
        if let Ok(attr) = os::stat(&file) {
            self.note_record_validated(id, &attr);
        }
        let synced = (|| {
            step!("rename.moved");
            if self.base.disk.syncs_every_change() && !in_dir_rename {
                os::sync_file(&file)?;
                to.sync()?;
                from.sync()?;
            }
            Ok(())
        })();
        Ok(RecordMoveOutcome { blocks: Some(blocks), delete_error: None, synced })
    }

    /// Renames a record by copying it, because its metadata has no room for both the old and the new key. The
    /// original is deleted last, so a crash cannot lose the value.
    fn move_record_by_copying(
        &self,
        tenant_epoch: &TenantEpoch,
        change: KeyChange<'_>,
        file: &File,
        mut record: Record,
    ) -> Result<RecordMoveOutcome> {
        let KeyChange { id, old, new, target, .. } = change;
        record.origin = None;
        debug_assert!(new.key.as_bytes().len() < MAX_XATTR_BYTES);
        let attr = os::stat(file)?;
        // Do not copy a value that a write error may have damaged. The copy would postdate the error, and seem intact.
        if self.base.horizon.check_for_writeback_damage(id.0, file, &attr)? {
            return Err(Error::no_key());
        }
        let (to, blocks) = self.base.disk.with_staging_name(new.digest, |name| {
            let copy = self.base.disk.staging().create_file(name, attr.mode)?;
            os::copy_with_holes(file, &copy, attr.size_bytes)?;
            copy_attributes(file, &copy)?;
            self.base.disk.write_record_xattr(&copy, &record)?;
            os::chown(&copy, Some(attr.uid), Some(attr.gid))?;
            os::chmod(&copy, attr.mode)?;
            os::set_times(&copy, os::SetTime::At(attr.atime), os::SetTime::At(attr.mtime))?;
            if self.base.horizon.must_sync_before_publishing(&copy)? {
                os::sync_file(&copy)?;
            }
            let to = self.ensure_shard(tenant_epoch, new.digest)?;
            let Attr { blocks, ino, .. } = os::stat(&copy)?;
            let known = self.has_record_in_store(target) || new.digest == old.digest;
            let source = RenameSourceFile { dir: self.base.disk.staging(), name, inode: ino, digest: None };
            self.rename_into_shard(source, tenant_epoch, new, &to, known)?;
            Ok((to, blocks))
        })?;
        let synced = if self.base.disk.syncs_every_change() { to.sync() } else { Ok(()) };
        let (delete_error, synced) = match self.delete_record(tenant_epoch, old) {
            Ok(deleted) => (None, synced.and(deleted.outcome)),
            Err(e) => (Some(e), synced),
        };
        self.note_record_replaced_by_copy(id);
        Ok(RecordMoveOutcome { blocks: Some(blocks), delete_error, synced })
    }
}
