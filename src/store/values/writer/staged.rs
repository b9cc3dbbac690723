//! A staged value: a hidden file in `data/.staging` that a client is writing.

use std::fs::File;
use std::sync::Arc;

use super::ValueWriter;
use super::inherit::AttributeInheritance;
use crate::error::{Error, Kind, Result};
use crate::format::record::Record;
use crate::key::{Digest, Epoch, Key, RecordKind};
use crate::os::{self, Attr};
use crate::store::base::disk::checksum::{ChecksumComputedWithoutLock, StatedChecksum, StreamingChecksum};
use crate::store::base::disk::owner::Owner;
use crate::store::base::disk::ready_files::PrecreatedStagingFile;
use crate::store::base::disk::user_attributes::copy_attributes;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::{DirAttr, Directory, NodeId};
use crate::store::base::open_writes::DescriptorDisablingMethod;
use crate::store::base::open_writes::StagedState;
use crate::store::base::policy::Opener;
use crate::store::counters::RefusalCounter;
use crate::store::space::allocator::growth::{Allocation, Written};
use crate::store::space::evictor::victims::EvictionRequester;
use crate::store::space::quotas::reservation::StagedValueReservation;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PublishProgress {
    Staged,
    Published,
    Discarded,
}

/// The call that gave a staged value its name. Only a name given by a create may be a temporary name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NamingSyscall {
    Create,
    Rename,
    Link,
}

/// A value being written. Dropped before publication, it leaves nothing behind.
#[derive(Debug)]
pub struct Staged {
    pub(super) file: Arc<File>,
    pub(super) name: String,
    pub(super) tenant_epoch: Arc<TenantEpoch>,
    pub(super) node: NodeId,
    pub(super) kind: RecordKind,
    /// The epoch that the writer requires for the publication, if it named one.
    expected: Option<Epoch>,
    pub(super) progress: PublishProgress,
    /// Whether the value will be published pinned, as set with `user.fencefs.pin`.
    pub pinned: bool,
    /// The pin came from the value that a publication was about to replace.
    pub(super) has_inherited_pin: bool,
    writer: Arc<ValueWriter>,
    /// `Some(bits)` if the value overwrites an existing file: it keeps that file's owner and mode, except for the
    /// set-id `bits` that writing has cleared. `None` if it is a new file, which replaces whatever has the key.
    pub overwrites: Option<u32>,
    pub(super) inheritance: AttributeInheritance,
    /// The data was synced by [`Staged::write_out`], so the record may be marked as synced.
    pub(super) written_out: bool,
    /// Whether the file was truncated to free its blocks, after the value had failed for lack of space.
    has_freed_room: bool,
    /// The client that writes the value. The eviction order groups the keys that one client uses in a row.
    pub opener: Option<Opener>,
    pub(in crate::store) state: Arc<StagedState>,
    /// The value's running checksum, if it gets one.
    passing: Option<Arc<StreamingChecksum>>,
    pub(super) stated_checksum: Option<StatedChecksum>,
    /// The node's edit count when the value was staged. A higher count later shows that an edit has outdated the checksum.
    pub(super) edits: u64,
    /// The space that is reserved for the value while its publication is deferred.
    pub(super) room: Option<StagedValueReservation>,
    /// The metadata that is in the file's attribute already.
    pub(super) record: Option<Record>,
    /// The value's length at its latest close. It may have changed since.
    pub(crate) closed_bytes: Option<u64>,
    /// The publication is deferred: no call waits for it, and the create has already updated the directory's times.
    pub(crate) is_publication_deferred: bool,
    pub(super) named_by: NamingSyscall,
    /// The value was published while its writer had it open, so [`ValueWriter::end_edit_of_published`] has an edit to end.
    pub(super) is_edited: bool,
}

impl Staged {
    /// Records that the value is open for reading too.
    pub(crate) fn note_open_for_reading(&self) {
        self.writer.survivors.mark_staged_open_for_reading(self.node, &self.state, &self.file);
    }

    /// The open file. It is in the staging directory until the value is published, and is the key's record
    /// afterwards.
    pub fn file(&self) -> &Arc<File> {
        &self.file
    }

