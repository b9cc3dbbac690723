//! Counts the files opened under an earlier daemon until they are closed, and stops those that outgrow the quota.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::Survivors;
use super::descriptors::{Descriptors, FuseConnectionAndInode};
use crate::error::Result;
use crate::key::TenantNumber;
use crate::key::{RecordKind, Tenant};
use crate::os;
use crate::store::base::index::{NodeId, ROOT};

/// The FUSE inodes through which programs have a file of the store open.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct FuseInodesHoldingFileOpen {
    pub(super) known: BTreeSet<FuseConnectionAndInode>,
    /// Whether the file may also be open through unknown FUSE inodes, whose descriptors the daemon cannot disable.
    pub(super) has_unknown: bool,
    /// Whether the mount has seen the file opened for reading.
    pub(super) can_read: bool,
}

impl FuseInodesHoldingFileOpen {
    /// A set of one FUSE inode through which a file is open. `None` stands for an inode that the mount could not name.
    pub(super) fn single(holder: Option<FuseConnectionAndInode>) -> FuseInodesHoldingFileOpen {
        FuseInodesHoldingFileOpen {
            known: holder.into_iter().collect(),
            has_unknown: holder.is_none(),
            can_read: false,
        }
    }

    pub(super) fn add(&mut self, others: &FuseInodesHoldingFileOpen) {
        self.known.extend(&others.known);
        self.has_unknown |= others.has_unknown;
        self.can_read |= others.can_read;
    }
}

/// A file that a program opened under an earlier daemon and still has open.
#[derive(Debug)]
pub(in crate::store) struct Survivor {
    pub(super) file: Arc<File>,
    pub(super) holders: FuseInodesHoldingFileOpen,
    is_written: bool,
    /// No descriptor can read the file, or all its descriptors have been revoked.
    is_unreadable: AtomicBool,
    is_being_revoked: AtomicBool,
    has_failed_revoke: AtomicBool,
    is_frozen: AtomicBool,
}

/// The access mode of the descriptors of a file that was opened under an earlier daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InheritedFileAccessMode {
    Read,
    Write,
    ReadWrite,
}

impl Survivors {
    pub(in crate::store) fn all(&self) -> Vec<(NodeId, Arc<Survivor>)> {
        self.by_node.lock().iter().map(|(id, survivor)| (*id, Arc::clone(survivor))).collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_node.lock().is_empty()
    }

    pub(super) fn open_files_of_fuse_mount(&self) -> Option<Arc<dyn Descriptors>> {
        self.mount.lock().clone()
    }

    /// Whether a node is a file opened under an earlier daemon whose content no descriptor can ever read.
    pub(in crate::store) fn is_unreadable(&self, id: NodeId) -> bool {
        self.by_node.lock().get(&id).is_some_and(|survivor| survivor.is_unreadable.load(Ordering::SeqCst))
    }

    /// Tells the store how to learn which files the mount has open.
    pub(crate) fn set_mount_descriptors(&self, mount: Arc<dyn Descriptors>) {
        *self.mount.lock() = Some(mount);
    }

    /// The files that are still open from an earlier daemon: those of one tenant, or for `None` of all.
    pub(crate) fn files_of(&self, tenant: Option<&Tenant>) -> Vec<(NodeId, Arc<File>)> {
        let is_of = |id, tenant: &Tenant| {
            self.base.index.lock().tenant_of(id).is_ok_and(|entry| entry.tenant_epoch.tenant == *tenant)
        };
        let wanted = self.all().into_iter().filter(|(id, _)| tenant.is_none_or(|tenant| is_of(*id, tenant)));
        wanted.map(|(id, survivor)| (id, Arc::clone(&survivor.file))).collect()
    }

