//! Serves OPEN: decides which value the new descriptor reads or writes.
//!
//! An open through a descriptor that writes (`/dev/stdout`, `/dev/fd/N`) must write the same value, but looks like an open
//! by name. So a caller that may have such a descriptor gets ESTALE. If the kernel's retry arrives without a LOOKUP, the
//! open came through a descriptor.
//!
//! A stat or access at the instant in which another process creates the key can find the file,
//! although an open still misses.
//!
//! # Opening and reopening (docs/reference/files.md)
//!
//! - Reopening an O_PATH descriptor gives the key's current value.
//!   A child of the key's writer can get the value that is still being written.
//! - Opens fail with EMFILE shortly before the daemon reaches its hard limit on open files (RLIMIT_NOFILE).
//!   One process can take about 7/8 of the descriptors that the others leave, and one user 15/16.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{FileAttr, INodeNo, ReplyOpen};

use super::FileOpener;
use super::handles::{HandleAccess, OpenReply, OpenRequest, Passthrough};
use crate::error::{Error, Kind, Result};
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::access::set_id;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::pending_write::{PendingWrite, PendingWriteTable};
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::reply::Answer;
use crate::fuse::scheduler::schedule::{RunOn, SchedulingPlan};
use crate::fuse::writes::OpenFileFlags;
use crate::fuse::writes::rules::{self, StagedFileVisibility, StagedOpenVerdict};
use crate::fuse::writes::state::{WriteState, WrittenInode};
use crate::fuse::writes::ticket::RetryRouteToInode;
use crate::os;
use crate::store::NodeId;
use crate::store::values::reader::get::ReadFrom;
use crate::workers::pool::PoolJobKind;

/// What an existing descriptor of an inode writes, which a reopen through `/dev/fd/N` must write too.
enum ReopenTarget {
    /// A value that replaces the inode's own.
    Replacement(Arc<PendingWrite>),
    /// The inode's own value, which the reopen's O_TRUNC empties in place.
    InPlace,
}

fn not_found<T>(why: &'static str) -> Result<T> {
    Err(Error::new(Kind::NotFound, why))
}