    /// The node that the value will be linked as.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// The value's running checksum, if it gets one. The caller must report every change of the file to it.
    pub fn passing(&self) -> Option<&Arc<StreamingChecksum>> {
        self.passing.as_ref()
    }

    /// Notes the checksum that the writer states for what it has written.
    pub(crate) fn state_checksum(&mut self, checksum: u64) -> Result<()> {
        self.stated_checksum = Some(StatedChecksum::new(checksum, &self.file)?);
        Ok(())
    }

    pub(super) fn streamed_checksum(&self) -> Option<ChecksumComputedWithoutLock> {
        let passing = self.passing.as_ref()?;
        let size_bytes = os::stat(&*self.file).ok()?.size_bytes;
        let value = passing.sum(size_bytes)?;
        Some(ChecksumComputedWithoutLock { value, size_bytes, edits: self.edits })
    }

    /// Returns whether the value has been published.
    pub fn is_published(&self) -> bool {
        self.progress == PublishProgress::Published
    }

    /// Returns whether the value is neither published nor discarded.
    pub fn is_staged(&self) -> bool {
        self.progress == PublishProgress::Staged
    }

    /// Returns whether the value is still staged and its key does not exist yet.
    pub fn is_new(&self) -> bool {
        self.is_staged() && self.writer.target_key_and_node(self).is_ok_and(|(_, old)| old.is_none())
    }

    /// Makes the publication fail unless the tenant is at this epoch.
    pub fn expect_epoch(&mut self, epoch: Epoch) {
        self.expected = Some(epoch);
    }

    /// The value's tenant, in the epoch in which the write began.
    pub fn tenant_epoch(&self) -> &Arc<TenantEpoch> {
        &self.tenant_epoch
    }

    /// Fails with [`Kind::Stale`] if a removal has ended the value's epoch, so that it can never be published.
    pub fn admitted(&self) -> Result<()> {
        if let Some(expected) = self.expected {
            self.writer.tree.require_epoch(&self.tenant_epoch, expected)?;
        }
        self.tenant_epoch.fence.admits(self.tenant_epoch.epoch)
    }

    /// Marks the value as incomplete, so that it is never published. Its later writes, syncs and closes fail
    /// with the errno of the first cause.
    pub fn doom(&mut self, cause: &Error) {
        self.state.mark_failed_with_cause(cause);
    }

    /// Returns whether the value has lost data or was refused space.
    pub fn has_missed_anything(&self) -> bool {
        self.state.has_failed_or_was_refused_space()
    }

    /// Allows passthrough writes to the value, if the disk has ample free space (see `disk/headroom.rs`).
    pub fn leave_to_kernel(&self) {
        self.state.allow_passthrough(self.writer.base.disk.free_space_samples());
    }

    /// Returns whether the value has lost data, so that it can never be published.
    pub fn is_doomed(&self) -> bool {
        self.state.has_failed()
    }

    /// Fails if the value is unpublished and has lost data, so that no caller reports it as stored.
    pub fn is_whole(&self) -> Result<()> {
        self.state.require_no_data_lost()
    }

    /// The error that explains why a failed value cannot be published.
    pub fn lost(&self) -> Error {
        self.state.failure_error()
    }

    /// Copies the extended attributes of `old`, the record that this value overwrites. `attr` is the stat of `old`
    /// from before the copy, so that the publication can detect and merge later changes.
    pub(crate) fn inherit_from(&mut self, old: &File, attr: &Attr) -> Result<()> {
        self.inheritance = AttributeInheritance::Copied { ino: attr.ino, ctime: attr.ctime };
        self.writer
            .base
            .disk
            .spare_blocks()
            .release_and_retry_if_disk_full(|| copy_attributes(old, &self.file))
    }

    /// Makes this value inherit the attributes and the pin of any value that it replaces at its publication. That matters
    /// for a new key if another writer publishes the same key first.
    pub(crate) fn inherit_at_publication(&mut self) {
        self.inheritance = AttributeInheritance::Always;
    }

    /// Notes that `client` renames the value. It then replaces any value at the new name, and inherits only its protection.
    pub(crate) fn mark_as_renamed_by(&mut self, client: Option<Opener>) {
        (self.overwrites, self.opener, self.named_by) = (None, client.or(self.opener), NamingSyscall::Rename);
    }

