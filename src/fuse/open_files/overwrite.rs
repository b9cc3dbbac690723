//! OPEN with O_TRUNC of a key that exists: the new value goes to staging, and readers keep the old one until the close.
//!
//! The kernel takes an inode that is opened so for empty, and cuts its cache, its maps and copy_file_range(2) to that length. So a writer
//! gets an inode of its own. It is sent back to look its path up again, and finds the new value there; everybody else finds the old one.
//!
//! But locks belong to the inode. The writer of what may be a lock file shares it, with a handle of `FOPEN_DIRECT_IO`, so that its writes
//! come to the daemon. So does a writer that cannot be sent back. At publication a new node takes the name, and the close is answered when
//! the kernel has forgotten the old entry.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::FopenFlags;

use super::open::{OpenReply, OpenedFile};
use super::pending_write::PendingWrite;
use super::table::{EntryName, Handle, OpenInode};
use crate::error::Result;
use crate::format::legacy::Span;
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::namespace::access::wants;
use crate::fuse::namespace::set_id;
use crate::fuse::reply::stale_entry;
use crate::key::RecordKind;
use crate::os::{self, Attr};
use crate::store::legacy::OpenValue;
use crate::store::writing::attributes;
use crate::store::{NodeAttr, NodeId, Owner, SetAttr, Staged};

/// Room for a process number, a host's name and a time.
const PID_FILE_BYTES: u64 = 512;
/// How long readers of an inode that is about to be emptied are waited for. On a busy host they may be without a processor for long.
const READERS_WAIT: Duration = Duration::from_secs(1);
const READERS_POLL: Duration = Duration::from_micros(200);

/// A value that is to be replaced: its node, the file that holds it, and where.
struct Old {
    node: NodeId,
    file: Arc<File>,
    attr: Attr,
    span: Option<Span>,
}

impl From<(NodeId, OpenValue)> for Old {
    fn from((node, OpenValue { file, attr, span }): (NodeId, OpenValue)) -> Old {
        Old { node, file: Arc::new(file), attr, span }
    }
}

impl Old {
    /// Tells a new value what has changed about this one while it was made. From its registration on it is told at once.
    fn tell(&self, new: &PendingWrite) -> Result<()> {
        // What is attached is changed by nobody.
        if self.span.is_some() {
            return Ok(());
        }
        let guard = |attr: &Attr| (attr.mode, attr.uid, attr.gid);
        let mut attr = os::stat(&*self.file)?;
        let mut has_changed = attr.ctime != self.attr.ctime || guard(&attr) != guard(&self.attr);
        while has_changed {
            attributes::apply(&*new.file, &SetAttr::guard_of(&attr))?;
            attributes::copy_attributes(&self.file, &new.file)?;
            let told = std::mem::replace(&mut attr, os::stat(&*self.file)?);
            has_changed = guard(&attr) != guard(&told);
        }
        Ok(())
    }
}

fn may_map(flags: i32) -> bool {
    flags & libc::O_ACCMODE == libc::O_RDWR
}

impl Fs {
    /// Where the key of a value stands, which may have been overwritten and renamed since it was found.
    fn place_of(&self, old: &Old) -> Result<EntryName> {
        self.store
            .last_place(self.store.overwritten_by(old.node).unwrap_or(old.node))
            .map_err(|_| stale_entry())
    }

    /// Has a new value follow its key through renames from now on. After one that it has missed, it would replace another file.
    fn register(&self, old: &Old, ids: &[NodeId], new: &Arc<PendingWrite>, reply: &OpenReply) -> Result<()> {
        let place = new.place.lock().clone();
        // A create holds the name already.
        let _name = (!reply.makes_entry()).then(|| self.names.lock(&[(place.0, &place.1)], None));
        if self.place_of(old)? != place {
            return Err(stale_entry());
        }
        self.opens.add_replacing(ids, new);
        Ok(())
    }

    /// Tells a new value what has changed about its key while it was made, also where another one's value is that by now. The kernel has
    /// judged the old value only, so a file that was renamed over it meanwhile may refuse the writer. A later rename gives the value up.
    fn tell(&self, who: Caller, old: &Old, new: &PendingWrite, flags: i32) -> Result<()> {
        old.tell(new)?;
        match self.tell_of_key(old.node, new)? {
            Some((now, file)) if self.store.overwritten_by(old.node) != Some(now) => {
                self.may_use(who, (now, &file), wants(flags))
            }
            _ => Ok(()),
        }
    }

    /// Gives a value that is being written the attributes that its key has, where another one's value is that by now and no more the one
    /// that it has had them from. Returns that value.
    pub(super) fn tell_of_key(&self, mut told: NodeId, new: &PendingWrite) -> Result<Option<(NodeId, File)>> {
        let ((parent, name), mut standing) = (new.place.lock().clone(), None);
        let is_news = |now: &NodeId, told| *now != told && !self.store.is_directory(*now);
        while let Some(now) = self.store.child(parent, &name).filter(|now| is_news(now, told)) {
            if let Ok(Some(file)) = self.store.attribute_file(now) {
                attributes::copy_attributes(&file, &new.file)?;
                standing = Some((now, file));
            }
            told = now;
        }
        Ok(standing)
    }

