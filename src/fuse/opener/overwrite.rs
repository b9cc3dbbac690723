//! OPEN with O_TRUNC of a key that exists: the new value goes to staging, and readers keep the old one until the close.
//!
//! The kernel treats an inode that is opened with O_TRUNC as empty, for its cache, its maps and copy_file_range(2). So the
//! writer gets its own inode: its open gets ESTALE, and the retry's lookup leads there. Other lookups find the old value.
//!
//! But file locks belong to the inode. So the writer of a possible lock file shares the old inode or another writer's
//! (`locks.rs`), as does a writer that cannot be retried. Its handle has `FOPEN_DIRECT_IO`, so that its writes come to the
//! daemon. At publication a new node takes the name, and the close is answered when the kernel has forgotten the old entry.
//!
//! # Races
//!
//! Until the writer of an overwrite closes the file, the new value is visible
//! only through the descriptors that the writing process has opened for writing. A system call that races
//! with the replacement acts on one complete value, either the old value or the new value.
//!
//! If a key is evicted while a process overwrites it, an unlink or rename of the key by that process fails
//! with ENOENT. The process's close still stores the new value under the key. The same happens if the key is
//! unlinked during the open that starts the overwrite.
//!
//! Two races can make the open of an overwrite fail:
//!
//! - If the key is unlinked and created again while the open is in progress, the kernel does not let fencefs
//!   use a new inode. The open then waits up to 1 s for the readers that use the page cache to close the
//!   file. An open with O_RDWR waits for all readers. If such a reader still has the file open after that
//!   second, the open fails with EBUSY.
//! - An open that races with a removal can fail with ESTALE.
//!
//! # Two values on one inode (docs/reference/writing.md)
//!
//! The writers of a file that may be a lock share one inode, for which the kernel keeps one length.
//! That is so if the key is locked, or if its value and those being written have at most 512 bytes at the open.
//! Until their last close, stat, sendfile, `copy_file_range` and memory maps can use another value's length or pages.
//! An open for reading can wait for 1 s, and a writer's ftruncate, fallocate or close can fail with EBUSY.
//! read(2) always returns the right bytes.
//!
//! To avoid all this, write a temporary file and rename it.
//!
//! # What a shared inode shows
//!
//! The new value shares its inode until the close with the *other value*, which is the key's current value or that of
//! another writer:
//!
//! - Empty key: The key's current value is empty.
//! - New key: Another process is writing the key. It has locked the file, or its value and the old one have at most 512 bytes.
//! - Short value: The key's current value has at most 512 bytes, nobody is reading it, the writer opens it
//!   with O_WRONLY, and the mount uses passthrough.
//!
//! In all three cases, these things can happen:
//!
//! - While the writer is in fallocate or ftruncate, stat and fstat can show other processes the length of the
//!   writer's value, or 0. They can also do so if the writer keeps a memory map after its close, until the
//!   writer calls msync or munmap.
//! - A write with `RWF_APPEND` can land at the offset where the other value ends. O_APPEND works correctly.
//!
//! With an empty key, these things can happen:
//!
//! - With passthrough, the writer cannot map the file if another descriptor had the key open first. Its
//!   ftruncate or fallocate fails with EBUSY, also with a new key.
//! - If the writer maps the file and a second process overwrites the key too, the writer's close fails with
//!   EBUSY.
//! - Data that the writer stores to its map after the close appears only at msync or munmap.
//!
//! With a new key, these things can happen:
//!
//! - If the first writer has published a value of more than 512 bytes, an open for reading waits up to 1 s
//!   for the second writer to close the file.
//! - `copy_file_range` can stop at the length of the other value.
//! - With passthrough, a memory map of the writer's /dev/fd/N shows the other value.
//! - Without passthrough, a writer that has mapped the file can get SIGBUS, or lose stores to the map, at the
//!   instant in which another process creates the same key.
//!
//! With an empty key or a new key, these things can happen if the mount has no passthrough or uses checksums:
//!
//! - sendfile can stop at the length of the other value, or send zeros.
//! - A reader can get SIGBUS from its memory map beyond the length of the other value.
//! - A write that follows the publication of the value reaches a reader's memory map some milliseconds late.
//!
//! With a short value, these things can happen:
//!
//! - stat and fstat in the writing process show the length of the new value.
//! - `copy_file_range` can stop at the length of the other value.
//! - A memory map or a read-only open of the writer's /dev/fd/N shows the old value.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::ReplyOpen;

