//! The last steps of every open: register the inode's backing file, add the handle, and choose its FOPEN flags.
//!
//! # Memory that cannot be pinned (docs/reference/files.md)
//!
//! Some drivers give a program host memory that the kernel cannot pin, and O_DIRECT with such memory fails
//! with EFAULT, as on ext4.
//! The usual put and get without O_DIRECT take any memory: a put that creates a named file with O_WRONLY, and a get of a
//! value that nobody writes.
//! These calls can fail with EFAULT even without O_DIRECT:
//!
//! - On any mount: calls on a discarded value, or on an overwrite that
//!   [shares the old inode](writing.md#two-values-on-one-inode).
//!   An overwrite also does so through `/proc/self/fd`, or if the daemon cannot see the writer's process.
//! - With passthrough: writes with O_SYNC or O_DSYNC, in a tenant that never evicts, or on a nearly full disk.
//!   The same holds for an edit of a key with a pin or a checksum, and after an open with O_DIRECT under
//!   `--direct-io lenient`.
//! - Without passthrough or with checksums, from Linux 6.6 on: writes with O_RDWR, O_APPEND or O_TMPFILE, edits in place,
//!   and reads of a file that is empty, unlinked or being written.
//!   With `--uncached-writes`, this holds for every write.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use fuser::{FileAttr, FileHandle, FopenFlags, Generation, ReplyCreate, ReplyOpen};

use super::FileOpener;
use crate::error::{Error, Result};
use crate::format::legacy::Span;
use crate::fuse::ZERO_TTL;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::progress::SequentialReadDetector;
use crate::fuse::open_files::table::{Handle, OpenInode};
use crate::fuse::open_files::value_file::ValueFile;
use crate::fuse::publisher::guards::InodeOpenCountGuard;
use crate::fuse::reply::{Answer, errno};
use crate::fuse::takeover::backings::RegisteredBackingFile;
use crate::fuse::writes::state::{WriteEvent, WriteState, WrittenInode};
use crate::fuse::writes::{EntryName, OpenFileFlags, rules};
use crate::key::is_temporary_name;
use crate::os::backing::BackingFileRegistrar;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::space::allocator::growth::StagedGrowth;
use crate::store::{NodeId, Staged};

/// The room that a write-only file must be able to get for its writes to use passthrough. A shell's builtin writes far less.
const ROOM_FOR_UNSEEN_WRITES_BYTES: u64 = 16 << 20;

/// The reply to an open or a create: the two differ in the attributes that a create carries.
pub(super) enum OpenReply {
    Open(ReplyOpen),
    Create(ReplyCreate),
    /// For tests, which open files without a kernel.
    #[cfg(test)]
    Nobody,
}

impl Answer<OpenedFile> for OpenReply {
    fn answer(self, opened: Result<OpenedFile>) {
        let backing = opened.as_ref().ok().and_then(|opened| opened.handle.open.backing.as_ref());
        match (self, &opened, backing) {
            (OpenReply::Open(r), Err(e), _) => r.error(errno(e)),
            (OpenReply::Open(r), Ok(o), None) => r.opened(o.fh, o.flags),
            (OpenReply::Open(r), Ok(o), Some(backing)) => {
                r.send_with_backing(backing.number(), |r, id| r.opened_passthrough(o.fh, o.flags, id))
            }
            (OpenReply::Create(r), Err(e), _) => r.error(errno(e)),
            (OpenReply::Create(r), Ok(o), None) => r.created(&o.ttl, &o.attr, Generation(0), o.fh, o.flags),
            (OpenReply::Create(r), Ok(o), Some(backing)) => r.send_with_backing(backing.number(), |r, id| {
                r.created_passthrough(&o.ttl, &o.attr, Generation(0), o.fh, o.flags, id)
            }),
            #[cfg(test)]
            (OpenReply::Nobody, ..) => {}
        }
    }
}

/// The caller, the flags and the reply of an OPEN or a CREATE.
#[derive(Clone, Copy)]
pub(super) struct OpenRequest<'a> {
    pub(super) who: Caller,
    pub(super) flags: OpenFileFlags,
    pub(super) reply: &'a OpenReply,
}

impl OpenRequest<'_> {
    pub(super) fn is_create(self) -> bool {
        matches!(self.reply, OpenReply::Create(_))
    }
}

/// What a new handle may do with its value.
pub(super) enum HandleAccess {
    Read,
    /// Edit this published file in place.
    Edit(Arc<File>),
    /// Write a staged value, whose count of handles already includes the new handle.
    Write(Arc<PendingWrite>),
}

/// Whether the kernel may read and write a file without the daemon.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Passthrough {
    Allowed,
    Refused,
}

