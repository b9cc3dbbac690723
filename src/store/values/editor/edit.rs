//! Edits in place: changes to the content and length of an existing record.
//!
//! The record is flagged as being edited before the first writable handle exists, so that after a crash its
//! length is taken from the file. The last writer's close stores the length and clears the flag.
//!
//! While a value grows, `write_watch` counts the growth as data being written. The growth is added to usage once it
//! stops or the value is closed. A value that is published while its writer keeps it open is also an edit in place
//! from then on.

use std::fs::File;
use std::sync::Arc;

use super::ValueEditor;
use crate::error::{Error, Kind, Result};
use crate::format::record::Record;
use crate::key::is_temporary_name;
use crate::os::OpenFor;
use crate::os::{self, Attr};
use crate::store::base::disk::checksum::{ChecksumBeforeEdit, ChecksumComputedWithoutLock, StatedChecksum};
use crate::store::base::disk::record_attribute::read_record_attribute;
use crate::store::base::index::NodeId;
use crate::store::base::policy::Opener;
use crate::store::record_file::{RecordLookup, key_not_found_error};

impl ValueEditor {
    /// Opens a value to edit it in place, until [`ValueEditor::end_edit`]. `None` if the key is gone. With `reads`, the open counts as a
    /// cache hit if the value is unchanged at its close. The caller must outdate [`Self::checksum_before_edit`] before
    /// a change.
    pub(crate) fn begin_edit(
        &self,
        id: NodeId,
        opener: Option<Opener>,
        reads: bool,
    ) -> Result<Option<(Arc<File>, Attr)>> {
        // Only in a tenant that never evicts does the daemon see, and so can refuse, each write.
        let evicting =
            self.base.index.lock().tenant_of(id).ok().filter(|it| !it.never_evicts()).map(|it| it.number());
        if let Some(tenant) = evicting {
            self.meter.refuse_if_open_files_exceed_quota(tenant)?;
        }
        let begun = self.open_and_mark_as_edited_keeping_checksum(id, opener)?;
        if let Some((_, attr)) = begun.as_ref().filter(|_| reads) {
            self.hits.note_read_write_open(id, attr.mtime);
        }
        Ok(begun)
    }

    /// The checksum that a value had before its present editors came, if it had one.
    pub(crate) fn checksum_before_edit(&self, id: NodeId) -> Option<Arc<ChecksumBeforeEdit>> {
        self.base.writes.checksum_before_edit(id)
    }

    pub(crate) fn outdate_checksum(&self, id: NodeId) {
        self.checksum_before_edit(id).inspect(|before| before.outdate());
    }

    /// Begins the edit of a truncation by path, or of a writer that outlived the last daemon.
    pub(in crate::store) fn open_and_mark_as_edited(&self, id: NodeId) -> Result<Option<(Arc<File>, Attr)>> {
        self.open_and_mark_as_edited_keeping_checksum(id, None).inspect(|_| self.outdate_checksum(id))
    }

    /// Flags a record as being edited and opens it for writing.
    fn open_and_mark_as_edited_keeping_checksum(
        &self,
        id: NodeId,
        opener: Option<Opener>,
    ) -> Result<Option<(Arc<File>, Attr)>> {
        self.base.disk.health().require_working()?;
        self.reader.verify_checksum_before_use(id)?;
        self.mover.ensure_record(id)?;
        let Ok((tenant_epoch, _)) = self.records.tenant_epoch_and_record_path(id) else { return Ok(None) };
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let Some(locked) = self.records.lock_key(id)? else { return Ok(None) };
        let place = &locked.place;
        match self.records.open_record(&tenant_epoch, place, OpenFor::ReadWrite)? {
            RecordLookup::Record(file, attr, _)
                if self.lifetimes.refresh_deadline_and_check_expired(id, &file, &attr)? =>
            {
                Ok(None)
            }
            RecordLookup::Record(file, attr, _)
                if self.base.horizon.check_for_writeback_damage(id.0, &file, &attr)? =>
            {
                drop(locked);
                self.records.drop_if_damaged_by_write_error(id).map(|()| None)
            }
            RecordLookup::Record(file, attr, mut record) => {
                self.base.horizon.note_unsynced_edit();
                self.base.writes.increment_edit_count(id);
                let checksum = record.checksum.filter(|_| !record.editing);
                let before = checksum.map(|value| ChecksumBeforeEdit::new(value, record.payload_bytes));
                if !record.editing {
                    record.editing = true;
                    record.checksum = None;
                    let on_disk = place.current_location_during_rename(&tenant_epoch);
                    if record.key != on_disk.key {
                        // A failed rename left its target key in the record's metadata. Write the record's real key
                        // back, and clear the `origin` field, since the metadata may have no room for two keys.
                        (record.key, record.origin) = (on_disk.key.clone(), None);
                    }
                    self.base.disk.update_record_xattr(&file, &record)?;
                    self.meter.count_freed_blocks(id, &file, &attr);
                }
                {
                    let mut index = self.base.index.lock();
                    index.add_writers(id, 1)?;
                    index.opened(id, opener);
                }
                let file = Arc::new(file);
                self.meter.start_sampling_edited_value(id, &file);
                if let Some(before) = before {
                    self.base.writes.keep_checksum_before_edit(id, before);
                }
                Ok(Some((file, attr)))
            }
            RecordLookup::Invalid(why) => {
                self.records.quarantine_key(&tenant_epoch, place, why)?;
                self.records.unlink_node_of_missing_record(id);
                Ok(None)
            }
            RecordLookup::Absent | RecordLookup::OtherKey => {
                self.records.unlink_node_of_missing_record(id);
                Ok(None)
            }
        }
    }

