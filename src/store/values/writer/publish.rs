//! Publication: a staged value becomes the value of its key by one rename.
//!
//! `ValueWriter::try_publish_once` lists the steps. The old value is untouched until the rename. After the rename, only the
//! sync can fail.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::inherit::AttributeInheritance;
use super::staged::{NamingSyscall, PublishProgress};
use super::{ValueWriter, inherit};
use crate::at_once::{require_blocking_allowed, run_without_slow_work};
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::format::record::Record;
use crate::key::RecordKind;
use crate::os::OpenFor;
use crate::os::{self, Attr, Dir, Timespec};
use crate::store::base::disk::checksum::{self, ChecksumComputedWithoutLock};
use crate::store::base::disk::user_attributes::{CLIENT_PIN_XATTR, STAGED_OPEN_FOR_READING_XATTR};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::expiry::KeyExpiryData;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::publication::{Publication, Published};
use crate::store::base::index::retentions::RetentionEndUnixSeconds;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::base::index::{Index, NodeId};
use crate::store::base::open_writes::PublicationClaim;
use crate::store::record_file::RecordPath;
use crate::store::records::place::RenameSourceFile;
use crate::store::space::quotas::pins::CountedPins;
use crate::store::space::quotas::reservation::{Reservation, SpaceRequest, StagedValueReservation};

pub use super::staged::Staged;
/// The path that a staged value will get, and the node that has it now.
struct PublicationTarget {
    place: RecordPath,
    old: Option<NodeId>,
    /// The value must survive a power loss, although its writer has not synced it.
    must_last: bool,
}

/// What the steps of one publication pass to each other.
struct PublicationState {
    place: RecordPath,
    /// The node that will be replaced.
    old: Option<NodeId>,
    must_last: bool,
    shard: Arc<Dir>,
    payload_bytes: u64,
    /// The writer keeps the file open, and edits it in place from now on.
    still_open: bool,
    /// The staged file's attributes after the last step that could change them.
    attr: Attr,
    /// When the staged file was created.
    born: Timespec,
    needs: SpaceRequest,
    /// The data from which the value's expiry time is computed; `None` if no key of the store expires.
    life: Option<KeyExpiryData>,
    /// The time until which the value is protected from eviction, as inherited or as its writer has asked.
    until: Option<RetentionEndUnixSeconds>,
}

/// Whether a value's writer can go on after the publication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Writer {
    Closed,
    /// The record is flagged as being edited, and the caller ends that with `ValueEditor::end_edit`.
    StillOpen,
}

impl ValueWriter {
    /// Makes a staged value the value of its key, and returns the node that it replaced, if any. On an error
    /// nothing has changed for readers, and the value is still staged.
    pub(crate) fn publish(&self, staged: &mut Staged, writer: Writer) -> Result<Option<NodeId>> {
        let mut replaced = None;
        while staged.progress == PublishProgress::Staged {
            // Retry if the value's directory was renamed meanwhile, or the pin that it inherits has changed.
            let published = self.try_publish_once(staged, writer);
            replaced =
                published.inspect_err(|e| staged.state.count_if_refused(e)).map_err(|e| match e.kind() {
                    // NotFound may mean that a removal deleted the value's directory. In that case report the removal
                    // (`Stale`) instead.
                    Kind::NotFound => staged.admitted().err().unwrap_or(e),
                    _ => e,
                })?;
        }
        Ok(replaced)
    }

    /// Reserves space for a closed value whose publication is deferred, and evicts as a publication would. On `false`,
    /// publish the value now: it needs a sync or a checksum, would fail, or would take too large a part of a quota.
    pub(crate) fn reserve_for_deferred_publication(&self, staged: &mut Staged, attr: &Attr) -> Result<bool> {
        let is_brief = !self.base.disk.syncs_every_change()
            && !self.base.node(staged.node).keeps_closed_values()
            && !self.reader.keeps_checksums()
            && self.base.disk.has_ample_free_space();
        let would_fail =
            self.base.disk.is_disk_failed() || staged.has_missed_anything() || staged.admitted().is_err();
        if !is_brief || !staged.is_staged() || would_fail {
            return Ok(false);
        }
        // The record's attribute may take a block.
        let needs =
            SpaceRequest { bytes: attr.allocated_bytes() + GRANT_BLOCK_BYTES, key: true, is_content: true };
        if !self.quotas.may_keep_space_reserved_after_close(&staged.tenant_epoch, needs) {
            return Ok(false);
        }
        staged.release_reserved_space();
        match self.reserve_space(staged, needs, attr.size_bytes, None) {
            Ok(reservation) => staged.room = reservation.map(Reservation::into_staged_value_reservation),
            Err(e) if e.kind() == Kind::WouldWait => return Err(e),
            // The publication reserves only the value's real size, and reports the error if even that does not fit.
            Err(_) => return Ok(false),
        }
        Ok(true)
    }