impl FileOpener {
    /// Registers a file with the kernel for passthrough. Where that fails, the daemon copies from then on.
    fn register_passthrough_backing(&self, op: OpenRequest, file: &File) -> Option<RegisteredBackingFile> {
        let backing = match op.reply {
            _ if !self.shared.opens.is_passthrough_enabled() => return None,
            OpenReply::Open(r) => RegisteredBackingFile::register(self.backings.get(), r, file),
            OpenReply::Create(r) => RegisteredBackingFile::register(self.backings.get(), r, file),
            #[cfg(test)]
            OpenReply::Nobody => return None,
        };
        if let Err(e) = &backing
            && !matches!(e.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM))
            && !self.shared.gate.is_closed()
        {
            log::warn!("kernel passthrough does not work here ({e}); the daemon copies the data from now on");
            self.shared.opens.set_passthrough(false);
        }
        backing.ok()
    }

    pub(super) fn new_inode(
        &self,
        node: NodeId,
        tenant_epoch: Arc<TenantEpoch>,
        file: ValueFile,
    ) -> OpenInode {
        let _kept_open = self.store.tree.count_as_open(node);
        let (span, moved, backing, writing, uses) = Default::default();
        OpenInode { node, _kept_open, tenant_epoch, file, span, moved, backing, writing, uses }
    }

    /// Counts one more open of an inode. The first open registers `file` for passthrough, if that is allowed.
    pub(super) fn count_inode_open(
        &self,
        op: OpenRequest,
        id: NodeId,
        file: &Arc<File>,
        span: Option<Span>,
        passthrough: Passthrough,
    ) -> Result<InodeOpenCountGuard<'_>> {
        self.publisher.count_inode_open(id, None).or_else(|_| {
            let inode = self.new_inode(id, self.store.tenant_epoch_of(id)?, Arc::clone(file).into());
            let may_pass = passthrough == Passthrough::Allowed && span.is_none();
            let backing = if may_pass { self.register_passthrough_backing(op, file) } else { None };
            self.publisher.count_inode_open(id, Some(&Arc::new(OpenInode { span, backing, ..inode })))
        })
    }

    /// Adds a newly staged value to the table of writes, with the caller as its opener.
    pub(super) fn begin_write(
        &self,
        op: OpenRequest,
        staged: Staged,
        name: EntryName,
        inode: WrittenInode,
    ) -> Arc<PendingWrite> {
        let processes = &self.shared.opens.processes;
        let opener = processes.verified_process(op.who);
        let writing = self.shared.writes.begin(
            staged,
            WriteState::new(name, inode, opener, op.who.tid, op.flags),
            processes,
        );
        // A virus scanner may look a name up before opening it. So once a scanner is seen, expect it on every new file.
        if self.has_scanner.load(Ordering::Relaxed) {
            writing.apply_event(WriteEvent::Scanned);
        }
        if processes.is_io_worker(op.who) {
            writing.watch_opener_exit(opener);
        }
        writing
    }

    /// Lets a write be found by its name, and tells it and the caller's other writes of that name of each other.
    pub(super) fn list_under_name(&self, who: Caller, writing: &PendingWrite) {
        let at = writing.target_name();
        let is_rival = |other: &Arc<PendingWrite>| other.is_opener(who) && other.closed_at().is_none();
        for other in self.shared.writes.staged_under_name(at.dir, &*at.name).into_iter().filter(is_rival) {
            other.apply_event(WriteEvent::Rivalled(writing.node));
            writing.apply_event(WriteEvent::Rivalled(other.node));
        }
        self.shared.writes.index_by_name(writing.node);
    }

    /// Opens a staged value on a new inode, and counts a lookup of that inode.
    pub(super) fn open_staged_on_new_inode(
        &self,
        op: OpenRequest,
        writing: &Arc<PendingWrite>,
    ) -> Result<OpenedFile> {
        let id = writing.node;
        let file = writing.file.file_after_write_blocking();
        let stored = crate::os::stat(&**file)?;
        let attr = self.view.value_attr(id, stored, !writing.state(WriteState::is_unnamed));
        let may_lack_room = || {
            let growth = StagedGrowth { bytes: ROOM_FOR_UNSEEN_WRITES_BYTES, uid: stored.uid };
            !writing.is_for_new_key() || self.store.writer.require_room_to_publish(id, growth).is_err()
        };
        let must_see_writes = self.store.reader.keeps_checksums()
            || !op.flags.reads() && writing.state(rules::is_close_maybe_unchecked) && may_lack_room();
        let backing = if must_see_writes { None } else { self.register_passthrough_backing(op, file) };
        backing.as_ref().inspect(|_| writing.staged.lock().leave_to_kernel());
        let inode = self.new_inode(id, Arc::clone(&writing.tenant_epoch), writing.file.clone());
        let inode = Arc::new(OpenInode { backing, writing: Some(Arc::clone(writing)), ..inode });
        let open =
            self.lookups.with_raised_count(id, || self.publisher.count_inode_open(id, Some(&inode)))?;
        Ok(self.add_handle(op, open, HandleAccess::Write(Arc::clone(writing)), attr))
    }

    /// Adds a handle that reads, or edits in place.
    pub(super) fn add_read_or_edit_handle(
        &self,
        op: OpenRequest,
        open: InodeOpenCountGuard,
        access: HandleAccess,
    ) -> Result<OpenedFile> {
        let attr = self.view.attr_of_open_inode(&open)?.attr;
        let edits = matches!(access, HandleAccess::Edit(_));
        // An empty value may be a lock file, so it is protected from eviction. A staged value cannot be evicted anyway.
        if attr.nlink > 0
            && attr.size == 0
            && !edits
            && open.staged_write().is_none()
            && !self.publisher.protect_from_eviction(&open)
        {
            return Err(Error::retryable_after_lost_race());
        }
        open.uses.edits.fetch_add(edits.into(), Ordering::Relaxed);
        if edits {
            self.publisher.note_temp_file_reopened(open.node);
        }
        if edits || attr.nlink == 0 {
            // The kernel's cached attributes may miss writes through a map, or have the length of the key's newer value.
            self.shared.cache.invalidate_attributes(open.node);
        }
        Ok(self.add_handle(op, open, access, attr))
    }

    pub(super) fn add_handle(
        &self,
        op: OpenRequest,
        open: InodeOpenCountGuard,
        access: HandleAccess,
        attr: FileAttr,
    ) -> OpenedFile {
        let (file, writing, edits) = match access {
            HandleAccess::Read => (open.file.clone(), None, None),
            HandleAccess::Edit(file) => (open.file.with_other_descriptor(file), None, Some(open.node)),
            HandleAccess::Write(writing) => (writing.file.clone(), Some(writing), None),
        };
        let may_outgrow = |id| {
            self.store
                .allocator
                .require_edited_size_within_quota(id, attr.size.saturating_add(ROOM_FOR_UNSEEN_WRITES_BYTES))
                .is_err()
        };
        let is_short_of_room = !op.flags.reads() && edits.is_some_and(may_outgrow);
        let can_overwrite = edits.is_some() && attr.size > 0 && !op.flags.has(libc::O_APPEND);
        let checksum_before_edit = edits.and_then(|id| self.store.editor.checksum_before_edit(id));
        if op.flags.reads() && open.backing.is_some() {
            // A memory map can change the file unseen.
            checksum_before_edit.iter().for_each(|before| before.outdate());
        }
        let client = self.shared.opens.client_of_caller(op.who);
        let opened_by = op.who.tid;
        let progress = SequentialReadDetector::default();
        let handle = Arc::new(Handle {
            open: open.pass_count_to_handle(),
            file,
            writing,
            edits,
            mtime_before_overwrite: can_overwrite.then_some(attr.mtime),
            is_short_of_room,
            checksum_before_edit,
            client,
            opened_by,
            progress,
        });
        // Set before `cache_flags`, so that revoking the file's descriptors knows of this reader or sees its READs.
        handle.open.uses.cut.is_readable.fetch_or(op.flags.reads(), Ordering::SeqCst);
        let appends = op.flags.writes() && op.flags.has(libc::O_APPEND) && !op.flags.truncates();
        handle.open.uses.is_appended_to.fetch_or(appends, Ordering::Relaxed);
        // An O_TMPFILE file needs no FLUSH, since no close publishes it.
        let is_unnamed = !self.publisher.has_fsync_durability()
            && handle.writing.as_ref().is_some_and(|w| w.state(WriteState::is_unnamed));
        let needs_flush = op.flags.writes() && !is_unnamed;
        // Added before `cache_flags` runs, so that an overwrite waits for every reader that may use the page cache.
        let fh = FileHandle(self.shared.opens.add_handle(&handle, needs_flush));
        self.shared.opens.activity.record_tenant_use(handle.open.tenant_epoch.number, Instant::now());
        let reads_through_daemon = op.flags.reads() && handle.open.backing.is_none();
        if reads_through_daemon && op.flags.has(libc::O_DIRECT) && handle.writing.is_none() {
            self.shared.opens.unread.add(handle.read_ahead_batch_member(fh.0));
        }
        let attr = if op.is_create() {
            self.view.attr_keeping_length_of_open_inode(handle.open.node, attr, None)
        } else {
            attr
        };
        let flush = if needs_flush { FopenFlags::empty() } else { FopenFlags::FOPEN_NOFLUSH };
        let flags = self.cache_flags(&handle, op.flags, attr.size) | flush;
        OpenedFile { attr, fh, flags, ttl: ZERO_TTL, handle }
    }

    /// Chooses whether a handle bypasses passthrough and the page cache, keeps the cached pages, or drops them.
    fn cache_flags(&self, handle: &Handle, flags: OpenFileFlags, size_bytes: u64) -> FopenFlags {
        let open = &handle.open;
        // Cached pages may be stale if the file can also be changed by passthrough, or was unlinked or replaced.
        let is_passed_by = || {
            self.shared.opens.is_passthrough_enabled() && open.span.is_none()
                || !self.store.node(open.node).is_named
        };
        match open.backing {
            // The backing file and the page cache of a shared inode hold the old value.
            _ if handle.is_overwriting_through_old_inode() => FopenFlags::FOPEN_DIRECT_IO,
            _ if open.uses.has_foreign_backing.load(Ordering::Relaxed) => FopenFlags::FOPEN_DIRECT_IO,
            Some(_) if handle.is_short_of_room || open.uses.cut.cause.get().is_some() => {
                FopenFlags::FOPEN_DIRECT_IO
            }
            Some(_) if handle.checksum_before_edit.is_some() && !flags.reads() => FopenFlags::FOPEN_DIRECT_IO,
            Some(_) if flags.writes() && self.must_route_writes_through_daemon(open, flags) => {
                FopenFlags::FOPEN_DIRECT_IO
            }
            None if self.must_bypass_page_cache(open, flags) => FopenFlags::FOPEN_DIRECT_IO,
            // Bypass the cache for an empty value's reader: an overwrite would share its inode, length and page cache.
            None if size_bytes == 0 && !flags.writes() && self.shared.cache.supports_direct_io_mmap() => {
                FopenFlags::FOPEN_DIRECT_IO
            }
            None if !is_passed_by() => FopenFlags::FOPEN_KEEP_CACHE,
            Some(_) | None => FopenFlags::empty(),
        }
    }

    /// Whether a descriptor's writes go through the daemon although its inode is passed through.
    fn must_route_writes_through_daemon(&self, open: &OpenInode, flags: OpenFileFlags) -> bool {
        // With passthrough, O_DIRECT has the alignment rules of the store's filesystem and cannot be switched off.
        let any_length = flags.has(libc::O_DIRECT) && !self.has_native_direct_io.load(Ordering::Relaxed);
        // dd(1) does switch it off, and closes the file after the failure. Only a rename publishes a temporary file.
        let is_like_dd = |write: &WriteState| {
            flags.has(libc::O_DIRECT) && flags.truncates() && !is_temporary_name(&write.name.name)
        };
        open.staged_write().is_some_and(|writing| {
            any_length || !writing.integrity.allows_passthrough() || writing.state(is_like_dd)
        })
            // A published value that is opened with O_RDWR keeps passthrough, since programs such as NIXL only read it.
            || any_length && !flags.reads()
            // O_DSYNC writes must reach the daemon: their sync publishes the value, and is noted in its record.
            || flags.has(libc::O_DSYNC)
            // In a tenant that never evicts, a write that exceeds the quota must be refused before it happens.
            || self.store.node(open.node).never_evicts
            // The same holds for a write that would cost a value its pin.
            || self.store.node(open.node).is_pinned
    }

    /// Whether a descriptor must bypass the page cache. The kernel unlocks a changed page before the daemon has the change, and a
    /// read at that moment would cache the old bytes.
    fn must_bypass_page_cache(&self, open: &OpenInode, flags: OpenFileFlags) -> bool {
        // Write-only opens of staged values use the page cache: uncached writes get EFAULT if memory cannot be pinned.
        let only_makes = !flags.reads() && !flags.has(libc::O_APPEND) && open.staged_write().is_some();
        let writes_cached = only_makes && !self.has_uncached_writes.load(Ordering::Relaxed);
        // This value may still be written through another inode: that of the old value which it has replaced.
        let is_written = || open.has_writers() || self.shared.writes.is_open(open.node);
        // If the key now names a newer value, the kernel may have cached that value's length for this old inode.
        let may_mislead = || is_written() && !writes_cached || !self.store.node(open.node).is_named;
        self.shared.cache.was_opened_for_overwrite(open.node)
            || self.shared.cache.supports_direct_io_mmap() && may_mislead()
    }
}
