//! Finds the files that were open when the last daemon ended, and starts tracking those that still are (`adopted.rs`).
//!
//! There are three sources: the file `open-files`, the leftovers in staging, and the edits that a scan meets.

use std::collections::HashMap;
use std::fs::File;

use rustix::process::Resource;

use super::Survivors;
use super::adopted::{FuseInodesHoldingFileOpen, InheritedFileAccessMode};
use super::descriptors::{ReadableStagedFileXattr, has_open_for_reading_lock};
use crate::error::{Error, Kind, Result};
use crate::format::record::Record;
use crate::key::TenantNumber;
use crate::key::{Key, Tenant};
use crate::os::OpenFor;
use crate::os::{self, FileHandle};
use crate::scope::Scope;
use crate::store::base::disk::record_attribute::record_of;
use crate::store::base::index::loans::{DeletedBy, MaybeOpenDeletedRecord};
use crate::store::base::index::{NOWHERE, NodeId};
use crate::store::counters::Reason;

/// A record that was being edited when its daemon died.
pub(in crate::store) struct InterruptedEdit {
    pub(in crate::store) tenant: Tenant,
    pub(in crate::store) key: Key,
    /// A program still has the record open for writing.
    pub(in crate::store) is_written: bool,
    pub(in crate::store) has_grown: bool,
}

/// The files that programs may still have open from an earlier daemon, by inode number. Each is opened here read-only.
#[derive(Default)]
pub(in crate::store) struct PossiblyOpenFiles {
    files: HashMap<u64, (File, FuseInodesHoldingFileOpen)>,
    /// The deleted records that clients still had open through descriptors that the daemon had passed to them.
    lent: Vec<MaybeOpenDeletedRecord>,
    /// The ID of the clean stop that wrote the list of open files, if all of that list could be used.
    pub(in crate::store) stop: Option<u128>,
}

impl PossiblyOpenFiles {
    /// Adds a file, unless one with the same inode number is listed already.
    fn add(&mut self, file: File, holders: FuseInodesHoldingFileOpen) -> Result<()> {
        self.files.entry(os::stat(&file)?.ino).or_insert((file, holders));
        Ok(())
    }
}

impl Survivors {
    /// Opens the files in the last daemon's list that are still open or being edited. `stop` is the last clean stop's ID.
    pub(in crate::store) fn reopen_files_from_saved_list(&self, stop: Option<u128>) -> PossiblyOpenFiles {
        let list = self.read_open_file_list();
        // The list may be outdated: a fencefs version that writes none may have run since, with other inode numbers.
        let is_current =
            if list.stop.is_some() { list.stop == stop } else { self.base.run_state.started_after_crash() };
        let mut found = PossiblyOpenFiles { stop: list.stop, ..PossiblyOpenFiles::default() };
        // Use at most half of the daemon's descriptor limit for these files, to leave the rest for clients.
        let most = rustix::process::getrlimit(Resource::Nofile)
            .current
            .map_or(usize::MAX, |limit| limit as usize / 2);
        for (handle, name) in list.lent {
            let tenant_epoch =
                Tenant::new(name.as_bytes()).and_then(|tenant| self.base.tenant_epoch(&tenant));
            let handle = FileHandle::from_bytes(&handle);
            let tenant = tenant_epoch.map_or(TenantNumber::NONE, |tenant_epoch| tenant_epoch.number);
            found.lent.push(MaybeOpenDeletedRecord { handle, tenant, node: NOWHERE });
        }
        let mut missed = 0;
        for (handle, mut holders) in list.files {
            let added = self.records.open_by_long_handle(&handle).and_then(|file| {
                let Some(file) = file else { return Ok(()) };
                let record = record_of(&file);
                let is_edited = record.as_ref().is_some_and(|record| record.editing);
                holders.has_unknown |= record.is_some() && !is_current;
                // Files that are only read get half of the limit `most`, since they cannot fill the disk.
                let has_room =
                    found.files.len() < if is_edited || os::is_written(&file) { most } else { most / 2 };
                match (is_edited || os::is_open_elsewhere(&file), has_room) {
                    (false, _) => Ok(()),
                    (true, true) => found.add(file, holders),
                    (true, false) if is_edited => {
                        Err(Error::new(Kind::Io(libc::EMFILE), "too many files are open"))
                    }
                    (true, false) => {
                        missed += 1;
                        Ok(())
                    }
                }
            });
            if let Err(e) = added {
                log::debug!("cannot find a file that was open under the last daemon: {e}");
                (found.stop, missed) = (None, missed + 1);
            }
        }
        if missed > 0 {
            log::warn!(
                "{missed} files that were open under the last daemon are not counted for their tenants"
            );
        }
        found
    }

    /// Deletes a staged file that the last daemon left behind.
    pub(in crate::store) fn discard_leftover_staged_file(
        &self,
        name: &[u8],
        found: &mut PossiblyOpenFiles,
    ) -> Result<()> {
        let file = self.base.disk.staging().open_file(name, OpenFor::Read)?.filter(os::is_open_elsewhere);
        step!("recover.staging");
        self.base.disk.staging().unlink(name)?;
        let Some(file) = file else { return Ok(()) };
        let holders = FuseInodesHoldingFileOpen::single(
            ReadableStagedFileXattr::read(&file).and_then(|label| label.holder),
        );
        found.add(file, holders)
    }

