//! OPEN: what a descriptor is opened on, and how the kernel is to use it.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fuser::{BackingId, FileAttr, FileHandle, FopenFlags, Generation, INodeNo, ReplyCreate, ReplyOpen};

use super::guards::OpenRef;
use super::pending_write::PendingWrite;
use super::stale_retry::tries;
use super::table::{Handle, OpenInode};
use crate::error::{Error, Kind, Result};
use crate::format::legacy::Span;
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::namespace::access::writes;
use crate::fuse::namespace::set_id;
use crate::fuse::reply::{errno, stale_entry};
use crate::fuse::writes::rules::Visibility;
use crate::fuse::writes::state::{Event, InodeUse};
use crate::fuse::writes::ticket::Arrival;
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

/// An overwrite that is open on its own inode before the kernel knows of it.
pub(super) struct Reserved {
    pub(super) writing: Arc<PendingWrite>,
    pub(super) opened: OpenedFile,
}

impl Reserved {
    pub(super) fn claim(self) -> OpenedFile {
        self.writing.step(Event::Claimed);
        self.opened
    }
}

/// What an attempt to open came to. A lost race is an error of [`Kind::Stale`] instead, and may be tried again at once.
pub(super) enum Outcome {
    Opened(OpenedFile),
    /// The kernel must walk the path again.
    Retry(Option<Reserved>),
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
        (who.tid != 0).then(|| Opener::thread_of(self.opens.processes.recent(who).pid, who.tid))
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
        open.staged_write().is_some_and(|writing| any_length || !writing.integrity.is_left_to_kernel())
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
            flags & (libc::O_ACCMODE | libc::O_APPEND) == libc::O_WRONLY && open.staged_write().is_some();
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
            _ if self.store.prepares_first(id, writes(flags) || flags & libc::O_TRUNC != 0) => {
                FirstTry::Beside
            }
            libc::O_RDONLY => FirstTry::AtOnce,
            // It may wait for readers.
            _ if flags & libc::O_TRUNC != 0 && who.arrival == Arrival::Found => FirstTry::Beside,
            _ => FirstTry::beside_if(self.store.is_cold(id)),
        };
        let change = Change {
            waits: true,
            place,
            reply: OpenReply::Open(reply),
            run: move |fs: &Arc<Fs>, reply: &OpenReply, []: [&[u8]; 0]| {
                fs.open_looked_up(who, id, flags, reply)
            },
            answer: move |fs: &Arc<Fs>, reply: OpenReply, done: Result<Outcome>| {
                let done = fs.conclude_open(who, id, done);
                reply.answer(done.inspect(|opened| fs.opens.note_opened(who, opened.handle)));
            },
        };
        self.change(self.closing_of(id), [], change);
    }

    /// Opens what a lookup led to. The kernel retries only once, so a race that a retry loses is tried again here.
    pub(super) fn open_looked_up(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<Outcome> {
        let miss = |why| Err(Error::new(Kind::NotFound, why));
        let (mut tries, held) = (tries(), self.held(who, id).filter(|_| !writes(flags)));
        let was_unreadable =
            held.as_ref().and_then(|held| held.staged).is_some_and(|seen| seen != Visibility::Readable);
        if was_unreadable && !self.store.is_named(id) {
            return miss("the value was still being written");
        }
        let is_last_chance = match who.arrival {
            Arrival::First => false,
            // A staged value that is opened through a descriptor may be closed at this moment.
            Arrival::ByDescriptor => {
                self.opens.node(id).is_some_and(|open| open.staged_write().is_some() && !open.is_cancelled())
            }
            Arrival::Found | Arrival::AfterMiss | Arrival::AfterLookup => true,
        };
        loop {
            let done = match self.open_node(who, id, flags, reply) {
                Ok(Outcome::Opened(opened)) => {
                    return self.truncate_for_reader(who, opened, flags).map(Outcome::Opened);
                }
                Err(e) if e.kind() != Kind::Stale => return Err(e),
                lost => lost,
            };
            if held.as_ref().is_some_and(|held| held.is_removed()) {
                return miss("a removal has taken the key");
            }
            if who.arrival == Arrival::AfterMiss && !writes(flags) && self.has_no_key_at_name(id) {
                return miss("the key was created after it was looked up");
            }
            if done.is_ok() || !is_last_chance || tries.next().is_none() {
                return done;
            }
        }
    }

    fn has_no_key_at_name(&self, id: NodeId) -> bool {
        self.store.last_place(id).is_ok_and(|(dir, name)| self.store.child(dir, &name).is_none())
    }

    /// O_RDONLY|O_TRUNC empties the file in place, as truncate(2) does.
    pub(super) fn truncate_for_reader(
        self: &Arc<Self>,
        who: Caller,
        mut opened: OpenedFile,
        flags: i32,
    ) -> Result<OpenedFile> {
        if !writes(flags) && flags & libc::O_TRUNC != 0 && opened.attr.size > 0 {
            let id = opened.open.node;
            let emptied = self.set_size(who, id, None, 0).and_then(|()| self.drop_set_id(who, id));
            emptied.inspect_err(|_| self.release_handle(opened.handle, drop))?;
            opened.attr.size = 0;
        }
        Ok(opened)
    }

    /// Ends the caller's retry, or begins one, before an open is answered.
    pub(super) fn conclude_open(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        done: Result<Outcome>,
    ) -> Result<OpenedFile> {
        let done = match done {
            Ok(Outcome::Retry(reserved)) => return Err(self.request_retry_to(who, id, reserved)),
            Err(e) if e.kind() == Kind::Stale => return Err(self.request_retry(who, id)),
            Ok(Outcome::Opened(opened)) => Ok(opened),
            Err(e) => Err(e),
        };
        self.end_retry(who);
        done
    }

    pub(super) fn open_node(
        &self,
        who: Caller,
        id: NodeId,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<Outcome> {
        if who.arrival == Arrival::Found
            && flags & libc::O_TRUNC != 0
            && let Some(opened) = self.take_reserved(who, id)
        {
            return Ok(Outcome::Opened(opened));
        }
        let mut written = self.written_through(who, id, flags).filter(|_| !reply.makes_entry());
        if let Some(written) = written.take_if(|_| who.arrival == Arrival::ByDescriptor) {
            return self.reopen(who, id, written, flags, reply);
        }
        if let Some(open) = self.opens.node(id)
            && let Some(writing) = open.staged_write()
            // From its publication on it is a value like any other, though its close may not have ended yet.
            && self.store.is_pending(id)
        {
            return self.open_staged(who, &open, writing, flags, reply);
        }
        if self.store.has_expired(id) && self.found(who, id).is_none() {
            return Err(stale_entry());
        }
        if !writes(flags) {
            return self.open_to_read(who, id, flags, reply);
        }
        if let Some(own) = self.joinable_overwrite(who, flags, self.written_for(id)) {
            match (own.state(|write| write.inode), self.opens.node(id)) {
                (InodeUse::Shared { old }, Some(open)) if old == id => {
                    return self.join_shared(who, &open, own, flags).map(Outcome::Opened);
                }
                // The second lookup leads to its inode.
                (InodeUse::Own { .. }, _) if who.arrival == Arrival::First => {
                    return Ok(Outcome::Retry(None));
                }
                _ => {}
            }
        }
        let may_reopen = written.is_some() && who.arrival == Arrival::First;
        if flags & libc::O_TRUNC != 0 {
            return self.open_replacing(who, id, flags, may_reopen, reply);
        }
        if may_reopen {
            return Ok(Outcome::Retry(None));
        }
        self.open_edited(who, id, false, flags, reply)
    }

    fn open_to_read(&self, who: Caller, id: NodeId, flags: i32, reply: &OpenReply) -> Result<Outcome> {
        if let Some(open) = self.enter_if_open(id) {
            if self.store.is_named(id) {
                self.store.touch(id, self.opener(who));
            } else if open.is_cancelled() || !self.may_share_nameless(who, &open) {
                // Who has it open goes on; nobody else finds it any more. After a last close, or an unlink in `by-key`, a path may still lead here.
                return Err(stale_entry());
            }
            let file = Arc::clone(&open.file);
            return self.answer(open, file, None, flags).map(Outcome::Opened);
        }
        let (file, span) = match (self.store.open_value(id, self.opener(who))?, self.found(who, id)) {
            (Some(OpenValue { file, span, .. }), _) => (Arc::new(file), span),
            (None, Some(held)) => (held.file, None),
            (None, None) if who.arrival != Arrival::ByDescriptor => return Ok(Outcome::Retry(None)),
            (None, None) => {
                let OpenValue { file, span, .. } = self.open_successor(who, id, flags)?.1;
                (Arc::new(file), span)
            }
        };
        self.open_record(who, id, (&file, span), flags, reply, None).map(Outcome::Opened)
    }

    /// Whether an open inode without a key is served to a caller. A discarded value is not whole, so only a descriptor or the caller's own
    /// lookup leads to it.
    fn may_share_nameless(&self, who: Caller, open: &OpenInode) -> bool {
        match who.arrival {
            Arrival::First => false,
            Arrival::ByDescriptor | Arrival::Found => true,
            Arrival::AfterMiss | Arrival::AfterLookup => {
                open.writing.as_ref().is_none_or(|writing| writing.integrity.is_published())
            }
        }
    }

    /// Begins editing the value of an inode, also where that has lost its key since its caller found it, or has it open.
    /// `None` if the path must be walked again.
    fn begin_edit(&self, who: Caller, id: NodeId, flags: i32) -> Result<Option<Arc<File>>> {
        let reads = flags & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDWR;
        if let Some((file, _)) = self.store.begin_edit_by(id, self.opener(who), reads)? {
            return Ok(Some(file));
        }
        let by_descriptor = || self.nameless_file(id).filter(|_| who.arrival == Arrival::ByDescriptor);
        let Some(nameless) = self.found(who, id).map(|held| held.file).or_else(by_descriptor) else {
            return Ok(None);
        };
        let file = Arc::new(os::reopen_to_write(&nameless)?);
        self.store.begin_nameless_edit(id, &file)?;
        Ok(Some(file))
    }

    /// Opens a value to edit it in place. It `empties` for O_TRUNC through a descriptor.
    pub(super) fn open_edited(
        &self,
        who: Caller,
        id: NodeId,
        empties: bool,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<Outcome> {
        let Some(file) = self.begin_edit(who, id, flags)? else { return Ok(Outcome::Retry(None)) };
        let done = (if empties { os::truncate(&*file, 0) } else { Ok(()) })
            // Its holes may be filled through a mapping, unseen.
            .and_then(|()| self.store.grant(id, &file, 0))
            .and_then(|_| set_id::drop_from(who, &file))
            .and_then(|()| self.open_record(who, id, (&file, None), flags, reply, Some(id)));
        if done.is_err() {
            self.store.end_edit(id, &file)?;
        }
        done.map(Outcome::Opened)
    }

    /// Counts one more open of an inode; the first has the kernel back it with `file`, unless the daemon `copies`.
    pub(super) fn enter(
        &self,
        id: NodeId,
        (file, span): (&Arc<File>, Option<Span>),
        reply: &OpenReply,
        copies: bool,
    ) -> Result<OpenRef<'_>> {
        if let Some(open) = self.enter_if_open(id) {
            return Ok(open);
        }
        let home = self.store.home_of(id)?;
        let backing = if copies || span.is_some() { None } else { self.back(reply, file) };
        let kept = (id, self.store.keep_open(id));
        Ok(self.open_ref(OpenInode::new(kept, home, (Arc::clone(file), span), backing, None)))
    }

    /// Opens the record of an inode that `file` was opened for.
    fn open_record(
        &self,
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
        self.answer(open, file, edits, flags)
    }

    /// Adds a handle that reads, or that `edits` in place.
    pub(super) fn answer(
        &self,
        open: OpenRef<'_>,
        file: Arc<File>,
        edits: Option<NodeId>,
        flags: i32,
    ) -> Result<OpenedFile> {
        let (attr, _) = self.open_attr(&open)?;
        if attr.nlink == 0 {
            // What the kernel knows of the inode may be the value that it had before its key was replaced; whoever opens
            // it asks for its length next.
            self.cache.forget_attributes(open.node);
        } else if attr.size == 0
            && edits.is_none()
            // What is not published yet is no key that could go.
            && open.staged_write().is_none()
            && !self.hold(&open)
        {
            return Err(stale_entry());
        }
        if edits.is_some() {
            open.edits.fetch_add(1, Ordering::Relaxed);
            // Until its last close the kernel asks each time: it does not see what is written through a map.
            self.cache.forget_attributes(open.node);
        }
        Ok(self.add_handle(Handle { open: open.keep(), file, writing: None, edits }, attr, flags))
    }

    /// Adds a handle that `writing` has counted already.
    pub(super) fn add_writer(
        &self,
        open: OpenRef<'_>,
        writing: Arc<PendingWrite>,
        attr: FileAttr,
        flags: i32,
    ) -> OpenedFile {
        let file = Arc::clone(&writing.file);
        self.add_handle(Handle { open: open.keep(), file, writing: Some(writing), edits: None }, attr, flags)
    }

    fn add_handle(&self, handle: Handle, attr: FileAttr, flags: i32) -> OpenedFile {
        let (open, replaces) = (Arc::clone(&handle.open), handle.replaces());
        // In this order, a reader that is given the page cache is among those whom an overwrite waits for.
        let handle = self.opens.add_handle(handle);
        // The backing file and the page cache of a shared inode hold the old value.
        let flags = if replaces { FopenFlags::FOPEN_DIRECT_IO } else { self.open_flags(&open, flags) };
        OpenedFile { attr, handle, flags, open }
    }
}
