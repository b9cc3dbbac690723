//! Serves OPEN: decides which value the new descriptor reads or writes.
//!
//! An open through a descriptor that writes (`/dev/stdout`, `/dev/fd/N`) must write the same value, but looks like an open
//! by name. So a caller that may have such a descriptor gets ESTALE. If the kernel's retry arrives without a LOOKUP, the
//! open came through a descriptor.
//!
//! # Opening and reopening (docs/reference/files.md)
//!
//! - Opening /dev/fd/N or /proc/self/fd/N gives the file that descriptor N was opened on, even if the key has
//!   a new value by then.
//! - If a writer's descriptor is reopened for writing, as in `echo x > /dev/stdout`, the new descriptor
//!   writes to the same value. O_TRUNC then empties that value in place.
//! - Reopening an O_PATH descriptor gives the key's current value. If the caller is a child of a process that
//!   is writing the key, it can get the value that is still being written.
//! - If a process calls stat or access at the very instant in which another process creates the key, the call
//!   can find the file although it is not yet visible. An open of the file then fails with ENOENT.
//!
//! # The limit on open files (docs/reference/files.md)
//!
//! The daemon can use file descriptors up to its hard limit (RLIMIT_NOFILE). It refuses opens with EMFILE
//! before it reaches that limit, so that closes still succeed. It also keeps a single client from taking all
//! descriptors. A process gets EMFILE if it has more than 7 times as many files open as the daemon has
//! descriptors left. A user gets EMFILE if that user's processes together have more than 15 times as many.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{FileAttr, INodeNo, ReplyOpen};

use super::FileOpener;
use super::handles::{HandleAccess, OpenReply, Opening};
use crate::error::{Error, Kind, Result};
use crate::fuse::Inode;
use crate::fuse::access::set_id;
use crate::fuse::caller::Caller;
use crate::fuse::open_files::opened::OpenedFile;
use crate::fuse::open_files::pending_write::{PendingWrite, Writes};
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::reply::Answer;
use crate::fuse::scheduler::schedule::{Plan, RunOn};
use crate::fuse::writes::Flags;
use crate::fuse::writes::rules::{self, Verdict, Visibility};
use crate::fuse::writes::state::{InodeUse, Write};
use crate::fuse::writes::ticket::Arrival;
use crate::os;
use crate::store::NodeId;
use crate::workers::pool::Work;

/// What an existing descriptor of an inode writes, which a reopen through `/dev/fd/N` must write too.
enum ReopenTarget {
    /// A value that replaces the inode's own.
    Replacement(Arc<PendingWrite>),
    /// The inode's own value, which the reopen's O_TRUNC empties in place.
    InPlace,
}

fn miss<T>(why: &'static str) -> Result<T> {
    Err(Error::new(Kind::NotFound, why))
}

impl FileOpener {
    pub(crate) fn open(self: &Arc<Self>, who: Caller, ino: INodeNo, flags: Flags, reply: ReplyOpen) {
        let id = match self.inodes.inode(ino) {
            Inode::Node(id) => id,
            Inode::Virtual(v) => return self.virtual_files.open_virtual(who, v, flags.writes(), reply),
        };
        let changes = flags.writes() || flags.truncates();
        if let Some(overwrites) = (!changes).then(|| self.overwrites_to_await(who, id)).flatten() {
            return self.retry_after(overwrites, who, id, reply);
        }
        let on = match () {
            () if self.reader.prepares_first(id, changes) => RunOn::Pool,
            () if !changes => RunOn::LoopIfCached,
            // A retried overwrite may wait for readers.
            () if flags.truncates() && who.arrival == Arrival::Found || self.reader.is_cold(id) => {
                RunOn::Pool
            }
            () => RunOn::Loop,
        };
        let work = if changes { Work::Change } else { Work::Lookup };
        self.scheduler.schedule(
            self,
            Plan { on, work, waits: true, after: self.scheduler.writes_to_await(id) },
            OpenReply::Open(reply),
            move |opener, reply| opener.open_looked_up(Opening { who, flags, reply }, id),
            move |opener, reply, done| match (opener.conclude_open(who, id, done), reply) {
                (Err(e), OpenReply::Open(reply)) => opener.refuse_open(who, id, e, reply),
                (done, reply) => reply.answer(done),
            },
        );
    }