    /// O_TRUNC of an existing key. Who `may_reopen` a descriptor (`reopen.rs`) is sent back in any case.
    pub(super) fn open_replacing(
        self: &Arc<Self>,
        (who, may_reopen): (Caller, bool),
        id: NodeId,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        let (has_no_path, found) = (self.has_no_path(who), self.found(who, id));
        // The kernel looks once more, and not again.
        let is_back = has_no_path || self.has_found(who, id);
        let (old, is_lost) = match (self.store.open_without_hit(id, None)?, found) {
            (Some(value), _) => (Old::from((id, value)), false),
            (None, Some(file)) => (Old { node: id, attr: os::stat(&*file)?, file, span: None }, false),
            (None, None) if has_no_path && self.nameless_file(id).is_some() => {
                return self.open_emptied(who, id, flags, reply);
            }
            (None, None) if has_no_path => (Old::from(self.open_successor(who, id, flags)?), true),
            (None, None) => match self.successor_value(id) {
                Ok(successor) => (Old::from(successor), true),
                Err(_) => return Err(self.send_back(who)),
            },
        };
        let is_cached = match self.opens.node(id) {
            Some(open) => open.backing.is_none(),
            None => !self.is_passthrough() || old.span.is_some(),
        };
        // Who is sent back in any case takes its own inode along, since it cannot be sent back again.
        if old.attr.size_bytes > 0 && (may_map(flags) || is_cached || is_lost || !self.may_be_pid_file(&old))
        {
            if reply.makes_entry() {
                let (_, opened) = self.open_own(who, &old, flags, reply)?;
                self.store.release(id, 1);
                return Ok(opened);
            }
            // Clients that cannot be told apart cannot be sent back for something of their own.
            if !is_back && who.tid != 0 {
                // Open from now on: a daemon that is to let go of the mount waits for it.
                let (own, opened) = self.open_own(who, &old, flags, reply)?;
                return Err(self.send_back_to(who, own, opened));
            }
        }
        if may_reopen || (is_lost && !is_back) {
            return Err(self.send_back(who));
        }
        if self.has_found(who, id) && is_cached && old.attr.size_bytes > 0 {
            self.outwait_cached_readers(id);
        }
        self.open_shared(who, id, &old, flags, reply)
    }

    /// Whether a value that is not empty may be a lock file all the same: it is small, and nobody is just reading it.
    fn may_be_pid_file(&self, old: &Old) -> bool {
        let is_only_read = || self.opens.replacing(old.node).is_empty() && self.opens.is_read(old.node);
        old.attr.size_bytes <= PID_FILE_BYTES && !is_only_read()
    }

    /// The kernel is about to empty an inode, since its writer cannot be sent back for one of its own. New readers bypass the page cache
    /// from now on. Those who read through it would get a short value, so they have a moment to finish.
    fn outwait_cached_readers(&self, id: NodeId) {
        self.cache.note_replaced(id);
        let (mut readers, until) = (self.opens.sharers_of(id), Instant::now() + READERS_WAIT);
        while !readers.is_empty() && Instant::now() < until {
            std::thread::sleep(READERS_POLL);
            readers.retain(|handle| self.opens.handle(*handle).is_some());
        }
    }

    /// O_TRUNC of a file that another process is making and has not written to yet. It may be a lock (`exec 9>lock`), which is one
    /// inode for all who open it; and it may be a value, of which each writes his own.
    pub(super) fn open_beside(
        self: &Arc<Self>,
        who: Caller,
        made: &Arc<OpenInode>,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        self.store.retain(made.node)?;
        let opened = self.open_inode_of(who, made, flags, reply);
        opened.inspect_err(|_| self.store.release(made.node, 1))
    }

    /// The same for who refers to the inode already.
    pub(super) fn open_inode_of(
        self: &Arc<Self>,
        who: Caller,
        made: &Arc<OpenInode>,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        let file = Arc::clone(&made.file);
        let old = Old { node: made.node, attr: os::stat(&*file)?, file, span: None };
        self.enter_again(made)?;
        if made.backing.is_none() {
            self.cache.note_replaced(made.node);
        }
        // Once it is published it may have readers, whose cache the kernel would empty.
        let opened = match self.store.is_pending(made.node) {
            true => self.open_shared(who, old.node, &old, flags, reply),
            false => Err(stale_entry()),
        };
        self.leave(made);
        opened
    }