impl FileOpener {
    pub(crate) fn open(self: &Arc<Self>, who: Caller, ino: INodeNo, flags: OpenFileFlags, reply: ReplyOpen) {
        let id = match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(id) => id,
            NodeOrVirtualInode::Virtual(v) => {
                let files = Arc::clone(&self.virtual_files);
                let open = move || files.open_virtual(who, v, flags.writes(), reply);
                return self.publisher.run_after_closed_values(ino, open);
            }
        };
        let changes = flags.writes() || flags.truncates();
        if let Some(overwrites) = (!changes).then(|| self.overwrites_reader_must_wait_for(who, id)).flatten()
        {
            return self.reply_estale_after_overwrites(overwrites, who, id, reply);
        }
        let on = match () {
            () if self.store.reader.must_read_whole_value_before_open(id, changes) => RunOn::Pool,
            () if !changes => RunOn::LoopIfCached,
            // An overwrite that the kernel retries after ESTALE may wait for the old value's readers.
            () if flags.truncates() && who.arrival == RetryRouteToInode::Found
                || self.store.reader.is_change_likely_to_block(id) =>
            {
                RunOn::Pool
            }
            () => RunOn::Loop,
        };
        let work = if changes { PoolJobKind::Change } else { PoolJobKind::Lookup };
        let mut after = self.scheduler.writes_to_await_for_open(who, id);
        if flags.truncates() {
            after.extend(self.publisher.backlog_of(who.tid));
        }
        self.scheduler.schedule(
            self,
            SchedulingPlan { on, work, waits: true, after },
            OpenReply::Open(reply),
            move |opener, reply| opener.open_node_found_by_lookup(OpenRequest { who, flags, reply }, id),
            move |opener, reply, done| match (opener.end_or_request_estale_retry(who, id, done), reply) {
                (Err(e), OpenReply::Open(reply)) => {
                    opener.refuse_open_unless_virus_scanner(who, id, e, reply)
                }
                (done, reply) => reply.answer(done),
            },
        );
    }

    /// Opens the node that a lookup has led to. The kernel retries only once, so a key that is gone at the retry is ENOENT.
    pub(super) fn open_node_found_by_lookup(
        self: &Arc<Self>,
        op: OpenRequest,
        id: NodeId,
    ) -> Result<OpenedFile> {
        let who = op.who;
        let only_reads = !op.flags.writes();
        let kept_open = self.shared.retries.value_kept_open(who, id).filter(|_| only_reads);
        let seen = kept_open.as_ref().and_then(|kept_open| kept_open.staged);
        if seen.is_some_and(|seen| seen != StagedFileVisibility::Readable) && !self.store.node(id).is_named {
            return not_found("the value was still being written");
        }
        let has_no_key = || {
            self.view.current_or_last_name(id).is_some_and(|at| self.store.child(at.dir, &at.name).is_none())
        };
        let writes_by_path = !only_reads && who.arrival != RetryRouteToInode::ByDescriptor;
        match self.open_node(op, id) {
            Ok(opened) => self.truncate_for_read_only_open(op, opened),
            // The key's next value can vanish too. A writer gets no ENOENT but tries again, since it may create the key.
            Err(e) if e.kind() == Kind::NotFound && writes_by_path && self.view.is_lost_key_error(id, &e) => {
                Err(Error::retryable_after_lost_race())
            }
            Err(e) if e.kind() != Kind::Stale => Err(e),
            Err(_) if kept_open.is_some_and(|kept_open| kept_open.is_removed()) => {
                not_found("the key was deleted by a removal")
            }
            Err(_) if who.arrival == RetryRouteToInode::AfterMiss && only_reads && has_no_key() => {
                not_found("the key was created after it was looked up")
            }
            Err(e) => Err(e),
        }
    }

    /// O_RDONLY|O_TRUNC empties the file in place, as truncate(2) does.
    pub(super) fn truncate_for_read_only_open(
        self: &Arc<Self>,
        op: OpenRequest,
        mut opened: OpenedFile,
    ) -> Result<OpenedFile> {
        if !op.flags.writes() && op.flags.truncates() && opened.attr.size > 0 {
            let emptied = self.attribute_editor.resize_and_clear_set_id_bits(op.who, opened.node(), None, 0);
            emptied.inspect_err(|_| self.closer.release_handle(opened.fh.0, drop))?;
            opened.attr.size = 0;
        }
        Ok(opened)
    }

    /// Finishes an open, or returns ESTALE for a retry. A file opened on an inode other than `id` is kept for the retry.
    pub(super) fn end_or_request_estale_retry(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        done: Result<OpenedFile>,
    ) -> Result<OpenedFile> {
        match done {
            Ok(opened) if opened.node() != id => {
                Err(self.retrier.request_retry_with_opened_file(who, id, Some(opened)))
            }
            Err(e) if e.kind() == Kind::Stale => Err(self.retrier.request_retry(who, id)),
            done => {
                self.retrier.end_retry(who);
                done
            }
        }
    }

    pub(super) fn open_node(&self, op: OpenRequest, id: NodeId) -> Result<OpenedFile> {
        let OpenRequest { who, flags, .. } = op;
        if who.arrival == RetryRouteToInode::Found
            && let Some(reserved) = self.shared.retries.take_open_prepared_for_retry(who, id)
        {
            self.lookups.lower_count_and_clean_up(id, 1);
            return Ok(reserved.mark_overwrite_known_to_kernel());
        }
        let open = self.shared.opens.open_inode_of(id);
        let written = open.as_ref().and_then(|open| self.target_of_descriptor_reopen(op, open));
        let is_own = |write: &WriteState| write.uses_old_values_inode() && write.thread == who.tid;
        let has_own = || {
            PendingWriteTable::pick_overwrite_to_join(
                who,
                flags,
                &self.shared.writes.overwrites_of(id, is_own),
            )
            .is_some()
        };
        match (&open, &written, who.arrival) {
            (Some(open), Some(ReopenTarget::Replacement(writing)), RetryRouteToInode::ByDescriptor) => {
                return self.join_overwrite_on_old_inode(op, open, writing);
            }
            (_, Some(ReopenTarget::InPlace), RetryRouteToInode::ByDescriptor) => {
                return self.open_for_in_place_edit(op, id);
            }
            // Only while the value is unpublished. Afterwards it opens like any other, even if its close is still running.
            (Some(open), ..) if self.store.node(id).is_unpublished && !has_own() => {
                return self.open_staged(op, open);
            }
            _ if self.store.lifetimes.has_expired(id)
                && self.shared.retries.valid_value_kept_open(who, id).is_none() =>
            {
                return Err(Error::stale_inode());
            }
            _ if flags.reads() && !flags.truncates() && self.is_outdated_for(op, id) => {
                return match who.arrival {
                    RetryRouteToInode::First => Err(Error::stale_inode()),
                    _ => not_found("a newer value is closed, but not published yet"),
                };
            }
            _ if !flags.writes() => return self.open_to_read(op, id),
            _ if self.store.node(id).is_plain || open.as_ref().is_some_and(|open| self.is_log(open)) => {
                return self.open_for_in_place_edit(op, id);
            }
            // The kernel's retry shows whether the caller reopens a descriptor of its own overwrite.
            (_, Some(ReopenTarget::Replacement(_)), RetryRouteToInode::First) => {}
            (Some(open), ..) if flags.truncates() && self.is_locked_in_place(op, open)? => {
                return self.open_for_in_place_edit(op, id);
            }
            _ => {}
        }
        if let Some(own) =
            PendingWriteTable::pick_overwrite_to_join(who, flags, &self.view.writes_under_name_of(id))
        {
            match (own.state(|write| write.inode), &open) {
                (WrittenInode::Shared { old }, Some(open)) if old == id => {
                    return self.join_overwrite_on_old_inode(op, open, own);
                }
                // The caller's overwrite uses an inode whose value another overwrite has since replaced.
                (WrittenInode::Shared { .. }, _) if who.arrival == RetryRouteToInode::First => {
                    return self.join_overwrite_on_new_inode(op, own);
                }
                // Ask for a retry, whose lookup leads to the overwrite's own inode.
                (WrittenInode::Own { .. }, _) if who.arrival == RetryRouteToInode::First => {
                    return Err(Error::stale_inode());
                }
                _ => {}
            }
        }
        let may_reopen = written.is_some() && who.arrival == RetryRouteToInode::First;
        if flags.truncates() && self.unpublished_file_for_reopen(who, id).is_none() {
            return self.open_truncating_existing_key(op, id, may_reopen);
        }
        if may_reopen { Err(Error::stale_inode()) } else { self.open_for_in_place_edit(op, id) }
    }

    /// Whether an open must miss the value `id`, since a newer one is closed. A CREATE cannot miss, and may want a lock.
    fn is_outdated_for(&self, op: OpenRequest, id: NodeId) -> bool {
        let hides = |writing: &Arc<PendingWrite>| {
            writing.state(WriteState::hides_old_value) && !(op.flags.writes() && writing.is_opener(op.who))
        };
        !op.is_create()
            && op.who.arrival != RetryRouteToInode::ByDescriptor
            && self.view.writes_under_name_of(id).iter().any(hides)
    }

    /// Whether a program appends to this published file. Its lines would be lost if the key got another value.
    fn is_log(&self, open: &OpenInode) -> bool {
        open.uses.is_appended_to.load(Ordering::Relaxed)
            && open.has_writers()
            && self.store.node(open.node).is_named
    }

    /// What the caller may be writing through a descriptor of this inode. A reopen (`/dev/fd/N`) must write that too.
    fn target_of_descriptor_reopen(&self, op: OpenRequest, open: &OpenInode) -> Option<ReopenTarget> {
        if op.who.tid == 0
            || !op.flags.writes()
            || op.is_create()
            || open.check_not_deleted_by_removal().is_err()
        {
            return None;
        }
        let is_inherited = |writing: &Arc<PendingWrite>| {
            writing.state(WriteState::is_open)
                && (writing.is_opener(op.who) || writing.descends_from_opener(op.who))
        };
        let shared = self.shared.writes.overwrites_of(open.node, rules::reopen_of_old_inode_gets_this_write);
        // An orphaned background job cannot be traced to an opener, so it joins the inode's overwrite if there is only one.
        let is_orphaned = |only: &&Arc<PendingWrite>| {
            shared.len() == 1 && only.state(WriteState::is_open) && only.is_any_opener_running() != Some(true)
        };
        if let Some(writing) =
            shared.iter().rfind(|w| is_inherited(w)).or_else(|| shared.iter().find(is_orphaned))
        {
            return Some(ReopenTarget::Replacement(Arc::clone(writing)));
        }
        let is_written =
            || open.uses.edits.load(Ordering::Relaxed) > 0 || open.writing.iter().any(is_inherited);
        (op.flags.truncates() && self.store.node(open.node).is_named && is_written())
            .then_some(ReopenTarget::InPlace)
    }

    /// Adds a handle to an overwrite that is written through the old value's inode.
    fn join_overwrite_on_old_inode(
        &self,
        op: OpenRequest,
        open: &Arc<OpenInode>,
        writing: &Arc<PendingWrite>,
    ) -> Result<OpenedFile> {
        let attr = self.view.attr_of_open_inode(open)?.attr;
        let open = self.publisher.count_open_if_still_open(open)?;
        let may_map_old = rules::writer_could_mmap_old_value(op.flags, open.backing.is_some(), attr.size);
        if may_map_old && op.who.arrival == RetryRouteToInode::First && writing.is_staged() {
            return self.join_overwrite_on_new_inode(op, writing);
        }
        self.join_overwrite(op, writing)?;
        Ok(self.add_handle(op, open, HandleAccess::Write(Arc::clone(writing)), attr))
    }

    /// Adds a handle to an overwrite that shares the old value's inode, but opens that handle on the new value's own inode.
    fn join_overwrite_on_new_inode(
        &self,
        op: OpenRequest,
        writing: &Arc<PendingWrite>,
    ) -> Result<OpenedFile> {
        self.join_overwrite(op, writing)?;
        self.open_staged_on_new_inode(op, writing).inspect_err(|_| _ = writing.undo_open())
    }

    fn join_overwrite(&self, op: OpenRequest, writing: &PendingWrite) -> Result<()> {
        if op.who.arrival != RetryRouteToInode::ByDescriptor
            && !writing.evaluate_open_rule(rules::open_joins_staged_overwrite, op.who, op.flags)
        {
            return Err(Error::retryable_after_lost_race());
        }
        // The overwrite may be published by now. O_TRUNC must still empty it, so join first and then truncate.
        writing.add_joining_handle(op.who, op.flags.without_truncation())?;
        if op.flags.truncates() {
            let emptied = self.store.allocator.truncate_and_adjust_space_grant(
                writing.node,
                writing.file.file_after_write_blocking(),
                0,
                || writing.truncate(0),
            );
            emptied.unwrap_or_else(|e| writing.integrity.mark_failed_with_cause(&e));
            self.view.invalidate_new_inode(writing);
        }
        Ok(())
    }

    /// Serves an OPEN of a staged value's own inode. The value may be published or discarded at any moment.
    fn open_staged(&self, op: OpenRequest, open: &Arc<OpenInode>) -> Result<OpenedFile> {
        stall!("open.unfinished");
        let writing = open.writing.as_ref().ok_or_else(Error::retryable_after_lost_race)?;
        let relation = writing.callers_relation_to_openers(op.who);
        let is_empty = writing.is_empty();
        if writing.evaluate_open_rule(rules::is_read_by_other_thread, op.who, op.flags) {
            match op.who.arrival {
                // The retry tells a path from a descriptor that is opened again.
                RetryRouteToInode::First => return Err(Error::stale_inode()),
                RetryRouteToInode::ByDescriptor => {}
                _ => return not_found("the value is still being written"),
            }
        }
        match writing.state(|write| {
            rules::decide_open_of_staged_file(write, op.flags, relation, op.who.arrival, is_empty)
        }) {
            StagedOpenVerdict::Join => {
                self.add_handle_to_staged_inode(op, open).map(OpenedFile::mark_overwrite_known_to_kernel)
            }
            StagedOpenVerdict::StageOnInode | StagedOpenVerdict::StageApart => {
                self.stage_on_other_writers_inode(op, open)
            }
            StagedOpenVerdict::Retry => Err(Error::stale_inode()),
            StagedOpenVerdict::Miss => not_found("the value is still being written"),
        }
    }

    /// Adds a handle to an open inode whose value is not published yet.
    pub(super) fn add_handle_to_staged_inode(
        &self,
        op: OpenRequest,
        open: &Arc<OpenInode>,
    ) -> Result<OpenedFile> {
        open.check_not_deleted_by_removal()?;
        let writing = open.writing.clone().ok_or_else(Error::retryable_after_lost_race)?;
        let open = self.publisher.count_open_if_still_open(open)?;
        if op.flags.reads() {
            self.store.survivors.mark_staged_open_for_reading(
                writing.node,
                &writing.integrity,
                writing.file.file_without_waiting(),
            );
        }
        if !op.flags.writes() {
            return self.add_read_or_edit_handle(op, open, HandleAccess::Read);
        }
        // Nothing may fail once the handle is counted.
        let attr = self.view.attr_of_open_inode(&open)?.attr;
        writing.add_joining_handle(op.who, op.flags)?;
        let size = if op.flags.truncates() { 0 } else { attr.size };
        Ok(self.add_handle(op, open, HandleAccess::Write(writing), FileAttr { size, ..attr }))
    }

    fn open_to_read(&self, op: OpenRequest, id: NodeId) -> Result<OpenedFile> {
        let who = op.who;
        let opener = self.shared.opens.processes.opener_for_eviction_order(op.who);
        let from = if op.flags.has(libc::O_DIRECT) { ReadFrom::Disk } else { ReadFrom::PageCache };
        if let Ok(open) = self.publisher.count_inode_open(id, None) {
            self.store.reader.check_for_further_reader(id, from)?;
            if self.store.node(id).is_named {
                self.store.hits.record_use_and_count_hit(id, opener);
                let opened = self.add_read_or_edit_handle(op, open, HandleAccess::Read)?;
                self.store.hits.count_read_bytes(id, opened.attr.size);
                return Ok(opened);
            }
            // The inode has lost its key. After a last close, or an unlink in `by-key`, a cached path may still lead to it.
            open.check_not_deleted_by_removal()?;
            let is_whole = open.writing.as_ref().is_none_or(|writing| writing.integrity.is_published());
            rules::may_read_unlinked(who.arrival, is_whole).then_some(()).ok_or_else(Error::stale_inode)?;
            return self.add_read_or_edit_handle(op, open, HandleAccess::Read);
        }
        let (file, span) = match (
            self.store.reader.open_value(id, opener, from)?,
            self.shared.retries.valid_value_kept_open(who, id),
        ) {
            (Some(value), _) => (Arc::new(value.file), value.span),
            (None, Some(kept_open)) => (kept_open.file, None),
            (None, None) if !rules::stale_inode_open_gets_current_value(who.arrival) => {
                return Err(Error::stale_inode());
            }
            (None, None) => self.open_value_that_replaced(op, id).map(|next| (next.file, next.span))?,
        };
        self.shared.opens.check_descriptor_limit(who, &file)?;
        self.add_read_or_edit_handle(
            op,
            self.count_inode_open(op, id, &file, span, Passthrough::Allowed)?,
            HandleAccess::Read,
        )
    }

    /// The file of an inode without a published value, for a caller that opens it again through a descriptor.
    fn unpublished_file_for_reopen(&self, who: Caller, id: NodeId) -> Option<Arc<std::fs::File>> {
        let open = (who.arrival == RetryRouteToInode::ByDescriptor)
            .then(|| self.shared.opens.open_inode_of(id))??;
        let node = self.store.node(id);
        let is_usable = open.span.is_none()
            && open.check_not_deleted_by_removal().is_ok()
            && (!node.is_named || node.is_unpublished);
        is_usable.then(|| Arc::clone(open.file.file_after_write_blocking()))
    }

    /// Opens a value to edit it in place, even if it has lost its key since the caller found or opened it. In an atomic
    /// tenant, an open with O_TRUNC comes here only for a log or a locked file, or if it reopens a descriptor (`/dev/fd/N`).
    fn open_for_in_place_edit(&self, op: OpenRequest, id: NodeId) -> Result<OpenedFile> {
        let who = op.who;
        let reads = op.flags.is_read_write() && !op.flags.truncates();
        let file = match self.store.editor.begin_edit(
            id,
            self.shared.opens.processes.opener_for_eviction_order(who),
            reads,
        )? {
            Some((file, _)) => file,
            None => {
                let kept_open =
                    self.shared.retries.valid_value_kept_open(who, id).map(|kept_open| kept_open.file);
                let unlinked = kept_open.or_else(|| self.unpublished_file_for_reopen(who, id));
                let file = Arc::new(os::reopen_to_write(&*unlinked.ok_or_else(Error::stale_inode)?)?);
                self.store.editor.begin_edit_of_unlinked_value(id, &file)?;
                file
            }
        };
        let open = || {
            self.shared
                .opens
                .open_inode_of(id)
                .map_or(Ok(()), |open| open.require_same_record_file(&file))?;
            if op.flags.truncates() {
                self.store.editor.outdate_checksum(id);
                self.store.editor.truncate_in_place(id, &file, 0)?;
            }
            // A memory map can fill the file's holes unseen by the daemon, so reserve their space now.
            self.store.allocator.grant_space_up_to_offset(id, &file, 0)?;
            set_id::clear_set_id_bits(who, &file)?;
            self.shared.opens.check_descriptor_limit(who, &file)?;
            let passthrough =
                if self.store.reader.keeps_checksums() { Passthrough::Refused } else { Passthrough::Allowed };
            let open = self.count_inode_open(op, id, &file, None, passthrough)?;
            if open.backing.is_some() && self.store.reader.keeps_checksums() {
                // A passthrough map can change the file unseen, even after the last close, so it gets no checksum.
                self.store.reader.disable_checksum_for_value(id);
            }
            self.add_read_or_edit_handle(op, open, HandleAccess::Edit(Arc::clone(&file)))
        };
        open().or_else(|e| self.store.editor.end_edit(id, &file).and(Err(e)))
    }
}