    /// Opens the node that a lookup has led to. The kernel retries only once, so a key that is gone at the retry is ENOENT.
    pub(super) fn open_looked_up(self: &Arc<Self>, op: Opening, id: NodeId) -> Result<OpenedFile> {
        let who = op.who;
        let only_reads = !op.flags.writes();
        let kept_open = self.retries.kept_open(who, id).filter(|_| only_reads);
        let seen = kept_open.as_ref().and_then(|kept_open| kept_open.staged);
        if seen.is_some_and(|seen| seen != Visibility::Readable) && !self.tree.is_named(id) {
            return miss("the value was still being written");
        }
        let has_no_key =
            || self.view.last_name(id).is_some_and(|at| self.records.child(at.dir, &at.name).is_none());
        let writes_by_path = !only_reads && who.arrival != Arrival::ByDescriptor;
        match self.open_node(op, id) {
            Ok(opened) => self.truncate_for_reader(op, opened),
            // The key's next value can vanish too. A writer gets no ENOENT but tries again, since it may create the key.
            Err(e) if e.kind() == Kind::NotFound && writes_by_path && self.view.has_lost_key(id, &e) => {
                Err(Error::raced())
            }
            Err(e) if e.kind() != Kind::Stale => Err(e),
            Err(_) if kept_open.is_some_and(|kept_open| kept_open.is_removed()) => {
                miss("the key was deleted by a removal")
            }
            Err(_) if who.arrival == Arrival::AfterMiss && only_reads && has_no_key() => {
                miss("the key was created after it was looked up")
            }
            Err(e) => Err(e),
        }
    }

    /// O_RDONLY|O_TRUNC empties the file in place, as truncate(2) does.
    pub(super) fn truncate_for_reader(
        self: &Arc<Self>,
        op: Opening,
        mut opened: OpenedFile,
    ) -> Result<OpenedFile> {
        if !op.flags.writes() && op.flags.truncates() && opened.attr.size > 0 {
            let emptied = self.attribute_editor.set_size(op.who, opened.node(), None, 0);
            emptied.inspect_err(|_| self.closer.release_handle(opened.fh.0, drop))?;
            opened.attr.size = 0;
        }
        Ok(opened)
    }

    /// Ends the caller's retry, or asks for one with ESTALE. A file opened on another inode than `id` awaits that retry.
    pub(super) fn conclude_open(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        done: Result<OpenedFile>,
    ) -> Result<OpenedFile> {
        match done {
            Ok(opened) if opened.node() != id => Err(self.tickets.request_retry_to(who, id, Some(opened))),
            Err(e) if e.kind() == Kind::Stale => Err(self.tickets.request_retry(who, id)),
            done => {
                self.tickets.end_retry(who);
                done
            }
        }
    }

    pub(super) fn open_node(&self, op: Opening, id: NodeId) -> Result<OpenedFile> {
        let Opening { who, flags, .. } = op;
        if who.arrival == Arrival::Found
            && let Some(reserved) = self.retries.take_reserved(who, id)
        {
            self.lookups.release_node(id, 1);
            return Ok(reserved.claim());
        }
        let open = self.opens.node(id);
        let written = open.as_ref().and_then(|open| self.written_through(op, open));
        let is_own = |write: &Write| write.shares_inode() && write.thread == who.tid;
        let has_own = || Writes::joinable(who, flags, &self.writes.overwrites(id, is_own)).is_some();
        match (&open, &written, who.arrival) {
            (Some(open), Some(ReopenTarget::Replacement(writing)), Arrival::ByDescriptor) => {
                return self.join_shared(op, open, writing);
            }
            (_, Some(ReopenTarget::InPlace), Arrival::ByDescriptor) => return self.open_edited(op, id),
            // Only while the value is unpublished. Afterwards it opens like any other, even if its close is still running.
            (Some(open), ..) if self.tree.is_pending(id) && !has_own() => {
                return self.open_staged(op, open);
            }
            _ if self.lifetimes.has_expired(id) && self.retries.found(who, id).is_none() => {
                return Err(Error::lost_key());
            }
            _ if !flags.writes() => return self.open_to_read(op, id),
            _ => {}
        }
        if let Some(own) = Writes::joinable(who, flags, &self.view.writes_under_name_of(id)) {
            match (own.state(|write| write.inode), &open) {
                (InodeUse::Shared { old }, Some(open)) if old == id => {
                    return self.join_shared(op, open, own);
                }
                // The caller's overwrite uses an inode whose value another overwrite has since replaced.
                (InodeUse::Shared { .. }, _) if who.arrival == Arrival::First => {
                    return self.join_on_own_inode(op, own);
                }
                (InodeUse::Own { .. }, _)
                    if who.arrival == Arrival::First && own.apply_rule(rules::shares, who, flags) =>
                {
                    return self.reserve_share(op, own);
                }
                // Ask for a retry, whose lookup leads to the overwrite's own inode.
                (InodeUse::Own { .. }, _) if who.arrival == Arrival::First => return Err(Error::lost_key()),
                _ => {}
            }
        }
        let may_reopen = written.is_some() && who.arrival == Arrival::First;
        if flags.truncates() && self.unpublished_file(who, id).is_none() {
            return self.open_replacing(op, id, may_reopen);
        }
        if may_reopen { Err(Error::lost_key()) } else { self.open_edited(op, id) }
    }