    /// Does every step of a publication that comes before the rename, and keeps the value's space reserved. From then on
    /// the value outlives a crash as a published one does. With `is_synced`, it also outlives a power loss.
    pub(crate) fn prepare_publication(&self, staged: &mut Staged, is_synced: bool) -> Result<()> {
        let tenant_epoch = Arc::clone(&staged.tenant_epoch);
        staged.admitted()?;
        let sum = staged.streamed_checksum();
        let _lease = tenant_epoch.fence.commit(tenant_epoch.epoch)?;
        let _directory = self.records.protect_parent_from_rmdir(staged.node)?;
        let mut target = self.resolve_publication_target(staged)?;
        target.must_last |= is_synced;
        let _transaction = self.records.protect_from_eviction(target.old);
        self.finish_directory_rename_in_way(&tenant_epoch, &target.place)?;
        let _claim = staged.state.claim_for_publication().ok_or_else(|| staged.lost())?;
        let mut put = self.write_metadata(staged, target, sum, Writer::Closed)?;
        if let Some(reservation) = self.reserve_space(staged, put.needs, put.payload_bytes, put.old)? {
            staged.room = Some(reservation.into_staged_value_reservation());
        }
        self.sync_if_needed(staged, &mut put)?;
        self.base.disk.health().list_key_as_superseded(&tenant_epoch.tenant, &put.place.key)?;
        self.mark_staged_file(staged, layout::CLOSED_SUFFIX)?;
        if self.base.disk.syncs_every_change() || put.must_last {
            self.base.disk.staging().sync()?;
        }
        staged.state.set_accepted_bytes(put.payload_bytes);
        Ok(())
    }

    /// The error that publishing a staged value with `attr` over `old` would give now, if even eviction cannot help.
    pub(crate) fn error_if_value_cannot_fit(
        &self,
        tenant_epoch: &TenantEpoch,
        id: NodeId,
        attr: &Attr,
        old: Option<NodeId>,
    ) -> Option<Error> {
        if self.base.index.lock().has_space_grant_of_at_least(id, attr.size_bytes) {
            return None;
        }
        let needs = SpaceRequest { bytes: attr.allocated_bytes(), key: true, is_content: true };
        // Stop the call before it evicts: no key must be evicted for a value that may never be published.
        let refusal = run_without_slow_work(|| self.allocator.reserve(tenant_epoch, needs, old)).err();
        refusal.filter(|e| matches!(e.kind(), Kind::NoSpace | Kind::TenantQuota))
    }

    /// One attempt at a publication. The value stays staged if its key or its inherited pin changed before the key was locked.
    fn try_publish_once(&self, staged: &mut Staged, writer: Writer) -> Result<Option<NodeId>> {
        let tenant_epoch = Arc::clone(&staged.tenant_epoch);
        staged.admitted()?;
        let sum = if writer == Writer::StillOpen { None } else { self.checksum_of_staged(staged)? };
        let _lease = tenant_epoch.fence.commit(tenant_epoch.epoch)?;
        let _directory = self.records.protect_parent_from_rmdir(staged.node)?;
        let target = self.resolve_publication_target(staged)?;
        let _transaction = self.records.protect_from_eviction(target.old);
        self.finish_directory_rename_in_way(&tenant_epoch, &target.place)?;
        let claim = staged.state.claim_for_publication().ok_or_else(|| staged.lost())?;

        // These steps may evict, so no key is locked yet.
        let mut put = self.write_metadata(staged, target, sum, writer)?;
        let reservation = self.reserve_space(staged, put.needs, put.payload_bytes, put.old)?;
        self.sync_if_needed(staged, &mut put)?;

        let _key = self.records.key_locks().lock(&tenant_epoch, &put.place);
        if !self.confirm_target_under_key_lock(staged, &mut put)? {
            return Ok(None);
        }
        self.inherit_attributes_of_replaced(staged, &mut put)?;
        if staged.kind != RecordKind::Directory {
            self.base.disk.health().list_key_as_superseded(&tenant_epoch.tenant, &put.place.key)?;
        }
        self.rename_into_shard(staged, &mut put, claim)?;
        let room = reservation.map(Reservation::into_staged_value_reservation).or_else(|| staged.room.take());
        let replaced = self.link_node_or_delete_record(staged, &put, room)?;
        self.finish_publication(staged, &put)?;
        Ok(replaced)
    }

