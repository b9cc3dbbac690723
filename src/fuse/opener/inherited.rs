//! Keeps the inodes that programs opened under earlier daemons, so that new opens of their names share their file locks.
//!
//! The daemon counts one open of each such inode, with its old number and its old backing file, until the kernel forgets
//! it. If the inode's file is not the key's record, as that of a lock file which was still staged, the inode is kept only if
//! it is locked. The daemon then serves all its reads and writes.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuser::INodeNo;
use hashbrown::HashMap;

use super::FileOpener;
use crate::error::Result;
use crate::fuse::inodes::incarnation::earlier_daemon_error;
use crate::fuse::inodes::open_files::JournaledOpenFile;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::takeover::backings::RegisteredBackingFile;
use crate::fuse::writes::state::{WriteEvent, WriteState, WrittenInode};
use crate::fuse::writes::{EntryName, OpenFileFlags, rules};
use crate::key::RecordKind;
use crate::os::process::Process;
use crate::os::{self, Attr};
use crate::store::NodeId;
use crate::workers::pool::PoolJobKind;

const PAUSE_PER_INHERITED_INODE: Duration = Duration::from_millis(10);

/// An inode that a program may still have open under an earlier daemon.
pub(super) enum InheritedOpen {
    Adopted(Arc<OpenInode>),
    /// A stand-in lacks the file, and keeps its line and its backing file for the store's daemon.
    PassedOn(JournaledOpenFile, Option<RegisteredBackingFile>),
}

impl FileOpener {
    /// Adopts the inodes that were open under the last daemon. Call this before the first request.
    pub(in crate::fuse) fn adopt_earlier_daemons_open_inodes(
        self: &Arc<Self>,
        is_stand_in: bool,
    ) -> Result<()> {
        let files = self.shared.inodes.earlier_daemons_open_files();
        let locked =
            if files.is_empty() { Default::default() } else { self.shared.cache.locked_inode_numbers()? };
        let mut numbers = HashMap::new();
        for file in files {
            let number = file.number();
            let backing = file.backing_id().map(|id| self.backings.get()?.take_over(id));
            let is_usable =
                !matches!(backing, Some(None)) && self.shared.cache.invalidate_if_kernel_has(number);
            let backing = backing.flatten();
            let is_locked = locked.contains(&number);
            let inode = is_usable.then(|| self.inode_to_adopt(&file, is_locked)).flatten();
            let kept = match inode.filter(|inode| !numbers.contains_key(&inode.node)) {
                Some(inode) => {
                    numbers.insert(inode.node, number);
                    *inode.uses.journaled.lock() = Some(file);
                    InheritedOpen::Adopted(
                        self.count_inherited_open(OpenInode { backing, ..inode }, is_locked),
                    )
                }
                None if is_usable && is_stand_in => InheritedOpen::PassedOn(file, backing),
                None => {
                    self.shared.inodes.journal_closed_file(&file);
                    backing.iter().for_each(RegisteredBackingFile::release_in_background);
                    continue;
                }
            };
            self.inherited.lock().insert(number, kept);
        }
        self.shared.inodes.adopt_file_numbers(numbers);
        let opener = Arc::downgrade(self);
        self.shared
            .workers
            .timer()
            .repeat(move || opener.upgrade()?.invalidate_entries_of_inherited_inodes());
        Ok(())
    }

    /// The node and the file that an inherited inode stands for, without a backing file.
    fn inode_to_adopt(&self, file: &JournaledOpenFile, is_locked: bool) -> Option<OpenInode> {
        let (parent, name) = file.parent_and_name()?;
        let dir = match is_locked {
            true => self.shared.inodes.node(INodeNo(parent)).ok(),
            false => self.shared.inodes.existing_directory(parent),
        };
        let at = EntryName { dir: dir?, name };
        let stored = self.open_stored_file(&at);
        let is_same_file = stored.as_ref().is_some_and(|(_, _, attr)| file.is_file(attr));
        let epoch = self.store.tenant_epoch_of(at.dir).ok()?.epoch;
        if !is_same_file && (!is_locked || self.store.node(at.dir).is_plain || file.is_removed(epoch)) {
            return None;
        }
        let inode = match stored
            .filter(|(_, _, attr)| is_same_file || attr.size_bytes <= rules::MAX_PID_FILE_BYTES)
        {
            Some((id, record, _)) => {
                self.new_inode(id, self.store.tenant_epoch_of(id).ok()?, Arc::new(record).into())
            }
            None => {
                let writing = self
                    .stage_in_place_of_lost_lock_file(file, at)
                    .inspect_err(|e| log::warn!("a file's lock no longer excludes other programs: {e}"))
                    .ok()?;
                let inode =
                    self.new_inode(writing.node, Arc::clone(&writing.tenant_epoch), writing.file.clone());
                OpenInode { writing: Some(writing), ..inode }
            }
        };
        // Nobody knows how many lookups the kernel has counted.
        self.store.tree.add_permanent_references(inode.node).ok()?;
        inode.uses.has_foreign_backing.store(!is_same_file, Ordering::Relaxed);
        Some(inode)
    }

