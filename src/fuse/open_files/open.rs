//! OPEN: what a descriptor is opened on, and how the kernel is to use it.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{BackingId, FileAttr, FileHandle, FopenFlags, Generation, INodeNo, ReplyCreate, ReplyOpen};

use super::pending_write::PendingWrite;
use super::stale_retry::tries;
use super::table::{EntryName, Handle, OpenInode};
use crate::error::{Error, Kind, Result};
use crate::format::legacy::Span;
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::namespace::access::writes;
use crate::fuse::namespace::set_id;
use crate::fuse::reply::{errno, stale_entry};
use crate::fuse::{FORGET, Fs, Inode};
use crate::os;
use crate::store::legacy::OpenValue;
use crate::store::{NodeId, Opener, ROOT};

/// The reply to an open or a create: the two differ in the attributes that a create carries.
pub(super) enum OpenReply {
    Open(ReplyOpen),
    Create(ReplyCreate),
    /// An open without a kernel that asks.
    #[cfg(test)]
    Nobody,
}

impl OpenReply {
    fn back(&self, file: &File) -> std::io::Result<BackingId> {
        match self {
            OpenReply::Open(r) => r.open_backing(file),
            OpenReply::Create(r) => r.open_backing(file),
            #[cfg(test)]
            OpenReply::Nobody => Err(std::io::ErrorKind::Unsupported.into()),
        }
    }

    /// Whether the kernel makes the entry of what is opened from the answer.
    pub(super) fn makes_entry(&self) -> bool {
        matches!(self, OpenReply::Create(_))
    }

    pub(super) fn answer(self, opened: Result<OpenedFile>) {
        let OpenedFile { attr, handle, flags, open } = match opened {
            Ok(opened) => opened,
            Err(e) => {
                return match self {
                    OpenReply::Open(r) => r.error(errno(&e)),
                    OpenReply::Create(r) => r.error(errno(&e)),
                    #[cfg(test)]
                    OpenReply::Nobody => {}
                };
            }
        };
        let fh = FileHandle(handle);
        // The entry holds for one look-up only: whether the value is published decides who may see it.
        match (self, open.backing.as_ref()) {
            (OpenReply::Open(r), None) => r.opened(fh, flags),
            (OpenReply::Open(r), Some(id)) => r.opened_passthrough(fh, flags, id),
            (OpenReply::Create(r), None) => r.created(&FORGET, &attr, Generation(0), fh, flags),
            (OpenReply::Create(r), Some(id)) => {
                r.created_passthrough(&FORGET, &attr, Generation(0), fh, flags, id)
            }
            #[cfg(test)]
            (OpenReply::Nobody, _) => {}
        }
    }
}

/// A file that was opened, for the kernel.
pub(super) struct OpenedFile {
    pub(super) attr: FileAttr,
    pub(super) handle: u64,
    pub(super) flags: FopenFlags,
    pub(super) open: Arc<OpenInode>,
}

impl Fs {
    /// Whether a request on a directory's names may wait: it holds the directory's lock in the kernel meanwhile, and
    /// with the root's it would be in every tenant's way.
    pub(in crate::fuse) fn may_wait_in(&self, dir: INodeNo) -> bool {
        match self.inode(dir) {
            Inode::Node(id) => id != ROOT,
            Inode::Virtual(v) => v.is_by_key(),
        }
    }

    /// A caller as the eviction order knows it; `None` for one outside the daemon's PID namespace.
    pub(in crate::fuse) fn opener(&self, who: Caller) -> Option<Opener> {
        (who.tid != 0).then(|| Opener::thread_of(self.opens.process_of(who.tid), who.tid))
    }