use super::FileOpener;
use super::handles::{HandleAccess, OpenRequest, Passthrough};
use crate::at_once::require_blocking_allowed;
use crate::error::{Error, Kind, Result};
use crate::format::legacy::Span;
use crate::fuse::access::set_id;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::writes::EntryName;
use crate::fuse::writes::rules::{self, OverwriteInodeChoice, OverwriteOpenFacts, OverwriteRequestKind};
use crate::fuse::writes::state::{LastCloseProgress, TruncationTarget, WriteEvent, WriteState, WrittenInode};
use crate::fuse::writes::ticket::RetryRouteToInode;
use crate::key::RecordKind;
use crate::os::{self, Attr};
use crate::store::{NodeId, Owner, Staged};

/// How long an overwrite and the readers of the same inode wait for each other. A busy host may be slow to run them.
const SHARED_INODE_READERS_TIMEOUT: Duration = Duration::from_secs(1);
const READER_CLOSE_POLL_INTERVAL: Duration = Duration::from_micros(200);

/// An open value. `span` is the value's range in `file`, if the file holds more than this value.
pub(super) struct OpenValue {
    node: NodeId,
    pub(super) file: Arc<File>,
    attr: Attr,
    pub(super) span: Option<Span>,
}

impl OpenValue {
    pub(super) fn from_file(node: NodeId, file: &Arc<File>) -> Result<OpenValue> {
        Ok(OpenValue { node, attr: os::stat(&**file)?, file: Arc::clone(file), span: None })
    }
}

impl FileOpener {
    /// Opens the value of a node. Returns `None` if the node has lost its key.
    pub(super) fn value_of_node(&self, node: NodeId) -> Result<Option<OpenValue>> {
        let value = self.store.reader.open_without_hit(node, None)?;
        Ok(value.map(|value| OpenValue {
            node,
            file: Arc::new(value.file),
            attr: value.attr,
            span: value.span,
        }))
    }

    /// Opens the value that has replaced the node `id` under its key.
    pub(super) fn open_value_that_replaced(&self, op: OpenRequest, id: NodeId) -> Result<OpenValue> {
        let absent = if op.who.arrival == RetryRouteToInode::ByDescriptor {
            Error::no_key
        } else {
            Error::stale_inode
        };
        let next = self
            .value_of_node(self.store.tree.replacing_node_of_same_kind(id).ok_or_else(absent)?)?
            .ok_or_else(Error::retryable_after_lost_race)?;
        if rules::stale_inode_open_gets_current_value(op.who.arrival) {
            // The kernel has checked only the old value's permissions.
            self.access.check_open_permission(op.who, next.node, &next.file, op.flags)?;
        }
        Ok(next)
    }

