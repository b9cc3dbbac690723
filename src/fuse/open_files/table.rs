//! The tables of open files: an [`OpenInode`] for each inode that the kernel has open, and a [`Handle`] for each open file.
//!
//! INVARIANT: all simultaneous opens of an inode carry the one backing id of its `OpenInode` (the kernel answers EIO
//! otherwise); it lives until the last RELEASE.

use std::fs::File;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use fuser::FileHandle;
use hashbrown::HashMap;

use crate::error::{Error, Kind, Result};
use crate::format::legacy::Span;
use crate::fuse::caller::{Caller, CallerProcessCache};
use crate::fuse::inodes::incarnation::{Incarnation, earlier_daemon_error};
use crate::fuse::inodes::open_files::JournaledOpenFile;
use crate::fuse::open_files::activity::RecentTenantActivity;
use crate::fuse::open_files::batch::{ReadAheadBatchMember, UnreadDirectIoFiles};
use crate::fuse::open_files::mapped_pages::{MappedPages, MappedPagesInodeId};
use crate::fuse::open_files::parts::{ReadAheadParts, ReadStreamId};
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::progress::SequentialReadDetector;
use crate::fuse::open_files::value_file::ValueFile;
use crate::fuse::takeover::backings::RegisteredBackingFile;
use crate::fuse::writes::state::LastCloseProgress;
use crate::key::Tenant;
use crate::os::descriptor_shares::{FileOpenerIdentity, OpenFileCounts};
use crate::os::{self, process};
use crate::store::NodeId;
use crate::store::base::disk::checksum::ChecksumBeforeEdit;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::open_nodes::OpenGuard;
use crate::store::base::open_writes::StagedState;
use crate::store::values::survivors::Survivors;
use crate::store::values::survivors::descriptors::OpenFile;
use crate::sync::Mutex;

/// The state that all handles of one inode share.
pub(crate) struct OpenInode {
    pub(crate) node: NodeId,
    /// Tells the store that the node is open, so that its space does not count as free.
    pub(crate) _kept_open: OpenGuard,
    /// The tenant and the epoch that the node was in when it was opened.
    pub(crate) tenant_epoch: Arc<TenantEpoch>,
    /// What the kernel's inode is backed by: the record, or the staged value that created the inode.
    pub(crate) file: ValueFile,
    /// The value's range in `file`, if the file holds more than this value. Such an inode never uses passthrough.
    pub(crate) span: Option<Span>,
    /// The store's own record of the value, if it was copied from an attached directory after the inode was opened.
    pub(crate) moved: OnceLock<Arc<File>>,
    pub(crate) backing: Option<RegisteredBackingFile>,
    /// The write that created this inode, if the inode has been open ever since.
    pub(crate) writing: Option<Arc<PendingWrite>>,
    pub(crate) uses: OpenInodeUsage,
}

/// The counts and flags of an open inode that change while it is open.
#[derive(Default)]
pub(crate) struct OpenInodeUsage {
    opens: AtomicU32,
    /// Handles that only read.
    readers: AtomicU32,
    /// Handles that edit in place.
    pub(crate) edits: AtomicU32,
    /// A handle has been opened with O_APPEND since the inode was opened.
    pub(crate) is_appended_to: AtomicBool,
    /// The value has been changed in place since the inode was opened.
    pub(crate) was_edited: AtomicBool,
    /// The inode's value was empty when it was opened, and is protected from eviction as a possible lock file.
    pub(crate) is_protected: AtomicBool,
    /// The kernel's inode has an earlier daemon's backing file or cached pages, which are not those of `file`.
    pub(crate) has_foreign_backing: AtomicBool,
    /// The inode's line in the journal for the next daemon.
    pub(crate) journaled: Mutex<Option<JournaledOpenFile>>,
    pub(crate) cached_pages: Mutex<MappedPagesInodeId>,
    pub(crate) cut: DescriptorRevocationState,
    /// Detects whether the READs that fill the inode's page cache are sequential.
    pub(crate) fills: SequentialReadDetector,
    /// Whether the record was missing from the store's page cache at the first request that filled the inode's cache.
    pub(crate) is_cold: OnceLock<bool>,
}