    /// The files of these tenants that are open for reading and writing, each with the inodes that are known to hold it.
    pub(crate) fn readable_written_files(
        &self,
        tenants: &[Tenant],
        adopted_holder: impl Fn(NodeId) -> Option<FuseConnectionAndInode>,
    ) -> Vec<(Arc<File>, Vec<FuseConnectionAndInode>)> {
        let mut files = Vec::new();
        for (id, survivor) in self.all() {
            let is_of = self
                .base
                .index
                .lock()
                .tenant_of(id)
                .is_ok_and(|it| tenants.contains(&it.tenant_epoch.tenant));
            if !is_of || !survivor.is_written || self.is_unreadable(id) {
                continue;
            }
            let mut holders = survivor.holders.known.clone();
            if survivor.holders.has_unknown {
                let Some(adopted) = adopted_holder(id) else { continue };
                holders.insert(adopted);
            }
            files.push((Arc::clone(&survivor.file), holders.into_iter().collect()));
        }
        files
    }

    /// Starts tracking the record of the linked node `id`, which programs opened read-only under an earlier daemon.
    pub(super) fn adopt_read_only_record(
        &self,
        id: NodeId,
        file: File,
        holders: FuseInodesHoldingFileOpen,
    ) -> Result<()> {
        self.track_inherited_file(id, Arc::new(file), holders, InheritedFileAccessMode::Read)
    }

    /// Resumes an earlier daemon's edit in place of the linked node `id`. Returns `false` if it can no longer be edited.
    pub(super) fn resume_inherited_edit(
        &self,
        id: NodeId,
        holders: &FuseInodesHoldingFileOpen,
    ) -> Result<bool> {
        // A value does not expire while it has a writer, and the program has been one all along.
        self.base.index.lock().add_writers(id, 1)?;
        let edited = self.editor.open_and_mark_as_edited(id);
        self.base.index.lock().add_writers(id, -1)?;
        let Some((file, _)) = edited? else { return Ok(false) };
        self.track_inherited_file(id, file, holders.clone(), InheritedFileAccessMode::ReadWrite)
            .map(|()| true)
    }

    /// Starts tracking an inherited open file that is no key's record. `tenant` is its tenant's number, if that is known.
    pub(super) fn adopt_unlinked(
        &self,
        tenant: Option<TenantNumber>,
        file: File,
        holders: FuseInodesHoldingFileOpen,
        access: InheritedFileAccessMode,
    ) -> Result<()> {
        let is_written = access != InheritedFileAccessMode::Read;
        if is_written {
            clear_immutable_flag(&file);
        }
        let file = Arc::new(if is_written { os::reopen_to_write(&file)? } else { file });
        let id = {
            let mut index = self.base.index.lock();
            let id =
                index.add_pending(ROOT, b"", tenant.unwrap_or(TenantNumber::NONE), RecordKind::File, None);
            index.add_writers(id, is_written.into())?;
            id
        };
        if is_written {
            self.meter.start_sampling_edited_value(id, &file);
        }
        self.track_inherited_file(id, file, holders, access)?;
        self.base.index.lock().abandon(id);
        Ok(())
    }

    fn track_inherited_file(
        &self,
        id: NodeId,
        file: Arc<File>,
        holders: FuseInodesHoldingFileOpen,
        access: InheritedFileAccessMode,
    ) -> Result<()> {
        {
            let mut index = self.base.index.lock();
            index.retain(id)?;
            index.count_open(id);
        }
        let survivor = Survivor {
            file,
            holders,
            is_written: access != InheritedFileAccessMode::Read,
            is_unreadable: (access == InheritedFileAccessMode::Write).into(),
            is_being_revoked: false.into(),
            has_failed_revoke: false.into(),
            is_frozen: false.into(),
        };
        self.by_node.lock().insert(id, Arc::new(survivor));
        Ok(())
    }

    /// Stops tracking the inherited open files that programs have closed, and counts the space of read-only ones that were
    /// unlinked. Does the same for deleted records whose descriptors were passed to clients.
    pub(in crate::store) fn release_closed_and_count_unlinked(&self) {
        for (id, survivor) in self.all() {
            // Lock the key, so that no other thread of the daemon opens the file during the check.
            let key = self.records.lock_key(id).ok().flatten();
            let is_open = os::is_open_elsewhere(&survivor.file);
            drop(key);
            if !is_open {
                self.release_inherited_file(id, &survivor);
            } else if !survivor.is_written {
                let bytes = os::unlinked_bytes(&*survivor.file);
                self.base.index.lock().set_unlinked_bytes(id, bytes);
            }
        }
        // This comes last: the daemon's own descriptor of an inherited file would make it seem that a client has it open.
        self.records.poll_deleted_open_records();
    }