    /// Serves O_TRUNC of an existing key. If `may_reopen`, a retry after ESTALE shows if the caller reopens a descriptor.
    pub(super) fn open_truncating_existing_key(
        &self,
        op: OpenRequest,
        id: NodeId,
        may_reopen: bool,
    ) -> Result<OpenedFile> {
        let old = match (self.value_of_node(id)?, self.shared.retries.valid_value_kept_open(op.who, id)) {
            (Some(value), _) => value,
            (None, Some(kept_open)) => OpenValue::from_file(id, &kept_open.file)?,
            (None, None) => self.open_value_that_replaced(op, id)?,
        };
        let had_writers = !self.open_writes_of_key(old.node).is_empty();
        let may_change_inode = op.is_create() || op.who.tid != 0 && op.who.arrival.allows_retry();
        if let Some(shared) = self.inode_of_writer_with_locks(op, old.node, old.attr.size_bytes)? {
            if shared.node == id && !may_reopen {
                return self.begin_overwrite_on_old_inode(op, id, &old);
            } else if shared.node != id && may_change_inode {
                return self.begin_overwrite_on_other_inode(op, &shared, &old);
            }
        }
        let is_read = self.shared.opens.open_inode_of(old.node).is_some_and(|open| open.has_readers());
        let mapped = self
            .view
            .staged_writes_through_inode(id)
            .into_iter()
            .find(|writing| writing.state(|write| write.is_mapped));
        let verdict = rules::choose_overwrite_inode(OverwriteOpenFacts {
            flags: op.flags,
            arrival: op.who.arrival,
            via: match op.who.tid {
                _ if op.is_create() => OverwriteRequestKind::Create,
                0 => OverwriteRequestKind::AnonymousOpen,
                _ => OverwriteRequestKind::Open,
            },
            old_bytes: old.attr.size_bytes.max(mapped.map_or(0, |writing| writing.attr().size_bytes)),
            is_cached: self
                .shared
                .opens
                .open_inode_of(id)
                .map_or(!self.shared.opens.is_passthrough_enabled() || old.span.is_some(), |o| {
                    o.backing.is_none()
                }),
            is_only_read: is_read
                && self.shared.writes.overwrites_of(old.node, WriteState::is_staged).is_empty(),
            is_replaced: old.node != id,
            may_reopen,
        });
        match verdict {
            // The new inode is opened before the retry arrives, so that a hand-over of the mount waits for it.
            OverwriteInodeChoice::OwnInode | OverwriteInodeChoice::RetryToOwnInode => {
                let writing = self.begin_overwrite(op, &old, WrittenInode::Own { old: old.node })?;
                let opened = self.open_staged_on_new_inode(op, &writing)?;
                // Of two opens that have found no other writer of a short file, the later one must share the other's inode.
                let is_first = || {
                    self.open_writes_of_key(old.node).first().is_none_or(|first| first.node == writing.node)
                };
                let may_be_late = !had_writers && old.attr.size_bytes <= rules::MAX_PID_FILE_BYTES;
                let registered = self.register_overwrite_under_name(op, &old, &writing).and_then(|()| {
                    if may_be_late && !is_first() { Err(Error::retryable_after_lost_race()) } else { Ok(()) }
                });
                match registered {
                    Ok(()) => Ok(opened),
                    Err(e) => Err(e).inspect_err(|_| self.retrier.undo_reserved_open(Some(opened))),
                }
            }
            OverwriteInodeChoice::Retry => Err(Error::stale_inode()),
            OverwriteInodeChoice::ShareInode => self.begin_overwrite_on_old_inode(op, id, &old),
            OverwriteInodeChoice::ShareInodeAfterReaders => self
                .wait_for_readers_to_close(op, id)
                .and_then(|()| self.begin_overwrite_on_old_inode(op, id, &old)),
        }
    }

    /// Waits for the readers of an inode that a writer must share; EBUSY if one remains. New readers bypass the page cache.
    fn wait_for_readers_to_close(&self, op: OpenRequest, id: NodeId) -> Result<()> {
        self.shared.cache.note_inode_opened_for_overwrite(id);
        let handles = self.shared.opens.handles().into_iter();
        let until = Instant::now() + SHARED_INODE_READERS_TIMEOUT;
        let readers: Vec<u64> =
            handles.filter(|(_, h)| h.written_node() == id).map(|(number, _)| number).collect();
        let is_read = || readers.iter().any(|number| self.shared.opens.handle(*number).is_some());
        while is_read() && Instant::now() < until {
            require_blocking_allowed("waiting for readers")?;
            std::thread::sleep(READER_CLOSE_POLL_INTERVAL);
        }
        // Callers in a foreign PID namespace never get a new inode, so refuse them only if they may mmap the file (O_RDWR).
        let why = "the key is being read, and this overwrite cannot get an inode of its own";
        let is_refused = (op.who.tid != 0 || op.flags.is_read_write()) && is_read();
        if is_refused { Err(Error::new(Kind::Locked, why)) } else { Ok(()) }
    }

    /// The overwrites that a reader's open waits for, if there are any.
    pub(super) fn overwrites_reader_must_wait_for(
        &self,
        who: Caller,
        id: NodeId,
    ) -> Option<Vec<Arc<PendingWrite>>> {
        let overwrites = self
            .shared
            .writes
            .overwrites_of(id, |write| rules::reader_must_wait_for_overwrite(write, who.tid, who.arrival));
        let open = overwrites
            .first()
            .and_then(|_| self.shared.opens.open_inode_of(id))
            .filter(|open| open.staged_write().is_none())?;
        self.view
            .stat_open_value(&open)
            .is_ok_and(|value| value.size_bytes > rules::MAX_PID_FILE_BYTES)
            .then_some(overwrites)
    }