    /// What the caller may be writing through a descriptor of this inode, if an open by name would not write that.
    fn written_through(&self, op: Opening, open: &OpenInode) -> Option<ReopenTarget> {
        if op.who.tid == 0 || !op.flags.writes() || op.is_create() || open.admitted().is_err() {
            return None;
        }
        let is_inherited = |writing: &Arc<PendingWrite>| {
            writing.state(Write::is_open)
                && (writing.is_opener(op.who) || writing.descends_from_opener(op.who))
        };
        let shared = self.writes.overwrites(open.node, rules::is_reopened);
        // A background job whose parent has exited has no ancestry to check, so it is given the inode's only overwrite.
        let is_orphaned = |only: &&Arc<PendingWrite>| {
            shared.len() == 1 && only.state(Write::is_open) && only.does_opener_run() != Some(true)
        };
        if let Some(writing) =
            shared.iter().rfind(|w| is_inherited(w)).or_else(|| shared.iter().find(is_orphaned))
        {
            return Some(ReopenTarget::Replacement(Arc::clone(writing)));
        }
        let is_written =
            || open.uses.edits.load(Ordering::Relaxed) > 0 || open.writing.iter().any(is_inherited);
        (op.flags.truncates() && self.tree.is_named(open.node) && is_written())
            .then_some(ReopenTarget::InPlace)
    }

    /// Adds a handle to an overwrite that is written through the old value's inode.
    fn join_shared(
        &self,
        op: Opening,
        open: &Arc<OpenInode>,
        writing: &Arc<PendingWrite>,
    ) -> Result<OpenedFile> {
        let attr = self.view.open_attr(open)?.attr;
        let open = self.publisher.open_ref_again(open)?;
        let may_map_old = rules::may_map_old(op.flags, open.backing.is_some(), attr.size);
        if may_map_old && op.who.arrival == Arrival::First && writing.is_staged() {
            return self.join_on_own_inode(op, writing);
        }
        self.join_overwrite(op, writing)?;
        Ok(self.add_handle(op, open, HandleAccess::Write(Arc::clone(writing)), attr))
    }

    /// Adds a handle to an overwrite that shares the old value's inode, but opens that handle on the new value's own inode.
    fn join_on_own_inode(&self, op: Opening, writing: &Arc<PendingWrite>) -> Result<OpenedFile> {
        self.join_overwrite(op, writing)?;
        self.open_new(op, writing).inspect_err(|_| _ = writing.undo_open(op.who.tid))
    }

    /// Joins another thread's overwrite on its own inode now, before the retry that leads there. By the time of the retry
    /// that value may have data or be published, and the kernel allows no second retry.
    fn reserve_share(&self, op: Opening, writing: &Arc<PendingWrite>) -> Result<OpenedFile> {
        self.lookups.with_lookup(writing.node, || {
            let open = self.publisher.open_ref(writing.node, None)?;
            let attr = self.view.open_attr(&open)?.attr;
            writing.share(op.who, op.flags).then_some(()).ok_or_else(Error::raced)?;
            Ok(self.add_handle(op, open, HandleAccess::Write(Arc::clone(writing)), attr))
        })
    }

    fn join_overwrite(&self, op: Opening, writing: &PendingWrite) -> Result<()> {
        if writing.share(op.who, op.flags) {
            return Ok(());
        }
        if op.who.arrival != Arrival::ByDescriptor
            && !writing.apply_rule(rules::joins_overwrite, op.who, op.flags)
        {
            return Err(Error::raced());
        }
        // The overwrite may be published by now. O_TRUNC must still empty it, so the truncation is done here.
        writing.join(op.who, op.flags.without_truncation())?;
        if op.flags.truncates() {
            let emptied =
                self.capacity.resize(writing.node, writing.file.awaited(), 0, || writing.truncate(0));
            emptied.unwrap_or_else(|e| writing.integrity.fail(&e));
            self.view.invalidate_new_inode(writing);
        }
        Ok(())
    }

    /// OPEN of a staged value's own inode. The value may be published or discarded at any moment.
    fn open_staged(&self, op: Opening, open: &Arc<OpenInode>) -> Result<OpenedFile> {
        stall!("open.unfinished");
        let writing = open.writing.as_ref().ok_or_else(Error::raced)?;
        let relation = writing.relation(op.who);
        let is_empty = writing.is_empty();
        match writing.state(|write| rules::open_staged(write, op.flags, relation, op.who.arrival, is_empty)) {
            Verdict::Join if !writing.apply_rule(rules::is_second_put, op.who, op.flags) => {
                self.join_staged(op, open).map(OpenedFile::claim)
            }
            Verdict::Join | Verdict::StageOnInode | Verdict::StageApart => self.stage_on_inode(op, open),
            Verdict::Retry => Err(Error::lost_key()),
            Verdict::Miss => miss("the value is still being written"),
        }
    }