    fn open_stored_file(&self, at: &EntryName) -> Option<(NodeId, File, Attr)> {
        let id = self.store.child(at.dir, &at.name)?;
        let node = self.store.node(id);
        if node.is_directory || node.is_attached {
            return None;
        }
        let record = self.store.attributes.open_record_for_attributes(id).ok()??;
        let attr = os::stat(&record).ok()?;
        Some((id, record, attr))
    }

    /// Stages an empty value that is never published, so that the name's writers find its inode.
    fn stage_in_place_of_lost_lock_file(
        &self,
        file: &JournaledOpenFile,
        at: EntryName,
    ) -> Result<Arc<PendingWrite>> {
        let staged = self.store.writer.stage(at.dir, &at.name, RecordKind::File, file.owner())?;
        let daemon = Process::of_thread(std::process::id());
        let inode = WrittenInode::Created { by_key: false };
        let state = WriteState::new(at, inode, daemon, daemon.pid, OpenFileFlags(libc::O_WRONLY));
        let writing = self.shared.writes.begin(staged, state, &self.shared.opens.processes);
        writing.apply_event(WriteEvent::KeptForLock);
        writing.integrity.mark_failed_with_cause(&earlier_daemon_error());
        self.shared.writes.index_by_name(writing.node);
        Ok(writing)
    }

    fn count_inherited_open(&self, inode: OpenInode, is_locked: bool) -> Arc<OpenInode> {
        inode.uses.cut.is_readable.store(true, Ordering::SeqCst);
        let open = Arc::new(inode);
        self.shared.opens.count_open(open.node, Some(&open));
        let is_empty = || self.view.stat_open_value(&open).is_ok_and(|attr| attr.size_bytes == 0);
        if open.writing.is_none() && (is_locked || is_empty()) {
            self.publisher.protect_from_eviction(&open);
        }
        open
    }

    /// Drops the name's cached entry, so that the kernel forgets the inode as soon as nobody has it open.
    fn invalidate_entry_of(&self, kept: &InheritedOpen) {
        let place = match kept {
            InheritedOpen::Adopted(open) => self
                .view
                .current_or_last_name(open.node)
                .map(|at| (self.shared.inodes.number(at.dir).0, at.name)),
            InheritedOpen::PassedOn(file, _) => file.parent_and_name(),
        };
        if let Some((parent, name)) = place {
            self.shared.cache.queue_invalidation_of_entry_in(INodeNo(parent), name);
        }
    }

    /// The timer's task, since a lookup can cache an inode again just before its last close. Returns the next pause.
    pub(crate) fn invalidate_entries_of_inherited_inodes(&self) -> Option<Duration> {
        let inherited = self.inherited.lock();
        inherited.values().for_each(|kept| self.invalidate_entry_of(kept));
        let count = u32::try_from(inherited.len()).ok().filter(|count| *count > 0)?;
        Some(Duration::from_secs(1) + PAUSE_PER_INHERITED_INODE * count)
    }

    /// Notes a RELEASE, which may be the last of an inherited inode.
    pub(crate) fn note_release_of_inode(&self, ino: INodeNo) {
        if let Some(kept) = self.inherited.lock().get(&ino.0) {
            self.invalidate_entry_of(kept);
        }
    }

    /// Ends the daemon's open of the inherited inodes among these, for which a FORGET has come, if the kernel has dropped them.
    pub(crate) fn end_forgotten_inherited_opens(&self, inodes: impl Iterator<Item = INodeNo>) {
        let mut inherited = self.inherited.lock();
        for ino in inodes {
            if inherited.contains_key(&ino.0)
                && !self.shared.cache.invalidate_if_kernel_has(ino.0)
                && let Some(kept) = inherited.remove(&ino.0)
            {
                self.end_inherited_open(kept);
            }
        }
    }

    /// The last descriptor of a deleted file frees its blocks, so this runs on the pool.
    fn end_inherited_open(&self, kept: InheritedOpen) {
        let publisher = Arc::clone(&self.publisher);
        let inodes = Arc::clone(&self.shared.inodes);
        self.shared.workers.run_job_of_kind(PoolJobKind::Free, move || match kept {
            InheritedOpen::Adopted(open) => {
                open.writing.iter().for_each(|writing| publisher.discard(writing));
                publisher.end_inode_open(&open);
            }
            InheritedOpen::PassedOn(file, backing) => {
                if !inodes.journal_closed_file(&file) {
                    backing.iter().for_each(RegisteredBackingFile::leave_to_next_daemon);
                }
            }
        });
    }
}