    /// Answers a reader's OPEN with ESTALE, which causes a new lookup, once these overwrites have ended or after a timeout.
    pub(super) fn reply_estale_after_overwrites(
        self: &Arc<Self>,
        overwrites: Vec<Arc<PendingWrite>>,
        who: Caller,
        id: NodeId,
        reply: ReplyOpen,
    ) {
        let opener = Arc::clone(self);
        self.shared.workers.run_job_blocked_on_another_request(move || {
            opener.shared.writes.wait_until_unstaged(
                &overwrites.iter().map(|writing| writing.node).collect::<Vec<_>>(),
                SHARED_INODE_READERS_TIMEOUT,
            );
            opener.refuse_open_unless_virus_scanner(who, id, opener.retrier.request_retry(who, id), reply);
        });
    }

    /// Stages a separate value on the inode of a file that another writer is creating, for an open with O_TRUNC. The file
    /// may be a lock (`exec 9>lock`), which needs one inode for all, or a value, of which each writer needs its own copy.
    pub(super) fn stage_on_other_writers_inode(
        &self,
        op: OpenRequest,
        made: &Arc<OpenInode>,
    ) -> Result<OpenedFile> {
        if self.is_staged_lock_file(op, made)? {
            return self.add_handle_to_staged_inode(op, made);
        }
        let old = OpenValue::from_file(made.node, made.file.file_without_waiting())?;
        let _open = self.publisher.count_open_if_still_open(made)?;
        if made.backing.is_none() {
            self.shared.cache.note_inode_opened_for_overwrite(made.node);
        }
        // Reuse the inode only while its value is unpublished. Later, this O_TRUNC would empty its readers' page cache.
        if self.store.node(made.node).is_unpublished {
            self.begin_overwrite_on_old_inode(op, old.node, &old)
        } else {
            Err(Error::retryable_after_lost_race())
        }
    }

    /// Begins an overwrite of `old` on the inode of another writer, and counts a lookup of that inode.
    fn begin_overwrite_on_other_inode(
        &self,
        op: OpenRequest,
        shared: &Arc<OpenInode>,
        old: &OpenValue,
    ) -> Result<OpenedFile> {
        let _open = self.publisher.count_open_if_still_open(shared)?;
        let begin = || self.begin_overwrite_on_old_inode(op, shared.node, old);
        let opened = self.lookups.with_raised_count(shared.node, begin)?;
        if let Some(writing) = opened.handle.writing.as_ref().filter(|_| old.attr.size_bytes > 0) {
            writing.apply_event(WriteEvent::Truncated(TruncationTarget::Of(old.node)));
        }
        Ok(opened)
    }

    /// Begins an overwrite that is written through the inode `id`, which is usually the old value's.
    fn begin_overwrite_on_old_inode(
        &self,
        op: OpenRequest,
        id: NodeId,
        old: &OpenValue,
    ) -> Result<OpenedFile> {
        // An mmap would show the old value's passthrough file. Retry if a last close is still releasing that file.
        let is_closing = |write: &WriteState| write.last_close == LastCloseProgress::Running;
        if self
            .shared
            .opens
            .open_inode_of(id)
            .is_some_and(|open| open.writing.as_ref().is_some_and(|w| w.state(is_closing)))
        {
            return Err(Error::retryable_after_lost_race());
        }
        let passthrough = if op.flags.is_read_write() { Passthrough::Refused } else { Passthrough::Allowed };
        let open = self.count_inode_open(op, id, &old.file, old.span, passthrough)?;
        let inode_bytes =
            if old.node == id { old.attr.size_bytes } else { self.view.stat_open_value(&open)?.size_bytes };
        let may_map_old = rules::writer_could_mmap_old_value(op.flags, open.backing.is_some(), inode_bytes);
        if may_map_old
            && op.who.arrival != RetryRouteToInode::ByDescriptor
            && !self.shared.cache.is_locked(id)?
        {
            if self.store.node(id).is_unpublished && !op.is_create() {
                return Err(Error::new(
                    Kind::Locked,
                    "the process is still writing another value of the key",
                ));
            }
            // A reader has opened the inode since the wait for its readers.
            return Err(Error::retryable_after_lost_race());
        }
        if old.attr.size_bytes == 0 && !self.publisher.protect_from_eviction(&open) {
            log::debug!("an empty value was evicted while it was opened");
        }
        let writing = self.begin_overwrite(op, old, WrittenInode::Shared { old: id })?;
        self.register_overwrite_under_name(op, old, &writing)
            .inspect_err(|_| self.publisher.discard(&writing))?;
        if open.backing.is_none() {
            self.shared.cache.note_inode_opened_for_overwrite(id);
        }
        if let crowd @ [_, _, ..] = &self.view.staged_writes_through_inode(id)[..] {
            crowd.iter().for_each(|writing| _ = writing.apply_event(WriteEvent::Crowded));
        }
        // The kernel is about to set the inode's length to 0. Without cached attributes, a stat meanwhile asks the daemon.
        self.shared.cache.invalidate_attributes(id);
        Ok(self.add_handle(op, open, HandleAccess::Write(writing), self.view.named_value_attr(id, old.attr)))
    }