/// How far the daemon has come in revoking an inode's descriptors after its value was discarded (`cut_off/`).
#[derive(Default)]
pub(crate) struct DescriptorRevocationState {
    /// The inode has had a handle that can read.
    pub(crate) is_readable: AtomicBool,
    /// The value's state, set once the thread that watches the growth of written files has discarded the value.
    pub(crate) cause: OnceLock<Arc<StagedState>>,
    pub(crate) are_writes_refused: AtomicBool,
    /// No read succeeds any more, so the file may be truncated.
    pub(crate) is_revoked: AtomicBool,
    pub(crate) is_under_way: AtomicBool,
    pub(crate) has_failed: AtomicBool,
}

impl OpenInode {
    /// The write that created this inode, while its value is neither published nor discarded.
    pub(crate) fn staged_write(&self) -> Option<&Arc<PendingWrite>> {
        self.writing.as_ref().filter(|w| w.is_staged())
    }

    /// Fails if a removal has deleted the inode's value, or is about to.
    pub(crate) fn check_not_deleted_by_removal(&self) -> Result<()> {
        self.tenant_epoch.fence.admits(self.tenant_epoch.epoch)
    }

    /// Refuses to edit a `record` that a rename has copied since the inode was opened: the kernel would go on using the old copy.
    pub(crate) fn require_same_record_file(&self, record: &File) -> Result<()> {
        if self.span.is_some() || os::stat(&**self.file.file_without_waiting())?.ino == os::stat(record)?.ino
        {
            return Ok(());
        }
        // The request may be retried, because the last close of the old copy may be about to arrive.
        Err(Error::new(Kind::Locked, "a rename has copied the value, and the old copy is still open")
            .marked_as_retryable())
    }

    /// Notes that the inode's value is about to change in place.
    pub(crate) fn note_in_place_edit(&self) {
        self.uses.was_edited.store(true, Ordering::SeqCst);
    }

    pub(crate) fn has_readers(&self) -> bool {
        self.uses.readers.load(Ordering::Relaxed) > 0
    }

    pub(crate) fn has_other_opens(&self) -> bool {
        self.uses.opens.load(Ordering::Relaxed) > 1
    }

    /// Whether a writer has the inode open, so that its attributes may change without a request.
    pub(crate) fn has_writers(&self) -> bool {
        self.uses.edits.load(Ordering::Relaxed) > 0 || self.is_being_created()
    }

    /// Whether a descriptor can change the inode's published value.
    pub(crate) fn is_written_in_place(&self) -> bool {
        self.uses.edits.load(Ordering::Relaxed) > 0
            || self.writing.as_ref().is_some_and(|w| w.state(|write| write.is_open()))
    }

    /// Whether the write that created the inode has yet to finish its last close.
    pub(crate) fn is_being_created(&self) -> bool {
        self.writing.as_ref().is_some_and(|w| w.state(|write| write.last_close != LastCloseProgress::Done))
    }
}

/// An open file, from its OPEN or CREATE to its RELEASE.
pub(crate) struct Handle {
    pub(crate) open: Arc<OpenInode>,
    /// What this handle reads and writes.
    pub(crate) file: ValueFile,
    /// The new value that this handle writes.
    pub(crate) writing: Option<Arc<PendingWrite>>,
    /// The node that this handle edits in place.
    pub(crate) edits: Option<NodeId>,
    /// The modification time at the open, if the handle can write over content that the file had then.
    pub(crate) mtime_before_overwrite: Option<SystemTime>,
    /// The handle only writes, in place, and its quota is near. A shell would not notice an error of the close.
    pub(crate) is_short_of_room: bool,
    pub(crate) checksum_before_edit: Option<Arc<ChecksumBeforeEdit>>,
    pub(crate) client: FileOpenerIdentity,
    /// The id of the thread that opened the file.
    pub(crate) opened_by: u32,
    /// Follows the handle's O_DIRECT reads, to decide on read-ahead.
    pub(crate) progress: SequentialReadDetector,
}

impl Handle {
    /// Whether the handle writes a new value through the old value's inode.
    pub(crate) fn is_overwriting_through_old_inode(&self) -> bool {
        self.written_node() != self.open.node
    }