    /// Opens the inode of the old value for its replacement.
    fn open_shared(
        self: &Arc<Self>,
        who: Caller,
        id: NodeId,
        old: &Old,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<OpenedFile> {
        // A map would be of the backing file, which is the old value.
        let open = self.enter(id, (&old.file, old.span), reply, may_map(flags))?;
        let staged = self.stage_replacement(who, old);
        let (staged, (parent, name)) = staged.inspect_err(|_| self.leave(&open))?;
        if old.attr.size_bytes == 0 && !self.hold(&open) {
            log::debug!("an empty value was evicted while it was opened");
        }
        let writing = self.opens.begin_write(staged, parent, &name, who.tid, flags);
        self.register(old, &[id], &writing, reply)
            .and_then(|()| self.tell(who, old, &writing, flags))
            .inspect_err(|_| self.give_up(&writing))
            .inspect_err(|_| self.leave(&open))?;
        if open.backing.is_none() {
            self.cache.note_replaced(id);
        }
        // The kernel is about to take the inode for empty: whoever looks at it meanwhile asks.
        self.cache.forget_attributes(id);
        open.add_replacement(&writing);
        let file = Arc::clone(&writing.file);
        let handle = Handle { writing: Some(writing), replaces: true, ..Handle::new(&open, file) };
        let handle = self.opens.add_handle(handle);
        let node_attr = NodeAttr { kind: RecordKind::File, attr: old.attr, links: 1 };
        let (attr, flags) = (self.file_attr(id, &node_attr), FopenFlags::FOPEN_DIRECT_IO);
        Ok(OpenedFile { attr, handle, flags, open })
    }

    /// A new value for a key that somebody else is writing, and that nobody else finds yet: whose it is, and who may use it, is said.
    pub(super) fn stage_beside(
        self: &Arc<Self>,
        who: Caller,
        (node, file): (NodeId, &Arc<File>),
    ) -> Result<Staged> {
        let old = Old { node, attr: os::stat(&**file)?, file: Arc::clone(file), span: None };
        Ok(self.stage_replacement(who, &old)?.0)
    }

    /// A new value for a key, with what it keeps of the old one.
    fn stage_replacement(self: &Arc<Self>, who: Caller, old: &Old) -> Result<(Staged, EntryName)> {
        let (parent, name) = self.place_of(old)?;
        let mode = set_id::changed_by(who, old.attr.mode, old.attr.gid);
        let owner = Owner { mode, ..Owner::from(&old.attr) };
        let mut staged = self.store.stage(parent, &name, RecordKind::File, owner)?;
        self.opens.spare_descriptors(who, staged.file())?;
        attributes::copy_attributes(&old.file, staged.file())?;
        staged.pinned = self.store.is_pinned(old.node);
        staged.opener = self.opener(who);
        staged.overwrites = Some(old.attr.mode & 0o7777 & !mode);
        Ok((staged, (parent, name)))
    }

    /// Opens a new value that has an inode of its own from the beginning, and that its caller will refer to, whatever becomes of the key
    /// until then.
    fn open_own(
        self: &Arc<Self>,
        who: Caller,
        old: &Old,
        flags: i32,
        reply: &OpenReply,
    ) -> Result<(Arc<PendingWrite>, OpenedFile)> {
        let (staged, (parent, name)) = self.stage_replacement(who, old)?;
        let backing = self.back_staged(reply, &staged);
        self.store.retain(staged.node())?;
        let own = self.opens.begin_write(staged, parent, &name, who.tid, flags);
        // By its own inode it is found as well.
        let opened = self
            .register(old, &[own.node, old.node], &own, reply)
            .and_then(|()| self.tell(who, old, &own, flags))
            .and_then(|()| {
                let open = self.enter_new(&own, backing);
                self.answer(open, Arc::clone(&own.file), Some(Arc::clone(&own)), None, flags)
            })
            .inspect_err(|_| {
                self.give_up(&own);
                self.store.release(own.node, 1);
            })?;
        Ok((own, opened))
    }

    /// Values that are being written for the key that a node is, or is to be; where it has lost that, for the one that it was when
    /// they were begun.
    pub(super) fn written_for(&self, id: NodeId) -> Vec<Arc<PendingWrite>> {
        if !self.opens.are_unsettled() {
            return Vec::new();
        }
        let place = if self.store.is_named(id) {
            self.store.last_place(id).ok()
        } else {
            self.opens.replacing(id).first().map(|writing| writing.place.lock().clone())
        };
        place.map(|(dir, name)| self.opens.writings_at(dir, &name)).unwrap_or_default()
    }

    /// Does to the values that will replace a key's what was just done to the key: they take its place with all that it has.
    pub(in crate::fuse) fn each_replacement(
        &self,
        id: NodeId,
        change: impl Fn(&PendingWrite) -> Result<()>,
    ) -> Result<()> {
        self.written_for(id).iter().filter(|writing| writing.node != id).try_for_each(|w| change(w))
    }

    /// Whether a value that will replace another has an inode of its own.
    pub(in crate::fuse) fn has_own_inode(&self, writing: &PendingWrite) -> bool {
        !self.opens.replacing(writing.node).is_empty()
    }
}