    /// Adds a handle to an open inode whose value is not published yet.
    pub(super) fn join_staged(&self, op: Opening, open: &Arc<OpenInode>) -> Result<OpenedFile> {
        open.admitted()?;
        let writing = open.writing.clone().ok_or_else(Error::raced)?;
        let open = self.publisher.open_ref_again(open)?;
        if op.flags.reads() {
            self.survivors.note_readable(writing.node, &writing.integrity, writing.file.ignoring_data());
        }
        if !op.flags.writes() {
            return self.open_existing(op, open, HandleAccess::Read);
        }
        // Nothing may fail once the handle is counted.
        let attr = self.view.open_attr(&open)?.attr;
        writing.join(op.who, op.flags)?;
        let size = if op.flags.truncates() { 0 } else { attr.size };
        Ok(self.add_handle(op, open, HandleAccess::Write(writing), FileAttr { size, ..attr }))
    }

    fn open_to_read(&self, op: Opening, id: NodeId) -> Result<OpenedFile> {
        let who = op.who;
        let opener = self.opens.processes.opener(op.who);
        if let Ok(open) = self.publisher.open_ref(id, None) {
            if self.tree.is_named(id) {
                self.hits.touch(id, opener);
                let opened = self.open_existing(op, open, HandleAccess::Read)?;
                self.hits.count_read_bytes(id, opened.attr.size);
                return Ok(opened);
            }
            // The inode has lost its key. After a last close, or an unlink in `by-key`, a cached path may still lead to it.
            open.admitted()?;
            let is_whole = open.writing.as_ref().is_none_or(|writing| writing.integrity.is_published());
            rules::may_read_unlinked(who.arrival, is_whole).then_some(()).ok_or_else(Error::lost_key)?;
            return self.open_existing(op, open, HandleAccess::Read);
        }
        let (file, span) = match (self.reader.open_value(id, opener)?, self.retries.found(who, id)) {
            (Some(value), _) => (Arc::new(value.file), value.span),
            (None, Some(kept_open)) => (kept_open.file, None),
            (None, None) if !rules::reads_successor(who.arrival) => return Err(Error::lost_key()),
            (None, None) => self.open_successor(op, id).map(|next| (next.file, next.span))?,
        };
        self.opens.check_descriptor_limit(who, &file)?;
        self.open_existing(op, self.count_inode_open(op, id, &file, span, true)?, HandleAccess::Read)
    }

    /// The file of an inode without a published value, for a caller that opens it again through a descriptor.
    fn unpublished_file(&self, who: Caller, id: NodeId) -> Option<Arc<std::fs::File>> {
        let open = (who.arrival == Arrival::ByDescriptor).then(|| self.opens.node(id))??;
        let is_usable = open.span.is_none()
            && open.admitted().is_ok()
            && (!self.tree.is_named(id) || self.tree.is_pending(id));
        is_usable.then(|| Arc::clone(open.file.awaited()))
    }

    /// Opens a value to edit it in place, also one that has lost its key since the caller found or opened it. O_TRUNC comes here only
    /// through a descriptor.
    fn open_edited(&self, op: Opening, id: NodeId) -> Result<OpenedFile> {
        let who = op.who;
        let reads = op.flags.is_read_write() && !op.flags.truncates();
        let file = match self.editor.begin_edit_by(id, self.opens.processes.opener(who), reads)? {
            Some((file, _)) => file,
            None => {
                let kept_open = self.retries.found(who, id).map(|kept_open| kept_open.file);
                let unlinked = kept_open.or_else(|| self.unpublished_file(who, id));
                let file = Arc::new(os::reopen_to_write(&*unlinked.ok_or_else(Error::lost_key)?)?);
                self.editor.begin_nameless_edit(id, &file)?;
                file
            }
        };
        let open = || {
            self.opens.node(id).map_or(Ok(()), |open| open.check_record(&file))?;
            if op.flags.truncates() {
                os::truncate(&*file, 0)?;
            }
            // The file's holes can be filled through a map without the daemon seeing it, so their space is granted now.
            self.capacity.grant(id, &file, 0)?;
            set_id::clear_set_id_bits(who, &file)?;
            self.opens.check_descriptor_limit(who, &file)?;
            let open = self.count_inode_open(op, id, &file, None, !self.reader.keeps_checksums())?;
            if open.backing.is_some() && self.reader.keeps_checksums() {
                // A passthrough map can change the file unseen, even after the last close, so it gets no checksum.
                self.reader.note_unseen(id);
            }
            self.open_existing(op, open, HandleAccess::Edit(Arc::clone(&file)))
        };
        open().or_else(|e| self.editor.end_edit(id, &file).and(Err(e)))
    }
}