    /// The current name of a value's key. The key may have been overwritten and renamed since the value was found.
    fn current_name_of(&self, old: &OpenValue) -> Result<EntryName> {
        self.view
            .current_or_last_name(self.store.tree.value_that_overwrote(old.node).unwrap_or(old.node))
            .ok_or_else(Error::retryable_after_lost_race)
    }

    /// Stages a new value for a key, with the owner and the attributes of the old value.
    pub(super) fn stage_replacement(&self, who: Caller, old: &OpenValue, at: &EntryName) -> Result<Staged> {
        let mode = set_id::mode_after_write(who, old.attr.mode, old.attr.gid);
        let mut staged = self.store.writer.stage(
            at.dir,
            &at.name,
            RecordKind::File,
            Owner { mode, ..Owner::from(&old.attr) },
        )?;
        self.shared.opens.check_descriptor_limit(who, staged.file())?;
        staged.inherit_from(&old.file, &old.attr)?;
        staged.opener = self.shared.opens.processes.opener_for_eviction_order(who);
        staged.overwrites = Some(old.attr.mode & 0o7777 & !mode);
        Ok(staged)
    }

    fn begin_overwrite(
        &self,
        op: OpenRequest,
        old: &OpenValue,
        inode: WrittenInode,
    ) -> Result<Arc<PendingWrite>> {
        let at = self.current_name_of(old)?;
        // A writer's own new file hides from it a value that another process has published meanwhile.
        let unseen = self.store.child(at.dir, &at.name).filter(|_| self.store.node(old.node).is_unpublished);
        let writing = self.begin_write(op, self.stage_replacement(op.who, old, &at)?, at, inode);
        if let Some(unseen) = unseen {
            writing.apply_event(WriteEvent::Truncated(TruncationTarget::Of(unseen)));
        } else if old.attr.size_bytes == 0 {
            writing.apply_event(WriteEvent::Truncated(TruncationTarget::OfNothing));
        }
        Ok(writing)
    }

    /// Lists an overwrite under its name, so that it follows its key through renames and unlinks.
    fn register_overwrite_under_name(
        &self,
        op: OpenRequest,
        old: &OpenValue,
        writing: &PendingWrite,
    ) -> Result<()> {
        let at = writing.target_name();
        let names = [&at];
        stall!("overwrite.staged");
        // A CREATE has locked the name already.
        let name = (!op.is_create()).then(|| self.shared.writes.lock_names(&names, None));
        // The store moves a staged value at any rename of its name, even if that name belongs to another file by then.
        let was_moved = self.view.current_or_last_name(writing.node).as_ref() != Some(&at);
        // If a rename has left the old and the new value under different names, publishing would replace another file.
        if self.current_name_of(old)? != at || was_moved {
            return Err(Error::retryable_after_lost_race());
        }
        self.list_under_name(op.who, writing);
        drop(name);
        // The kernel has checked only the old value's permissions. Also check any file renamed onto its name meanwhile.
        let mut checked = vec![Some(old.node), self.store.tree.value_that_overwrote(old.node)];
        while let Some(now) = self.store.child(at.dir, &at.name).filter(|now| !checked.contains(&Some(*now)))
        {
            if !self.store.node(now).is_directory
                && let Ok(Some(file)) = self.store.attributes.open_record_for_attributes(now)
            {
                self.access.check_open_permission(op.who, now, &file, op.flags)?;
            }
            checked = vec![Some(now), self.store.tree.value_that_overwrote(now)];
        }
        Ok(())
    }
}