    /// Releases the space that was reserved for the value, if any.
    pub(super) fn release_reserved_space(&mut self) {
        if let Some(room) = self.room.take() {
            self.writer.quotas.release_staged_reservation(room);
        }
    }

    /// The value's shared state, which other threads can use without access to the `Staged` itself.
    pub(crate) fn state(&self) -> &Arc<StagedState> {
        &self.state
    }

    /// Writes the data to the disk, so that the record can be flagged as synced. After a failure the value is never
    /// published.
    pub fn write_out(&mut self) -> Result<()> {
        if !self.writer.base.root.notes_syncs {
            return self.sync_or_mark_failed(|file| os::sync_file(file));
        }
        self.sync_or_mark_failed(|file| os::write_out(file))?;
        self.written_out = true;
        Ok(())
    }

    /// Runs `sync`, and marks the value as failed on an error. Every sync of a staged file must go through here:
    /// Linux reports a writeback error only once and marks the pages clean, so a second sync would succeed although
    /// the data is lost.
    pub(super) fn sync_or_mark_failed(&self, sync: impl FnOnce(&File) -> Result<()>) -> Result<()> {
        self.is_whole()?;
        let synced = || {
            step!("staged.sync");
            sync(&self.file)
        };
        synced().inspect_err(|e| self.state.mark_failed_with_cause(e))
    }

    /// Truncates the file of a value that has failed for lack of space, unless a descriptor can still read it. A background
    /// thread or the last close would do so too, but too late for the writer's next value.
    pub(crate) fn truncate_if_failed_for_space(&mut self) {
        // Truncate only once: on a full btrfs it costs a sync, and a writer may repeat its failed write many times.
        if self.has_freed_room && os::stat(&*self.file).is_ok_and(|attr| attr.blocks == 0) {
            return;
        }
        let is_lost = self.is_doomed()
            && self.lost().kind() == Kind::NoSpace
            && self.state.mark_failed_unless_claimed();
        if !is_lost
            || !self.writer.base.writes.disable_descriptors(
                self.node,
                &self.state,
                DescriptorDisablingMethod::RefuseWrites,
            )
        {
            return;
        }
        match self.writer.base.disk.truncate_to_release_blocks(&self.file) {
            Ok(()) => self.has_freed_room = true,
            Err(e) => log::warn!("cannot free the room of a discarded value: {e}"),
        }
    }

    /// Deletes the staged file and its pending node, unless the value is already published.
    pub fn discard(&mut self) {
        if self.progress == PublishProgress::Staged {
            self.progress = PublishProgress::Discarded;
            // Only unlink the file. A program that has it open may keep writing, so its size is still sampled until this
            // `Staged` is dropped.
            if let Err(e) = self.writer.base.disk.staging().unlink(&self.name) {
                log::warn!(
                    "cannot delete a discarded value; it stays in data/.staging until the next start: {e}"
                );
            }
            self.writer.base.index.lock().abandon(self.node);
        }
        self.release_reserved_space();
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        self.discard();
        self.writer.base.index.lock().release_space_grant_unless_written(self.node);
        // The writer of a discarded value could still write to its file, so its size was still sampled. Stop that now.
        if self.progress == PublishProgress::Discarded {
            self.writer.base.writes.forget_staged(&self.name);
        }
    }
}

impl ValueWriter {
    /// Creates a staged value for the entry `name` of `parent`, with a pending node that gets the name at publication.
    pub(crate) fn stage(
        self: &Arc<Self>,
        parent: NodeId,
        name: &[u8],
        kind: RecordKind,
        owner: Owner,
    ) -> Result<Staged> {
        self.stage_in_precreated_or_new_file(parent, name, kind, owner, || None)
            .inspect_err(|e| self.count_if_refused(parent, e))
    }

    /// Makes room for a new directory in `parent`, or fails if its tenant may have no more.
    pub(in crate::store) fn admit_directory(&self, parent: NodeId) -> Result<()> {
        self.evictor.admit_directory(parent)
    }