    /// Finds the key under which a staged value will be published. If an existing value has that key, the staged value
    /// may inherit its pin.
    fn resolve_publication_target(&self, staged: &mut Staged) -> Result<PublicationTarget> {
        let (key, old) = self.target_key_and_node(staged)?;
        self.inherit_pin(staged, old);
        let place = RecordPath::new(&staged.tenant_epoch, key, staged.kind);
        let is_unsynced = staged.kind == RecordKind::File && !staged.written_out;
        let must_last = is_unsynced
            && (staged.pinned
                || self.base.node(staged.node).keeps_closed_values()
                || self.records.has_record_in_store(old)
                    && self.records.is_synced(&staged.tenant_epoch, &place)?);
        Ok(PublicationTarget { place, old, must_last })
    }

    /// Completes a pending directory rename, if one of its records is still at this path.
    fn finish_directory_rename_in_way(&self, tenant_epoch: &TenantEpoch, place: &RecordPath) -> Result<()> {
        if tenant_epoch.relocation.blocks_publication_of(&place.key, place.kind) {
            self.mover.move_renamed_records(tenant_epoch, usize::MAX)
        } else {
            Ok(())
        }
    }

    /// Writes the record metadata to the staged file, and creates the shard directory that the file will be renamed
    /// into.
    fn write_metadata(
        &self,
        staged: &mut Staged,
        target: PublicationTarget,
        sum: Option<ChecksumComputedWithoutLock>,
        writer: Writer,
    ) -> Result<PublicationState> {
        let closed_bytes = staged.closed_bytes;
        let file = Arc::clone(&staged.file);
        let mut write = |payload_bytes| {
            self.write_record_xattr(staged, &target, (payload_bytes, sum), writer)?;
            os::stat_and_birth_time(&*staged.file).map(|found| (payload_bytes, found))
        };
        // Using the length known from the close saves a stat. If the value has changed since, the record is written again.
        let written = closed_bytes.filter(|bytes| *bytes > 0).map(&mut write).transpose()?;
        let (payload_bytes, (attr, born)) = match written {
            Some(written @ (bytes, (attr, _))) if bytes == attr.size_bytes => written,
            _ => write(os::stat(&*file)?.size_bytes)?,
        };
        let PublicationTarget { place, old, must_last } = target;
        let shard = || self.records.shard_for_new_record(&staged.tenant_epoch, place.digest, old);
        let shard = self.allocator.run_with_evict_and_retry(staged.tenant_epoch.number, shard)?;
        let needs = SpaceRequest {
            bytes: attr.allocated_bytes(),
            key: staged.kind != RecordKind::Directory,
            is_content: staged.kind == RecordKind::File,
        };
        Ok(PublicationState {
            place,
            old,
            must_last,
            shard,
            payload_bytes,
            still_open: writer == Writer::StillOpen,
            attr,
            born,
            needs,
            life: None,
            until: None,
        })
    }

    /// Writes the record's attribute, for a value of this length and checksum.
    fn write_record_xattr(
        &self,
        staged: &mut Staged,
        PublicationTarget { place, old, must_last }: &PublicationTarget,
        (payload_bytes, sum): (u64, Option<ChecksumComputedWithoutLock>),
        writer: Writer,
    ) -> Result<()> {
        if payload_bytes == 0 && staged.has_missed_anything() {
            return Err(staged.lost());
        }
        let record = Record {
            editing: writer == Writer::StillOpen,
            pinned: staged.pinned,
            synced: staged.written_out || *must_last && self.base.root.notes_syncs,
            payload_bytes,
            checksum: sum.filter(|s| s.size_bytes == payload_bytes).map(|s| s.value),
            ..staged.tenant_epoch.new_record_metadata(staged.kind, place.key.clone())
        };
        step!("publish.metadata");
        if staged.state.is_readable() {
            os::xattr_remove(&*staged.file, STAGED_OPEN_FOR_READING_XATTR)?;
        }
        if staged.record.as_ref() == Some(&record) {
            return Ok(());
        }
        let tenant = staged.tenant_epoch.number;
        let empties = old.is_some() && payload_bytes == 0;
        self.allocator.retry_with_eviction_and_spare_blocks(tenant, empties, || {
            self.base.disk.write_complete_value_xattr(&staged.file, &record)
        })?;
        staged.record = Some(record);
        Ok(())
    }