    /// Notes the checksum that an editor states for what it has written. The record gets it at the end of the edit.
    pub(crate) fn state_checksum(&self, id: NodeId, file: &File, checksum: u64) -> Result<()> {
        self.base.writes.note_stated_checksum(id, StatedChecksum::new(checksum, file)?);
        Ok(())
    }

    /// Ends one edit in place. When the last editor finishes, the record's length and checksum are stored and usage
    /// is updated, unless the key is gone.
    pub(crate) fn end_edit(&self, id: NodeId, file: &File) -> Result<()> {
        self.end_edit_with_checksum(id, file, None)
    }

    /// [`ValueEditor::end_edit`] with the checksum of the written bytes, if the daemon computed one.
    pub(in crate::store) fn end_edit_with_checksum(
        &self,
        id: NodeId,
        file: &File,
        streamed_sum: Option<ChecksumComputedWithoutLock>,
    ) -> Result<()> {
        self.hits.count_hit_at_close_if_unmodified(id, file);
        let ended = self.remove_writer_and_finalize_if_last(id, file, streamed_sum);
        // Release the space that was promised to the open value (its grant) only now. Before the call above, the tenant's
        // usage did not include everything that was written.
        let mut index = self.base.index.lock();
        index.release_space_grant_unless_written(id);
        // The value can be evicted from now on.
        index.waiting.wake(None);
        if ended.is_err() {
            index.remeasure_later_after_error(id);
        }
        ended
    }

    fn remove_writer_and_finalize_if_last(
        &self,
        id: NodeId,
        file: &File,
        streamed_sum: Option<ChecksumComputedWithoutLock>,
    ) -> Result<()> {
        let (left, linked) = {
            let mut index = self.base.index.lock();
            let linked = index.linked(id).is_ok();
            (index.add_writers(id, -1), linked)
        };
        // Writers that need space wait for values listed as edited, so unlist this one only now that it is evictable.
        let stated_sum = self.base.writes.remove_editor(id);
        if left? > 0 {
            return Ok(());
        }
        if !linked {
            // The value was unlinked and its last writer is done, so its size is no longer sampled as a growing file's. A
            // reader may still keep the file open, so count the space as that of an open, deleted file.
            let bytes = os::stat(file)?.allocated_bytes();
            self.base.index.lock().set_unlinked_bytes(id, bytes);
            return Ok(());
        }
        if self.allocator.evict_if_grown_past_quota(id, os::stat(file)?.allocated_bytes()) {
            return Ok(());
        }
        if (self.base.node(id).is_pinned || self.lifetimes.retention_seconds_left(id).is_some())
            && let Err(e) = self.attributes.unpin_and_fail_if_over_pin_limit(id, file)
        {
            log::debug!("a value lost its pin after its last close: {e}");
        }
        stall!("edit.settle");
        let finalized = self.store_final_length_and_checksum(id, file, stated_sum.or(streamed_sum));
        if finalized.is_err() {
            self.base.run_state.invalidate_checkpoint();
        }
        finalized
    }