    /// Adds the interrupted edits that a scan has found to the possibly open files, if they are still being written. A
    /// value that has outgrown the quota meanwhile is evicted at once, so that it displaces no other key.
    pub(in crate::store) fn collect_interrupted_edits(
        &self,
        edits: Vec<InterruptedEdit>,
        found: &mut PossiblyOpenFiles,
    ) -> Result<()> {
        for InterruptedEdit { tenant, key, is_written, has_grown } in edits {
            let Some(id) = self.records.find_key(&tenant, &key)? else { continue };
            if let Some(file) =
                is_written.then(|| self.attributes.open_record_for_attributes(id).ok()).flatten().flatten()
            {
                found.add(file, FuseInodesHoldingFileOpen::single(None))?;
            }
            self.evict_if_grown_past_quota(id, has_grown)?;
        }
        Ok(())
    }

    fn evict_if_grown_past_quota(&self, id: NodeId, has_grown: bool) -> Result<()> {
        if has_grown && self.base.settings.evicts && self.allocator.is_value_too_large_to_keep(id) {
            let (tenant_epoch, place) = self.records.tenant_epoch_and_record_path(id)?;
            log::warn!(
                "{} of tenant {} has outgrown the quota in place and is evicted",
                place.key,
                tenant_epoch.tenant
            );
            self.evictor.evict(id, Reason::Overgrown)?;
        }
        Ok(())
    }

    /// Starts tracking the files that are still open from an earlier daemon, and finishes the edits of the others.
    pub(in crate::store) fn adopt_open_files_and_finish_edits(&self, found: PossiblyOpenFiles) {
        if found.files.is_empty() && found.lent.is_empty() {
            return;
        }
        let live = self.base.tenant_epochs_in(&Scope::Global);
        let tenants: HashMap<_, _> = live
            .iter()
            .map(|tenant_epoch| {
                (ReadableStagedFileXattr::hash_tenant_name(&tenant_epoch.tenant), tenant_epoch.number)
            })
            .collect();
        for (file, holders) in found.files.into_values() {
            if let Err(e) = self.adopt_candidate_file(file, holders, &tenants) {
                log::warn!("cannot count a file that was open under the last daemon: {e}");
                self.base.run_state.invalidate_checkpoint();
            }
        }
        self.track_deleted_client_records(found.lent);
        self.release_closed_and_count_unlinked();
    }

    /// Tracks deleted records that clients still have open. A file tracked before keeps its node, to be counted once.
    fn track_deleted_client_records(&self, loans: Vec<MaybeOpenDeletedRecord>) {
        let mut nodes = HashMap::new();
        for (id, survivor) in self.all() {
            nodes.insert(self.records.handle_of(&*survivor.file).to_bytes(), id);
        }
        for loan in loans {
            let node = nodes.get(&loan.handle.to_bytes()).copied().unwrap_or(NOWHERE);
            self.base.index.lock().queue_deleted_record_for_open_check(
                MaybeOpenDeletedRecord { node, ..loan },
                DeletedBy::Other,
            );
        }
    }

    fn adopt_candidate_file(
        &self,
        file: File,
        holders: FuseInodesHoldingFileOpen,
        tenants: &HashMap<u64, TenantNumber>,
    ) -> Result<()> {
        let record = record_of(&file);
        if let Some((id, record)) = self.linked_node_of_record(&file).zip(record.as_ref()) {
            if record.editing && os::is_written(&file) {
                log::warn!(
                    "{} of tenant {} is still open for writing by a program that opened it before this daemon started",
                    record.key,
                    record.tenant
                );
            }
            if !record.editing {
                return self.adopt_read_only_record(id, file, holders);
            }
            match self.resume_inherited_edit(id, &holders) {
                Ok(true) => return Ok(()),
                // The edit was not resumed. The file's space is still counted and its size watched, as if it had no key.
                Ok(false) | Err(_) => self.base.run_state.invalidate_checkpoint(),
            }
        }
        let label = ReadableStagedFileXattr::read(&file);
        let is_readable = || label.is_some() || holders.can_read || has_open_for_reading_lock(&file);
        let access = match os::is_written(&file) {
            false => InheritedFileAccessMode::Read,
            // Only a staged file tells whether its writer can read it.
            true if record.is_none() && !is_readable() => InheritedFileAccessMode::Write,
            true => InheritedFileAccessMode::ReadWrite,
        };
        let tenant = record
            .map(|record| ReadableStagedFileXattr::hash_tenant_name(&record.tenant))
            .or(label.and_then(|label| label.tenant));
        self.adopt_unlinked(tenant.and_then(|hash| tenants.get(&hash)).copied(), file, holders, access)
    }

    /// The linked node whose record is this file.
    pub(super) fn linked_node_of_record(&self, file: &File) -> Option<NodeId> {
        let attr = os::stat(file).ok().filter(|attr| attr.named)?;
        let Record { tenant, key, origin, kind, .. } = record_of(file)?;
        // Try several keys: the metadata may name a failed rename's target, or not yet reflect a directory's rename.
        let renaming = self.base.tenant_epoch(&tenant).ok()?.relocation.current_rename_step();
        let keys = [key].into_iter().chain(origin);
        let keys =
            keys.flat_map(|key| [renaming.as_ref().and_then(|it| it.apply(&key, kind)), Some(key)]).flatten();
        let is_it = |id: &NodeId| {
            let record = self.attributes.open_record_for_attributes(*id).ok().flatten();
            record.and_then(|record| os::stat(&record).ok()).is_some_and(|it| it.ino == attr.ino)
        };
        keys.filter_map(|key| self.records.find_key(&tenant, &key).ok()?).find(is_it)
    }
}