    /// Reserves the value's space, and evicts if it must. `None` if space was already promised or reserved for the value.
    fn reserve_space(
        &self,
        staged: &mut Staged,
        needs: SpaceRequest,
        payload_bytes: u64,
        old: Option<NodeId>,
    ) -> Result<Option<Reservation<'_>>> {
        self.base.disk.note_written(needs.bytes);
        if self.allocator.keep_space_grant_if_sufficient(staged.node, payload_bytes) {
            return Ok(None);
        }
        if staged.kind == RecordKind::File {
            if staged.pinned {
                let more_bytes = needs.bytes.saturating_sub(self.pinned_bytes_of_replaced(old));
                self.quotas.check_pin_limit(
                    &staged.tenant_epoch,
                    &staged.file,
                    more_bytes,
                    CountedPins::Pins,
                )?;
            }
            if staged
                .state
                .may_have_lost_write_to_full_disk(payload_bytes, self.base.disk.free_space_samples())
            {
                return Err(self.allocator.no_disk_space_error(
                    "the store's filesystem was nearly full, so the value may be incomplete",
                ));
            }
        }
        if staged.room.as_ref().is_some_and(|room| room.covers(needs)) {
            return Ok(None);
        }
        // Release the earlier reservation, or the value would wait for room that it has reserved itself.
        staged.release_reserved_space();
        self.allocator.reserve(&staged.tenant_epoch, needs, old).map(Some)
    }

    /// Syncs the staged file if it must last, or if the file was created before the last periodic sync: a start
    /// after a crash trusts such files without a check.
    fn sync_if_needed(&self, staged: &Staged, put: &mut PublicationState) -> Result<()> {
        let is_on_disk = staged.written_out || staged.kind == RecordKind::Directory;
        let is_trusted = !is_on_disk && self.base.horizon.must_sync_file_born_at(put.born)?;
        if self.base.disk.syncs_every_change() || is_trusted || put.must_last {
            require_blocking_allowed("a sync")?;
            if put.must_last && !is_trusted && !self.base.root.notes_syncs {
                self.base.horizon.sync_filesystem_and_save_time()?;
            }
            step!("publish.sync");
            staged.sync_or_mark_failed(|file| os::sync_file(file))?;
            // Writeback may have allocated more blocks.
            put.attr = os::stat(&*staged.file)?;
        }
        Ok(())
    }

    /// Checks, now under the key's lock, that the value's key and inherited pin are unchanged and that no directory
    /// rename is in the way. If it returns false, the publication starts over.
    fn confirm_target_under_key_lock(&self, staged: &mut Staged, put: &mut PublicationState) -> Result<bool> {
        let (key, old) = self.target_key_and_node(staged)?;
        if key != put.place.key
            || staged.tenant_epoch.relocation.blocks_publication_of(&key, staged.kind)
            || self.inherit_pin(staged, old)
        {
            return Ok(false);
        }
        put.old = old;
        self.records.move_record_of_renamed_directory(&staged.tenant_epoch, &put.place)?;
        Ok(true)
    }

    /// Gives an overwrite the owner, mode and attributes of the record that it replaces, and any other value its retention.
    fn inherit_attributes_of_replaced(&self, staged: &Staged, put: &mut PublicationState) -> Result<()> {
        stall!("publish.inherit");
        if let Some(lost_bits) = staged.overwrites
            && self.records.has_record_in_store(put.old)
            && let Some(old_attr) = put.shard.stat(put.place.digest.to_string())?
        {
            inherit::copy_owner_and_mode(&staged.file, &old_attr, lost_bits)?;
            if staged.inheritance.must_merge_attributes_of(&old_attr)
                && let Some(old_file) = put.shard.open_file(put.place.digest.to_string(), OpenFor::Read)?
            {
                self.base.disk.spare_blocks().release_and_retry_if_disk_full(|| {
                    inherit::merge_xattrs_from_old(&old_file, &staged.file, &staged.state)
                })?;
                put.attr = os::stat(&*staged.file)?;
            }
        }
        let until = put.old.and_then(|old| self.base.index.lock().retained_until(old));
        let is_renamed = staged.overwrites.is_none() && staged.kind == RecordKind::File;
        if is_renamed && until.is_some() && until > self.lifetimes.read_retention_end(&staged.file)? {
            self.lifetimes.try_inherit_retention(&staged.file, until)?;
            put.attr = os::stat(&*staged.file)?;
        }
        Ok(())
    }

    /// The commit point: renames the staged file over the old record.
    fn rename_into_shard(
        &self,
        staged: &mut Staged,
        put: &mut PublicationState,
        claim: PublicationClaim,
    ) -> Result<()> {
        // Read the expiry data before the rename. Once the old value is gone the index must be updated, and no step
        // needed for that may fail.
        put.life = self.lifetimes.begin_life(staged.tenant_epoch.number, &staged.file, &mut put.attr)?;
        put.until = self.lifetimes.read_retention_end(&staged.file)?;
        step!("publish.rename");
        let source = RenameSourceFile {
            dir: self.base.disk.staging(),
            name: &staged.name,
            inode: put.attr.ino,
            digest: None,
        };
        self.records.rename_into_shard(
            source,
            &staged.tenant_epoch,
            &put.place,
            &put.shard,
            self.records.has_record_in_store(put.old),
        )?;
        (staged.progress, staged.is_edited) = (PublishProgress::Published, put.still_open);
        claim.mark_published();
        self.base.writes.forget_staged(&staged.name);
        Ok(())
    }

    /// Links the node and returns the one that it replaced. Deletes the record again if its directory was removed meanwhile.
    fn link_node_or_delete_record(
        &self,
        staged: &Staged,
        put: &PublicationState,
        room: Option<StagedValueReservation>,
    ) -> Result<Option<NodeId>> {
        stall!("publish.link");
        let linked = self.link_published_in_index(staged, put, room);
        if put.still_open {
            self.meter.wake_file_size_sampler();
        }
        if linked.is_err() {
            self.base.index.lock().abandon(staged.node);
            let deleted = self
                .records
                .delete_record(&staged.tenant_epoch, &put.place)
                .and_then(|applied| applied.outcome);
            deleted.inspect_err(|_| self.base.run_state.invalidate_checkpoint())?;
        }
        linked
    }

    /// Counts a publication, syncs its shard if the value must last, and retires the key's old value.
    fn finish_publication(&self, staged: &Staged, put: &PublicationState) -> Result<()> {
        self.records.save_file_handle_in_node(staged.node, &staged.file);
        if !put.still_open
            && let Ok(attr) = os::stat(&*staged.file)
        {
            self.records.note_record_validated(staged.node, &attr);
        }
        for counters in [&*self.base.counters, &*staged.tenant_epoch.counters] {
            counters.publications.fetch_add(u64::from(put.needs.key), Ordering::Relaxed);
        }
        self.base.counters.published_bytes.fetch_add(put.needs.bytes, Ordering::Relaxed);
        step!("publish.renamed");
        if self.base.disk.syncs_every_change() || put.must_last {
            put.shard.sync()?;
        }
        self.records.retire_old_value_or_retry_later(&staged.tenant_epoch, &put.place.key);
        Ok(())
    }

    /// Gives a staged value the pin of the node `old` that it replaces, unless its writer has set or cleared the pin itself.
    /// Returns whether the staged value's pin changed.
    fn inherit_pin(&self, staged: &mut Staged, old: Option<NodeId>) -> bool {
        if staged.kind != RecordKind::File || staged.state.is_xattr_changed_by_writer(CLIENT_PIN_XATTR) {
            return false;
        }
        let is_overwrite = staged.overwrites.is_some() && staged.inheritance != AttributeInheritance::Never;
        let has_own_pin = staged.pinned && !staged.has_inherited_pin && !(is_overwrite && old.is_some());
        let pinned = has_own_pin || old.is_some_and(|old| self.base.node(old).is_pinned);
        staged.has_inherited_pin = pinned && !has_own_pin;
        std::mem::replace(&mut staged.pinned, pinned) != pinned
    }

    fn pinned_bytes_of_replaced(&self, old: Option<NodeId>) -> u64 {
        let index = self.base.index.lock();
        let pinned = old.filter(|id| index.is_pinned_for_ever(*id));
        pinned.and_then(|id| index.linked(id).ok()).map_or(0, |n| n.bytes())
    }

    /// The checksum of a completely written value: the running checksum if that is valid, else computed by
    /// reading the file.
    fn checksum_of_staged(&self, staged: &Staged) -> Result<Option<ChecksumComputedWithoutLock>> {
        if !self.reader.keeps_checksums() || staged.kind == RecordKind::Directory {
            return Ok(staged.stated_checksum.map(|stated| stated.at_edit_count(staged.edits)));
        }
        if let Some(sum) = staged.streamed_checksum() {
            return Ok(Some(sum));
        }
        let (value, size_bytes) = checksum::read_sum(&staged.file)?;
        Ok(Some(ChecksumComputedWithoutLock { value, size_bytes, edits: staged.edits }))
    }

    /// Enters a published value in the index, and ends its reservation under the same lock, so that it never counts twice.
    fn link_published_in_index(
        &self,
        staged: &Staged,
        put: &PublicationState,
        room: Option<StagedValueReservation>,
    ) -> Result<Option<NodeId>> {
        let place = &put.place;
        let mut index = self.base.index.lock();
        if let Some(room) = room {
            room.end(&mut index);
        }
        // Register the edit only under this lock. Earlier, the thread that samples growing files would take the whole value
        // for growth, and might truncate it.
        if put.still_open {
            self.base.writes.add_editor_awaiting_release(staged.node, &staged.file, staged.stated_checksum);
        }
        if !index.node_key_equals(staged.node.slot(), &place.key) {
            return Err(Error::new(
                Kind::NotFound,
                format!("the directory of {} was renamed meanwhile", place.key),
            ));
        }
        let is_retained = put.until.is_some()
            && !staged.pinned
            && self.fits_tenant_retention_limit(&mut index, staged, put);
        let is_by_close = staged.named_by == NamingSyscall::Create;
        let Published { parent, replaced, expires_next } = index.publish(Publication {
            node: staged.node,
            blocks: put.attr.blocks,
            payload_bytes: put.payload_bytes,
            opener: staged.opener,
            is_by_close,
            keeps_directory_times: is_by_close && staged.is_publication_deferred,
            is_overwrite: staged.overwrites.is_some(),
            counts_as_put: put.needs.key,
            still_open: put.still_open,
            pinned: staged.pinned,
            retained_until: put.until.filter(|_| is_retained),
            life: put.life,
        })?;
        if staged.named_by == NamingSyscall::Rename {
            self.base.counters.renames.fetch_add(1, Ordering::Relaxed);
        }
        let over = expires_next || self.quotas.is_above_high_watermark(&index, staged.tenant_epoch.number);
        self.hits.sample_put(index, staged.node, place.name, replaced.is_some());
        self.records.invalidate_replaced_in_other_dir(replaced, parent);
        if over {
            self.quotas.wake_background_eviction();
        }
        if put.until.is_some() && !is_retained {
            let removed = self
                .lifetimes
                .write_retention_end(&staged.file, None)
                .and_then(|()| self.meter.recount(staged.node, &staged.file));
            removed.unwrap_or_else(|e| log::info!("a refused retention may return at the next start: {e}"));
        }
        Ok(replaced)
    }

    /// Returns whether this value may be pinned until a deadline, within its tenant's limit on such pins. The value that it
    /// replaces is taken into account. If not, the value is published without the pin.
    fn fits_tenant_retention_limit(
        &self,
        index: &mut Index,
        staged: &Staged,
        put: &PublicationState,
    ) -> bool {
        let old = put.old.filter(|old| index.retained_until(*old).is_some());
        let old_bytes = old.map_or(0, |old| index.counted_bytes(old));
        let more =
            Usage { bytes: put.attr.allocated_bytes().saturating_sub(old_bytes), keys: old.is_none().into() };
        self.lifetimes.require_within_retention_limit(index, staged.tenant_epoch.number, more).is_ok()
    }
}