    /// Writes a record's current length and checksum into its metadata, and clears its editing flag.
    fn store_final_length_and_checksum(
        &self,
        id: NodeId,
        file: &File,
        known_sum: Option<ChecksumComputedWithoutLock>,
    ) -> Result<()> {
        // Compute the checksum before locking the key, or lookups of the key would wait for the read.
        let sum = known_sum
            .filter(|s| s.edits == self.base.writes.edit_count_of(id))
            .or_else(|| self.reader.checksum_without_key_lock(id, file));
        let Some(locked) = self.records.lock_key(id)? else { return Ok(()) };
        let place = &locked.place;
        // Another editor has opened the value meanwhile, and will finalize the record.
        if self.base.index.lock().get(id)?.writers > 0 {
            return Ok(());
        }
        let packed = read_record_attribute(file)?;
        let Some(packed) = packed else { return Err(key_not_found_error(&place.key)) };
        let mut record = Record::decode(&packed)?;
        let mut attr = os::stat(file)?;
        let mut _reservation = None;
        if record.editing || record.payload_bytes != attr.size_bytes {
            let growth_bytes = attr.size_bytes.saturating_sub(record.payload_bytes);
            self.base.index.lock().traffic.count_written(locked.tenant_epoch.number, growth_bytes);
            record.editing = false;
            record.payload_bytes = attr.size_bytes;
            record.checksum = match sum {
                Some(sum) if self.reader.is_checksum_current(id, sum, attr.size_bytes) => Some(sum.value),
                // The value was edited while its checksum was computed.
                Some(_) => self.reader.checksum_without_key_lock(id, file).map(|s| s.value),
                None => None,
            };
            if self.base.disk.syncs_every_change() {
                self.base.horizon.sync_record_or_mark_damaged(id.0, file, |file| os::sync_file(file))?;
            }
            let written = self.base.disk.write_complete_value_xattr(file, &record);
            match written.and_then(|()| self.allocator.reserve_blocks_beyond_space_grant(id, file, &attr)) {
                // The disk or the tenant is full, but the edit has already taken effect. Store the metadata without
                // the checksum, which may need a new block and is optional.
                Err(e) if e.is_full_disk() || e.kind() == Kind::TenantQuota => {
                    self.base.disk.update_record_xattr(file, &Record { checksum: None, ..record })?
                }
                reserved => _reservation = reserved?,
            }
            attr = os::stat(file)?;
        }
        self.meter.recount_from_attr(id, &attr)?;
        self.records.note_record_validated(id, &attr);
        self.lifetimes.update_deadline_after_change(id, file)
    }

    /// Truncates or extends a linked value that the caller has not opened, as truncate(2) does. Begins and ends an
    /// edit in place for this.
    pub(crate) fn truncate(&self, id: NodeId, size_bytes: u64) -> Result<()> {
        let (file, _) = self
            .open_and_mark_as_edited(id)?
            .ok_or_else(|| Error::new(Kind::NotFound, "no such key any more"))?;
        let done = self.truncate_in_place(id, &file, size_bytes);
        self.end_edit(id, &file)?;
        done
    }

    /// Sets the length of a value that is being edited. What this cuts off does not return with a failed drive.
    pub(crate) fn truncate_in_place(&self, id: NodeId, file: &File, size_bytes: u64) -> Result<()> {
        let truncate = || {
            self.allocator
                .truncate_and_adjust_space_grant(id, file, size_bytes, || os::truncate(file, size_bytes))
        };
        if self.base.horizon.may_lose_changes_with_drive() && size_bytes < os::stat(file)?.size_bytes {
            return self.base.horizon.change_lastingly(file, truncate);
        }
        truncate()
    }

    /// Checks the limits when a value that was edited in place is closed. Fails with [`Kind::NoSpace`] or
    /// [`Kind::TenantQuota`] if the value has outgrown a quota. Such a value is deleted, now or at its last close.
    pub(crate) fn enforce_limits_at_edit_close(&self, id: NodeId, file: &File) -> Result<()> {
        self.base.writes.note_editor_flushed(id);
        self.allocator.require_edited_value_within_quota(id)?;
        self.allocator.require_edited_size_within_quota(id, os::stat(file)?.allocated_bytes())?;
        self.attributes.unpin_and_fail_if_over_pin_limit(id, file)
    }

    /// Whether an edit that writes over content needs a sync, since a failing drive could bring that content back. A
    /// temporary file is no value yet, and an engine that writes it in layers must not wait for a sync of each.
    pub(crate) fn must_sync_overwrite(&self, id: NodeId) -> bool {
        self.base.horizon.may_lose_changes_with_drive()
            && self.base.last_parent_and_name(id).is_ok_and(|(_, name)| !is_temporary_name(&name))
    }
}