    /// Refuses to grow the handle's value to `size_bytes` without data, as a program does before it maps the file, if that
    /// map would show another value. With passthrough, a map of a shared inode is one of the inode's own file.
    pub(crate) fn refuse_growth_for_map(&self, size_bytes: u64) -> Result<()> {
        let maps_other = self.is_overwriting_through_old_inode() && self.open.backing.is_some();
        let grows = |writing: &&Arc<PendingWrite>| {
            maps_other && writing.state(|write| write.is_read_write) && size_bytes > writing.attr().size_bytes
        };
        let Some(writing) = self.writing.as_ref().filter(grows) else { return Ok(()) };
        let e = Error::new(Kind::Locked, "the file cannot be mapped, since another program has the key open");
        writing.integrity.mark_failed_with_cause(&e);
        Err(e)
    }

    pub(crate) fn only_reads(&self) -> bool {
        self.writing.is_none() && self.edits.is_none()
    }

    /// The node whose value the handle writes, staged or published.
    pub(crate) fn written_node(&self) -> NodeId {
        self.writing.as_ref().map_or(self.open.node, |writing| writing.node)
    }

    /// The handle's own write, or else the write that created its inode.
    pub(crate) fn pending_write(&self) -> Option<&Arc<PendingWrite>> {
        self.writing.as_ref().or(self.open.writing.as_ref())
    }

    /// Returns the handle's file for a change of its data. If the handle edits a value in place, notes that on the inode.
    pub(crate) fn file_to_change(&self) -> Result<&Arc<File>> {
        if self.edits.is_some() {
            self.open.note_in_place_edit();
        }
        self.checksum_before_edit.iter().for_each(|before| before.outdate());
        self.file.file_after_write_if_may_block()
    }

    /// The handle's place among the O_DIRECT files that its thread has opened. `number` is the handle's own number.
    pub(crate) fn read_ahead_batch_member(&self, number: u64) -> ReadAheadBatchMember {
        ReadAheadBatchMember { tenant: self.open.tenant_epoch.number, thread: self.opened_by, handle: number }
    }

    /// Fails if the handle's file is a staged value that may have lost data, or a discarded value that is being emptied.
    pub(crate) fn require_no_lost_data(&self) -> Result<()> {
        let cut = &self.open.uses.cut;
        if let Some(state) = cut
            .cause
            .get()
            .filter(|_| cut.is_revoked.load(Ordering::SeqCst) && !self.is_overwriting_through_old_inode())
        {
            return Err(state.failure_error());
        }
        self.pending_write().map_or(Ok(()), |write| write.integrity.require_no_data_lost())
    }

    /// The node whose published value the handle may change in place.
    pub(crate) fn node_edited_in_place(&self) -> Option<NodeId> {
        let is_published = |w: &PendingWrite| !w.is_staged() && w.integrity.is_published();
        self.edits.or_else(|| self.writing.as_ref().filter(|w| is_published(w)).map(|w| w.node))
    }

    /// Fails if the handle may write and a removal has cancelled it. Readers go on undisturbed.
    pub(crate) fn check_not_cancelled_by_removal(&self) -> Result<()> {
        match (&self.writing, self.edits) {
            (Some(writing), _) => writing.check_not_cancelled_by_removal(),
            (None, Some(_)) => self.open.check_not_deleted_by_removal(),
            (None, None) => Ok(()),
        }
    }

    /// Whether the handle would stop working without this daemon. Only a reader with passthrough would not.
    fn needs_daemon(&self) -> bool {
        !self.only_reads() || self.open.backing.is_none()
    }

    /// Describes, for the log, an open file whose reads or writes depend on this daemon.
    fn describe(&self) -> String {
        let Some(writing) = &self.writing else {
            let how = if self.only_reads() { "the daemon reads for a program" } else { "is edited in place" };
            return format!("a file that {how}");
        };
        let write = writing.state(Clone::clone);
        let named = |pid| format!("{pid} ({})", process::program(pid).unwrap_or_default());
        let by = write.openers.iter().map(|opener| named(opener.pid)).collect::<Vec<_>>().join(", ");
        let name = if write.is_unnamed() {
            "an unnamed file".into()
        } else {
            String::from_utf8_lossy(&write.name.name)
        };
        format!("{name} of tenant {}, which process {by} writes", writing.tenant_epoch.tenant)
    }
}