    /// Stages a value that has a temporary name, or none. It may use a file that was created in advance.
    pub(crate) fn stage_temporary(
        self: &Arc<Self>,
        parent: NodeId,
        name: &[u8],
        owner: Owner,
    ) -> Result<Staged> {
        let ready = || {
            self.base.disk.take_precreated_file(owner.mode & 0o7777, |made| {
                self.base.horizon.predicts_sync_before_publishing(made)
            })
        };
        self.stage_in_precreated_or_new_file(parent, name, RecordKind::File, owner, ready)
            .inspect_err(|e| self.count_if_refused(parent, e))
    }

    /// Creates a staging file in advance for the next temporary file, while a client is still writing its current value.
    pub(crate) fn precreate_file_for_next_value(&self) {
        if self.base.disk.has_ample_free_space() {
            self.base.disk.precreate_staging_file();
        }
    }

    /// Counts a refused put of the tenant of `parent`, if `error` is a lack of room. An engine's put may begin with a mkdir.
    pub(in crate::store) fn count_if_refused(&self, parent: NodeId, error: &Error) {
        let Some(cause) = error.shortage() else { return };
        let counter =
            self.base.index.lock().tenant_of(parent).map(|tenant| self.refusal_counter(&tenant.tenant_epoch));
        counter.iter().for_each(|counter| counter.count(cause, false));
    }

    fn refusal_counter(&self, tenant_epoch: &TenantEpoch) -> RefusalCounter {
        RefusalCounter { store: Arc::clone(&self.base.counters), tenant: Arc::clone(&tenant_epoch.counters) }
    }

    /// Stages a value in the precreated file that `ready` returns, or in a new file if it returns `None`.
    fn stage_in_precreated_or_new_file(
        self: &Arc<Self>,
        parent: NodeId,
        name: &[u8],
        kind: RecordKind,
        owner: Owner,
        ready: impl FnOnce() -> Option<PrecreatedStagingFile>,
    ) -> Result<Staged> {
        let (tenant_epoch, replaces) = {
            let index = self.base.index.lock();
            index.dir(parent)?;
            self.records.refuse_long_key(&index, parent, name)?;
            (Arc::clone(&index.tenant_of(parent)?.tenant_epoch), index.child(parent, name))
        };
        match kind {
            RecordKind::Directory => self.admit_directory(parent)?,
            _ if replaces.is_none() => self.evictor.admit_key(parent)?,
            _ => self.evictor.admit_open_file(parent)?,
        }
        // Keep removals waiting until the file is registered, so that a removal finds every staged file to discard.
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        step!("stage.create");
        let tenant = tenant_epoch.number;
        self.allocator.evict_before_create_if_disk_low(EvictionRequester::writer(tenant, replaces))?;
        let (staged_name, file) = match ready() {
            Some(PrecreatedStagingFile { name, file, .. }) => (name, file),
            None => {
                let name = format!(
                    "{}.{}",
                    Digest::of(&tenant_epoch.tenant, name, kind),
                    self.base.disk.next_file_name_serial()
                );
                let create = || self.base.disk.staging().create_file(&name, owner.mode & 0o7777);
                let file = self.allocator.retry_with_eviction_and_spare_blocks(
                    tenant,
                    replaces.is_some(),
                    || self.base.disk.retry_after_recreating_directories(create),
                )?;
                (name, file)
            }
        };
        let made = (|| {
            self.base.disk.chown_unless_daemon_owned(&file, owner.uid, owner.gid)?;
            // The owner change drops set-id bits, and the daemon's umask may have taken others.
            if owner.mode & 0o7000 != 0 {
                os::chmod(&file, owner.mode)?;
            }
            Ok(match kind {
                RecordKind::Directory => Some(Directory::recorded(DirAttr::of(&os::stat(&file)?))),
                RecordKind::File | RecordKind::Symlink => None,
            })
        })();
        let dir = made.or_else(|e| self.base.disk.staging().unlink(&staged_name).and(Err(e)))?;
        let node = self.base.index.lock().add_pending(parent, name, tenant_epoch.number, kind, dir);
        let file = Arc::new(file);
        let state = Arc::new(StagedState::of_put(self.refusal_counter(&tenant_epoch)));
        if kind == RecordKind::File {
            self.base.writes.add_staged(&tenant_epoch, node, &staged_name, &file, &state);
            self.meter.wake_file_size_sampler();
        }
        let staged = Staged {
            file,
            name: staged_name,
            tenant_epoch,
            node,
            kind,
            expected: None,
            progress: PublishProgress::Staged,
            pinned: false,
            overwrites: None,
            inheritance: AttributeInheritance::Never,
            has_inherited_pin: false,
            written_out: false,
            has_freed_room: false,
            opener: None,
            writer: Arc::clone(self),
            state,
            passing: self.reader.new_checksum().filter(|_| kind == RecordKind::File),
            stated_checksum: None,
            edits: self.base.writes.edit_count_of(node),
            room: None,
            record: None,
            closed_bytes: None,
            is_publication_deferred: false,
            named_by: NamingSyscall::Create,
            is_edited: false,
        };
        if kind == RecordKind::File {
            self.allocator.grant_space_for_new_file(node)?;
        }
        Ok(staged)
    }