    /// Registers a file with the kernel for passthrough. Where that fails, the daemon copies from then on.
    pub(super) fn back(&self, reply: &OpenReply, file: &File) -> Option<BackingId> {
        if !self.is_passthrough() {
            return None;
        }
        match reply.back(file) {
            Ok(id) => Some(id),
            Err(e) if matches!(e.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM)) => None,
            Err(e) => {
                if self.gate.is_closed() {
                    return None;
                }
                log::warn!("kernel passthrough does not work here ({e}); the daemon copies from now on");
                self.passthrough.store(false, Ordering::Relaxed);
                None
            }
        }
    }

    /// How the kernel is to do an ordinary open with `flags`.
    pub(super) fn open_flags(&self, open: &OpenInode, flags: i32) -> FopenFlags {
        let reads_only = !writes(flags);
        let mut flags = match &open.backing {
            Some(_) if !reads_only && self.must_see_writes(open, flags) => FopenFlags::FOPEN_DIRECT_IO,
            Some(_) => FopenFlags::empty(),
            None if self.is_uncached(open, flags) => FopenFlags::FOPEN_DIRECT_IO,
            None => {
                // The kernel's cache does not see what passes it by at other times.
                let passed_by =
                    self.is_passthrough() && open.span.is_none() || !self.store.is_named(open.node);
                if passed_by { FopenFlags::empty() } else { FopenFlags::FOPEN_KEEP_CACHE }
            }
        };
        if reads_only {
            flags |= FopenFlags::FOPEN_NOFLUSH;
        }
        flags
    }

    /// Whether a descriptor's writes go through the daemon although its inode is passed through.
    fn must_see_writes(&self, open: &OpenInode, flags: i32) -> bool {
        // With passthrough, O_DIRECT has the alignment rules of the store's filesystem and cannot be switched off.
        let any_length = flags & libc::O_DIRECT != 0 && !self.has_native_direct_io.load(Ordering::Relaxed);
        open.unsettled().is_some_and(|writing| any_length || !writing.is_left_to_kernel)
            // A published value that is opened with O_RDWR may only be read, as NIXL does, and keeps passthrough.
            || any_length && flags & libc::O_ACCMODE == libc::O_WRONLY
            // A sync publishes, and is noted in the record.
            || flags & libc::O_DSYNC != 0
            // Each write must be refused in time.
            || self.store.needs_grant(open.node)
    }

    /// Whether the kernel's cache must not stand between an open file and the daemon. The kernel gives a page that was changed free
    /// before the daemon has the change: who reads it anew at that moment would leave the old bytes there.
    fn is_uncached(&self, open: &OpenInode, flags: i32) -> bool {
        let only_makes =
            flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY && open.unsettled().is_some();
        // An inode without a key may have been told the length of its successor.
        let may_mislead = || open.is_written() && !only_makes || !self.store.is_named(open.node);
        self.cache.is_replaced(open.node) || self.cache.maps_uncached() && may_mislead()
    }

    /// OPEN.
    pub(in crate::fuse) fn open(self: &Arc<Self>, who: Caller, ino: INodeNo, flags: i32, reply: ReplyOpen) {
        let id = match self.inode(ino) {
            Inode::Node(id) => id,
            Inode::Virtual(v) => return self.open_virtual(who, v, reply),
        };
        let place = match flags & (libc::O_ACCMODE | libc::O_TRUNC) {
            _ if self.store.prepares_first(id, writes(flags)) => FirstTry::Beside,
            libc::O_RDONLY => FirstTry::AtOnce,
            // It may wait for readers.
            _ if flags & libc::O_TRUNC != 0 && self.has_found(who, id) => FirstTry::Beside,
            _ => FirstTry::beside_if(self.store.is_cold(id)),
        };
        let change = Change {
            waits: true,
            place,
            reply: OpenReply::Open(reply),
            run: move |fs: &Arc<Fs>, reply: &OpenReply, []: [&[u8]; 0]| {
                fs.open_looked_up(who, id, flags, reply)
            },
            answer: move |fs: &Arc<Fs>, reply: OpenReply, done: Result<OpenedFile>| {
                fs.note_open(who, &done);
                reply.answer(done.inspect(|opened| fs.opens.note_opened(who, opened.handle)));
            },
        };
        self.change(self.closing_of(id), [], change);
    }

    /// Opens what a caller's look-up led to. Who has looked a second time is not sent back again, but served.
    pub(super) fn open_looked_up(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        let (mut tries, sight) = (tries(), self.sight_of(who, id).filter(|_| !writes(flags)));
        if sight.as_ref().is_some_and(|sight| !sight.is_readable && !self.store.is_named(id)) {
            return Err(Error::new(Kind::NotFound, "the value was still being written"));
        }
        let missed = self.missed_by(who).filter(|_| !writes(flags));
        // A value that is opened through a descriptor may be closed at this moment.
        let is_unfinished = |open: Arc<OpenInode>| open.unsettled().is_some() && !open.is_cancelled();
        let reopens = self.has_no_path(who) && self.opens.node(id).is_some_and(is_unfinished);
        loop {
            let done = self.open_node(who, id, flags, reply);
            let is_overtaken = done.as_ref().is_err_and(|e| e.kind() == Kind::Stale);
            if is_overtaken && sight.as_ref().is_some_and(|sight| sight.is_removed()) {
                return Err(Error::new(Kind::NotFound, "a removal has taken the key"));
            }
            if is_overtaken && missed.as_ref().is_some_and(|place| self.is_absent_at(id, place)) {
                return Err(Error::new(Kind::NotFound, "the key was created after it was looked up"));
            }
            if !is_overtaken || !(reopens || self.has_looked(who)) || tries.next().is_none() {
                return done;
            }
        }
    }

    /// Whether an inode is of this name, under which no key stands.
    fn is_absent_at(&self, id: NodeId, place: &EntryName) -> bool {
        self.store.last_place(id).is_ok_and(|last| last == *place)
            && self.store.child(place.0, &place.1).is_none()
    }

    /// Notes what an open came to, before it is answered: whether its caller will look its path up once more.
    pub(super) fn note_open(self: &Arc<Self>, who: Caller, done: &Result<OpenedFile>) {
        if !done.as_ref().is_err_and(|e| e.kind() == Kind::Stale) {
            self.came_back(who);
        } else if !self.is_returning(who) {
            // Wherever it was overtaken: the kernel looks once more, and not again.
            self.send_back(who);
        }
    }

    pub(super) fn open_node(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        if flags & libc::O_TRUNC != 0
            && let Some(opened) = self.take_own(who, id)
        {
            return Ok(opened);
        }
        let mut written = self.written_through(who, id, flags).filter(|_| !reply.makes_entry());
        if let Some(written) = written.take_if(|_| self.has_no_path(who)) {
            return self.reopen(who, (id, written), flags, reply);
        }
        let may_reopen = written.is_some() && !self.is_returning(who);
        if let Some(open) = self.opens.node(id)
            && let Some(writing) = open.unsettled().cloned()
            // From its publication on it is a value like any other, though its close may not have ended yet.
            && self.store.is_pending(id)
        {
            return self.open_unfinished(who, (open, &writing), flags, reply);
        }
        if self.store.has_expired(id) && self.found(who, id).is_none() {
            return Err(stale_entry());
        }
        if writes(flags) && flags & libc::O_TRUNC != 0 {
            return self.open_replacing((who, may_reopen), id, flags, reply);
        }
        if may_reopen {
            return Err(self.send_back(who));
        }
        if writes(flags) {
            let file = self.begin_edit(who, id, flags)?;
            return self.open_edited(who, id, &file, flags, reply);
        }
        if let Some(open) = self.opens.enter_if_open(id) {
            if self.store.is_named(id) {
                self.store.touch(id, self.opener(who));
            } else if open.is_cancelled() || !self.may_share_nameless(who, &open) {
                // Who has it open goes on; nobody else finds it any more. After a last close, or an unlink in `by-key`, a path may still lead here.
                self.leave(&open);
                return Err(stale_entry());
            }
            let file = Arc::clone(&open.file);
            return self.answer(open, file, None, None, flags);
        }
        let (file, span) = match (self.store.open_value(id, self.opener(who))?, self.found(who, id)) {
            (Some(OpenValue { file, span, .. }), _) => (Arc::new(file), span),
            (None, Some(found)) => (found, None),
            (None, None) => {
                self.look_up_again(who)?;
                let OpenValue { file, span, .. } = self.open_successor(who, id, flags)?.1;
                (Arc::new(file), span)
            }
        };
        self.open_record(who, id, (&file, span), flags, reply, None)
    }

    /// Whether an open inode without a key is served to a caller. One that was given up is not whole: it is for who has found it, or has
    /// a descriptor.
    fn may_share_nameless(&self, who: Caller, open: &OpenInode) -> bool {
        let is_whole = || open.writing.as_ref().is_none_or(|writing| writing.staged.lock().is_published());
        self.has_no_path(who) || self.has_found(who, open.node) || (self.is_returning(who) && is_whole())
    }

    /// Begins editing the value of an inode, also where that has lost its key since its caller found it, or has it open.
    fn begin_edit(self: &Arc<Self>, who: Caller, id: NodeId, flags: i32) -> Result<Arc<File>> {
        let reads = flags & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDWR;
        if let Some((file, _)) = self.store.begin_edit_by(id, self.opener(who), reads)? {
            return Ok(file);
        }
        let nameless = match self.found(who, id) {
            Some(found) => found,
            None => {
                self.look_up_again(who)?;
                self.nameless_file(id).ok_or_else(|| self.send_back(who))?
            }
        };
        let file = Arc::new(os::reopen_to_write(&nameless)?);
        self.store.begin_nameless_edit(id, &file)?;
        Ok(file)
    }

    /// Opens a value that is being edited in place from now on.
    fn open_edited(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        file: &Arc<File>,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        // Its holes may be filled through a mapping, unseen.
        let done = self
            .store
            .grant(id, file, 0)
            .and_then(|_| set_id::drop_from(who, file))
            .and_then(|()| self.open_record(who, id, (file, None), flags, reply, Some(id)));
        if done.is_err() {
            self.store.end_edit(id, file)?;
        }
        done
    }

    /// O_TRUNC through a descriptor of a value that has lost its key, or is written in place: it is emptied.
    pub(super) fn open_emptied(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        let file = self.begin_edit(who, id, flags)?;
        if let Err(e) = os::truncate(&*file, 0) {
            self.store.end_edit(id, &file)?;
            return Err(e);
        }
        self.open_edited(who, id, &file, flags, reply)
    }

    /// Counts one more open of an inode; the first has the kernel back it with `file`, unless the daemon `copies`.
    pub(super) fn enter(
        &self,
        id: NodeId,
        (file, span): (&Arc<File>, Option<Span>),
        reply: &OpenReply,
        copies: bool,
    ) -> Result<Arc<OpenInode>> {
        if let Some(open) = self.opens.enter_if_open(id) {
            return Ok(open);
        }
        let home = self.store.home_of(id)?;
        let backing = if copies || span.is_some() { None } else { self.back(reply, file) };
        let kept = (id, self.store.keep_open(id));
        Ok(self.opens.enter(OpenInode::new(kept, home, (Arc::clone(file), span), backing, None)))
    }

    /// Opens the record of an inode that `file` was opened for.
    fn open_record(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        (file, span): (&Arc<File>, Option<Span>),
        flags: i32,
        reply: &OpenReply,
        edits: Option<NodeId>,
    ) -> Result<OpenedFile> {
        self.opens.spare_descriptors(who, file)?;
        let open = self.enter(id, (file, span), reply, edits.is_some() && self.store.keeps_checksums())?;
        if let Some(node) = edits
            && open.backing.is_some()
            && self.store.keeps_checksums()
        {
            // The kernel lets the file be mapped, and does not say for how long: also after the last close.
            self.store.note_unseen(node);
        }
        // Somebody may have opened it in between, with another value: a reader reads what the inode is open with.
        let file = Arc::clone(if edits.is_some() { file } else { &open.file });
        self.answer(open, file, None, edits, flags)
    }

    pub(super) fn answer(
        &self,
        open: Arc<OpenInode>,
        file: Arc<File>,
        writing: Option<Arc<PendingWrite>>,
        edits: Option<NodeId>,
        flags: i32,
    ) -> Result<OpenedFile> {
        let attr = match self.open_attr(&open) {
            Ok((attr, _)) => attr,
            Err(e) => {
                self.leave(&open);
                return Err(e);
            }
        };
        if attr.nlink == 0 {
            // What the kernel knows of the inode may be the value that it had before its key was replaced; whoever opens
            // it asks for its length next.
            self.cache.forget_attributes(open.node);
        } else if attr.size == 0
            && writing.is_none()
            && edits.is_none()
            // What is not published yet is no key that could go.
            && open.unsettled().is_none()
            && !self.hold(&open)
        {
            self.leave(&open);
            return Err(stale_entry());
        }
        if edits.is_some() {
            open.edits.fetch_add(1, Ordering::Relaxed);
            // Until its last close the kernel asks each time: it does not see what is written through a map.
            self.cache.forget_attributes(open.node);
        }
        let handle = Handle { writing, edits, ..Handle::new(&open, file) };
        // In this order, a reader that is given the page cache is among those whom an overwrite waits for.
        let handle = self.opens.add_handle(handle);
        let flags = self.open_flags(&open, flags);
        Ok(OpenedFile { attr, handle, flags, open })
    }
}