#[derive(Default)]
struct OpenInodeAndHandleMaps {
    nodes: HashMap<NodeId, Arc<OpenInode>>,
    handles: HashMap<u64, Arc<Handle>>,
    next_handle: u64,
    clients: OpenFileCounts,
}

tables!(OpenInodeAndHandleMaps { nodes, handles, clients });

/// Marks the number of a handle with FOPEN_NOFLUSH, which Linux ignores before 5.16. A later daemon can read the mark too.
pub(crate) const NO_FLUSH_BIT: u64 = 1 << 55;

/// The open inodes and handles of the mount, and their read-ahead state.
#[derive(Default)]
pub(crate) struct OpenFileTable {
    tables: Mutex<OpenInodeAndHandleMaps>,
    incarnation: Incarnation,
    pub(crate) processes: Arc<CallerProcessCache>,
    pub(crate) mapped: MappedPages,
    pub(crate) parts: ReadAheadParts,
    pub(crate) unread: UnreadDirectIoFiles,
    /// Whether the kernel's read-ahead window was widened, so that it reads 1 MiB for a page fault (`read_window.rs`).
    pub(in crate::fuse) has_wide_window: AtomicBool,
    pub(in crate::fuse) activity: RecentTenantActivity,
    /// Whether new opens may use passthrough.
    passthrough: AtomicBool,
}

tables!(OpenFileTable { tables, processes, mapped, parts, unread });

impl OpenFileTable {
    pub(crate) fn new(incarnation: Incarnation) -> Self {
        OpenFileTable { incarnation, ..OpenFileTable::default() }
    }

    /// Fails with EMFILE if opening `file` has taken a descriptor that must be left for closes or for other clients.
    pub(in crate::fuse) fn check_descriptor_limit(&self, who: Caller, file: &File) -> Result<()> {
        let client = self.client_of_caller(who);
        let mut tables = self.tables.lock();
        tables.clients.count_free_descriptors(file).and_then(|free| tables.clients.may_open(client, free))
    }

    pub(crate) fn client_of_caller(&self, who: Caller) -> FileOpenerIdentity {
        FileOpenerIdentity {
            process: self.processes.unverified_process(who).pid,
            uid: self.processes.unverified_uid(who),
        }
    }

    pub(crate) fn is_passthrough_enabled(&self) -> bool {
        self.passthrough.load(Ordering::Relaxed)
    }

    pub(crate) fn set_passthrough(&self, is_used: bool) {
        self.passthrough.store(is_used, Ordering::Relaxed);
    }

    /// Returns the handle that a request names, or the error to answer with.
    pub(crate) fn require_handle(&self, fh: FileHandle) -> Result<Arc<Handle>> {
        self.handle(fh.0).ok_or_else(|| self.unknown_handle_error(fh.0))
    }

    /// The error for an unknown handle number, which depends on whether an earlier daemon gave the number out.
    fn unknown_handle_error(&self, number: u64) -> Error {
        match self.incarnation.untag_own_number(number) {
            Some(_) => Error::new(Kind::Io(libc::EBADF), "no such open file"),
            None => earlier_daemon_error(),
        }
    }

    pub(crate) fn open_inode_of(&self, id: NodeId) -> Option<Arc<OpenInode>> {
        self.tables.lock().nodes.get(&id).cloned()
    }

    /// Counts one more open of a node, and returns its entry. If the node is not open yet, `fresh` becomes the entry.
    pub(crate) fn count_open(&self, id: NodeId, fresh: Option<&Arc<OpenInode>>) -> Option<Arc<OpenInode>> {
        let mut tables = self.tables.lock();
        let open = Arc::clone(tables.nodes.get(&id).or(fresh)?);
        if open.uses.opens.fetch_add(1, Ordering::Relaxed) == 0 {
            tables.nodes.insert(id, Arc::clone(&open));
        }
        Some(open)
    }

    /// Counts one open fewer, and returns whether it was the last. The last one removes the entry with its backing id.
    pub(crate) fn count_close(&self, open: &OpenInode) -> bool {
        let mut tables = self.tables.lock();
        let was_last =
            open.uses.opens.fetch_sub(1, Ordering::Relaxed) == 1 && tables.nodes.remove(&open.node).is_some();
        drop(tables);
        if was_last && open.backing.is_none() {
            self.parts.release(ReadStreamId::Cache(open.node));
        }
        was_last
    }