    /// fallocate on a staged value. A refusal leaves the value as it was.
    pub(crate) fn fallocate_staged_value(
        &self,
        id: NodeId,
        file: &File,
        state: &StagedState,
        range: Allocation,
    ) -> Result<()> {
        state.require_no_data_lost()?;
        let size_bytes = os::stat(file)?.size_bytes;
        let done = self.allocate(id, file, Written::Staged, range);
        match &done {
            Ok(()) => state.note_allocation(range, size_bytes, self.base.disk.free_space_samples()),
            Err(e) if e.is_of_disk() && !e.is_full_disk() => state.mark_failed_with_cause(e),
            Err(e) => state.note_growth_refused(e),
        }
        done
    }

    /// Ends the edit of a value that was published while still open, once its last writer has closed it.
    pub(crate) fn end_edit_of_published(&self, staged: &Staged) -> Result<()> {
        if staged.is_edited {
            self.editor.end_edit_with_checksum(staged.node, &staged.file, staged.streamed_checksum())
        } else {
            Ok(())
        }
    }

    /// Moves a staged value to the entry `name` of `parent` before it is published.
    pub(crate) fn move_staged_to_entry(&self, staged: &Staged, parent: NodeId, name: &[u8]) -> Result<()> {
        let mut index = self.base.index.lock();
        index.dir(parent)?;
        if index.tenant_of(parent)?.number() != staged.tenant_epoch.number {
            return Err(Error::new(Kind::CrossTenant, "a key cannot move to another tenant"));
        }
        self.records.refuse_long_key(&index, parent, name)?;
        index.retarget(staged.node, parent, name);
        Ok(())
    }

    /// Returns the key that a staged value will get, and the node that has that key now. Fails if that node
    /// cannot be replaced.
    pub(in crate::store) fn target_key_and_node(&self, staged: &Staged) -> Result<(Key, Option<NodeId>)> {
        let index = self.base.index.lock();
        let node = index.get(staged.node)?;
        let parent = index.parent_of(node);
        index.dir(parent)?;
        let key = index.key_of(staged.node.slot())?;
        let old = index.child(parent, &node.name);
        match (staged.kind, old.map(|old| index.at(old.slot()).kind)) {
            (RecordKind::Directory, Some(_)) => Err(Error::new(Kind::Exists, format!("{key} exists"))),
            (_, Some(RecordKind::Directory)) => {
                Err(Error::new(Kind::IsDirectory, format!("{key} is a directory")))
            }
            _ => Ok((key, old)),
        }
    }

    /// Creates an unlinked file on the store's filesystem, for probing what that filesystem supports.
    pub(crate) fn create_unlinked_probe_file(&self) -> Result<std::fs::File> {
        let name = format!("probe.{}", self.base.disk.next_file_name_serial());
        let create = || {
            self.base
                .disk
                .spare_blocks()
                .release_and_retry_if_disk_full(|| self.base.disk.staging().create_file(&name, 0o600))
        };
        let file = match create() {
            // The mount calls this before background eviction has started, so evict here.
            Err(e) if e.is_full_disk() => {
                self.evictor.evict_to_watermarks();
                create()?
            }
            created => created?,
        };
        self.base.disk.staging().unlink(&name)?;
        Ok(file)
    }
}