    fn release_inherited_file(&self, id: NodeId, survivor: &Survivor) {
        if self.by_node.lock().remove(&id).is_none() {
            return;
        }
        if let Some(Err(e)) = survivor.is_written.then(|| self.editor.end_edit(id, &survivor.file)) {
            log::warn!("cannot update the record of a value that was edited in place: {e}");
        }
        let mut index = self.base.index.lock();
        index.count_close(id);
        index.release(id, 1);
    }

    /// Begins to disable programs' descriptors of a discarded inherited file. Returns whether it may be truncated now.
    pub(in crate::store) fn disable_descriptors_of_discarded(
        &self,
        id: NodeId,
        is_room_needed: bool,
    ) -> bool {
        let Some(survivor) = self.by_node.lock().get(&id).cloned() else { return true };
        // An immutable file cannot be deleted, so one that is still in the trash must wait.
        if !os::stat(&*survivor.file).is_ok_and(|attr| !attr.named) {
            return false;
        }
        if survivor.is_unreadable.load(Ordering::SeqCst) {
            if survivor.is_frozen.swap(false, Ordering::SeqCst) {
                clear_immutable_flag(&survivor.file);
            }
            return true;
        }
        let mount =
            self.open_files_of_fuse_mount().filter(|_| is_room_needed && !survivor.holders.has_unknown);
        if mount.is_none() || survivor.has_failed_revoke.load(Ordering::SeqCst) {
            self.make_written_file_immutable(&survivor);
        }
        if let Some(mount) = mount.filter(|_| !survivor.is_being_revoked.swap(true, Ordering::SeqCst)) {
            mount.revoke(
                survivor.holders.known.iter().copied().collect(),
                Box::new(move |done| survivor.note_revocation_outcome(done)),
            );
        }
        false
    }

    fn make_written_file_immutable(&self, survivor: &Survivor) {
        if !survivor.is_written || survivor.is_frozen.swap(true, Ordering::SeqCst) {
            return;
        }
        if let Err(e) = os::set_immutable(&*survivor.file, true) {
            log::warn!("cannot make the file of a writer from before this start immutable: {e}");
        }
        let sentence = "a file that was opened before this daemon started has outgrown the quota, and keeps its \
                        space until it is closed; restart the program that writes it";
        log::warn!("{sentence}");
        self.base.errors.note_error(sentence.to_owned());
    }

    /// The bytes of deleted records that only descriptors passed to clients keep open: of one tenant, or for `None` of all.
    pub(crate) fn deleted_bytes_open_in_clients(&self, tenant: Option<&Tenant>) -> u64 {
        let kept_open = self.records.deleted_records_still_open().into_iter();
        kept_open
            .filter(|(_, of, _)| tenant.is_none() || of.as_ref() == tenant)
            .map(|(.., bytes)| bytes)
            .sum()
    }
}

impl Survivor {
    fn note_revocation_outcome(&self, done: Result<()>) {
        match done {
            Ok(()) => {
                log::warn!(
                    "a discarded file that was opened before this daemon started is emptied because its room is needed; \
                     the programs that have it open get EIO"
                );
                self.is_unreadable.store(true, Ordering::SeqCst);
            }
            Err(e) if !self.has_failed_revoke.swap(true, Ordering::SeqCst) => {
                log::warn!("cannot revoke a file that was opened before this daemon started: {e}");
            }
            Err(_) => {}
        }
        self.is_being_revoked.store(false, Ordering::SeqCst);
    }
}

/// Clears the immutable flag that this daemon or an earlier one has set. A filesystem without the flag refuses, which does no harm.
fn clear_immutable_flag(file: &File) {
    if let Err(e) = os::set_immutable(file, false) {
        log::debug!("cannot clear the immutable flag of a file: {e}");
    }
}