    pub(crate) fn add_handle(&self, handle: &Arc<Handle>, needs_flush: bool) -> u64 {
        let mut tables = self.tables.lock();
        tables.next_handle += 1;
        let number = self
            .incarnation
            .tag_inode_or_handle_number(tables.next_handle | if needs_flush { 0 } else { NO_FLUSH_BIT });
        handle.open.uses.readers.fetch_add(handle.only_reads().into(), Ordering::Relaxed);
        tables.clients.adjust_count(handle.client, 1);
        tables.handles.insert(number, Arc::clone(handle));
        number
    }

    pub(crate) fn handle(&self, number: u64) -> Option<Arc<Handle>> {
        self.tables.lock().handles.get(&number).cloned()
    }

    pub(crate) fn take_handle(&self, number: u64) -> Option<Arc<Handle>> {
        let mut tables = self.tables.lock();
        let handle = tables.handles.remove(&number)?;
        handle.open.uses.readers.fetch_sub(handle.only_reads().into(), Ordering::Relaxed);
        tables.clients.adjust_count(handle.client, -1);
        drop(tables);
        if handle.open.backing.is_none() {
            self.unread.remove(handle.read_ahead_batch_member(number));
            self.parts.release(ReadStreamId::Direct(number));
        }
        Some(handle)
    }

    pub(crate) fn handles(&self) -> HashMap<u64, Arc<Handle>> {
        self.tables.lock().handles.clone()
    }

    /// The allocated bytes of unlinked files that are still open, of one tenant or of all. Their last close frees them.
    pub(crate) fn bytes_of_open_unlinked_files(&self, survivors: &Survivors, tenant: Option<&Tenant>) -> u64 {
        let handles = self.handles();
        let inherited = survivors.files_of(tenant);
        let mut files: HashMap<_, _> = inherited.iter().map(|(id, file)| (*id, file)).collect();
        for handle in
            handles.values().filter(|h| tenant.is_none_or(|tenant| h.open.tenant_epoch.tenant == *tenant))
        {
            files.insert(handle.open.node, handle.open.file.file_without_waiting());
            files.extend(
                handle.writing.as_ref().map(|writing| (writing.node, writing.file.file_without_waiting())),
            );
        }
        files.into_values().map(|file| os::unlinked_bytes(&**file)).sum::<u64>()
            + survivors.deleted_bytes_open_in_clients(tenant)
    }

    pub(crate) fn open_node_ids(&self) -> Vec<NodeId> {
        self.tables.lock().nodes.keys().copied().collect()
    }

    /// The open files that use passthrough.
    pub(crate) fn passthrough_files(&self) -> Vec<OpenFile> {
        let described = |open: &Arc<OpenInode>| OpenFile {
            id: open.node,
            file: Arc::clone(open.file.file_without_waiting()),
            can_read: open.uses.cut.is_readable.load(Ordering::SeqCst),
        };
        self.tables.lock().nodes.values().filter(|open| open.backing.is_some()).map(described).collect()
    }

    /// The numbers of the handles that would fail without this daemon, each with the thread that opened it.
    pub(crate) fn handles_needing_daemon(&self) -> Vec<(u64, u32)> {
        let tables = self.tables.lock();
        let served = tables.handles.iter().filter(|(_, handle)| handle.needs_daemon());
        served.map(|(number, handle)| (*number, handle.opened_by)).collect()
    }

    /// Describes each handle that needs the daemon, for the log when those handles are given up.
    pub(crate) fn describe_handles_needing_daemon(&self) -> Vec<String> {
        self.handles().values().filter(|handle| handle.needs_daemon()).map(|h| h.describe()).collect()
    }

    /// Discards every value that is still being written, when the mount ends.
    pub(crate) fn discard_all_pending_writes(&self) {
        let handles = std::mem::take(&mut self.tables.lock().handles);
        let writes = handles.values().flat_map(|h| h.writing.iter().chain(&h.open.writing));
        writes.for_each(|writing| writing.staged.lock().discard());
    }
}
