//! Names and attributes: look-up, listing, making and removing, rename, stat and its setters.

use std::sync::Arc;
use std::time::Duration;

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Generation, INodeNo, RenameFlags, ReplyAttr, ReplyEntry,
    ReplyStatfs, TimeOrNow,
};

use super::entry::{LookupResult, NamedEntry};
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::inodes::incarnation::of_an_earlier_daemon;
use crate::fuse::open_files::stale_retry::tries;
use crate::fuse::reply::{answer_entry, errno, negative};
use crate::fuse::{FORGET, Fs, Inode, REMEMBER, virtual_files};
use crate::key::RecordKind;
use crate::os::kernel::longest_fuse_name;
use crate::os::{RenameHow, SetTime, Timespec};
use crate::store::status::SpaceReport;
use crate::store::writing::attributes;
use crate::store::{NodeId, SetAttr};

fn absent() -> Error {
    Error::new(Kind::NotFound, "no such key")
}

impl Fs {
    /// LOOKUP.
    pub(in crate::fuse) fn lookup(
        self: &Arc<Self>,
        who: Caller,
        parent: INodeNo,
        name: &[u8],
        reply: ReplyEntry,
    ) {
        let dir = match self.inode(parent) {
            Inode::Node(id) => id,
            Inode::Virtual(v) if v.is_by_key() => {
                return match self.seen_by_key(who, v, name) {
                    Ok(named) => self.lookup_in(who, named.dir, &named.name, FORGET, reply),
                    Err(e) => reply.error(errno(&e)),
                };
            }
            Inode::Virtual(v) => {
                return answer_entry(reply, self.lookup_virtual(v, name).map(|attr| (attr, FORGET)));
            }
        };
        if self.reserves(dir, name) {
            let attr = self.virtual_attr(virtual_files::VirtualIno::directory(self.scope_of(dir)));
            return reply.entry(&FORGET, &attr, Generation(0));
        }
        self.lookup_in(who, dir, name, REMEMBER, reply);
    }

    /// Answers what stands under a name, to be remembered for `most` at most. Who does not find what is being created there may have been
    /// started to read it.
    fn lookup_in(self: &Arc<Self>, who: Caller, dir: NodeId, name: &[u8], most: Duration, reply: ReplyEntry) {
        let mut unseen: Vec<_> =
            self.opens.creating(dir, name).iter().filter_map(|open| open.unsettled().cloned()).collect();
        unseen.retain(|writing| !writing.is_seen_by(who.tid));
        if unseen.is_empty() || who.tid == 0 {
            return self.answer_lookup(who, dir, name, most, reply);
        }
        let (fs, name) = (Arc::clone(self), Box::<[u8]>::from(name));
        self.workers.run_waiting(move || {
            unseen.iter().for_each(|writing| writing.look_for_reader(who.tid));
            fs.answer_lookup(who, dir, &name, most, reply);
        });
    }

    fn answer_lookup(
        self: &Arc<Self>,
        who: Caller,
        dir: NodeId,
        name: &[u8],
        most: Duration,
        reply: ReplyEntry,
    ) {
        let run = move |fs: &Arc<Fs>, _: &ReplyEntry, [name]: [&[u8]; 1]| fs.see_again(who, dir, name);
        let answer = move |_: &Arc<Fs>, reply: ReplyEntry, seen: Result<LookupResult>| match seen {
            Ok(LookupResult::Node(attr, ttl)) => reply.entry(&ttl.min(most), &attr, Generation(0)),
            // A negative entry: number 0.
            Ok(LookupResult::Absent(ttl)) => reply.entry(&ttl.min(most), &negative(), Generation(0)),
            Err(e) => reply.error(errno(&e)),
        };
        let look = Change { waits: false, place: FirstTry::AtOnce, reply, run, answer };
        self.change(self.closing_at(dir, name), [name], look);
    }

    /// What a thread sees under a name. A node is counted as referred to.
    pub(in crate::fuse) fn see(&self, who: Caller, dir: NodeId, name: &[u8]) -> Result<LookupResult> {
        let creating = self.opens.creating(dir, name);
        if let Some(open) =
            creating.iter().rev().find(|o| o.unsettled().is_some_and(|w| w.is_seen_by(who.tid)))
        {
            self.store.retain(open.node)?;
            let (attr, _) = self.open_attr(open)?;
            return Ok(LookupResult::Node(attr, FORGET));
        }
        // While somebody creates the name, what others see of it may change with the next close.
        let ttl = if creating.is_empty() { REMEMBER } else { FORGET };
        let mut child = self.store.child(dir, name);
        while let Some(id) = child.filter(|id| !self.store.has_expired(*id)) {
            let attr = self
                .store
                .retain(id)
                .and_then(|()| self.attr_of(id, who.tid).inspect_err(|_| self.store.release(id, 1)))
                .inspect(|(attr, _)| self.note(id, attr));
            match attr {
                // Who takes it away there tells the kernel of that place.
                Ok((attr, attr_ttl)) => {
                    let ttl = if self.store.stands_in(id, dir) { ttl } else { FORGET };
                    return Ok(LookupResult::Node(attr, ttl.min(attr_ttl)));
                }
                Err(e) if !matches!(e.kind(), Kind::NotFound | Kind::Stale) => return Err(e),
                Err(_) => {}
            }
            // Replaced this very moment: the key is there all the time.
            child = self.store.child(dir, name).filter(|now| *now != id);
        }
        self.store.count_miss(dir);
        // A key whose time is over is there until the keeper comes: what happens to it until then tells the kernel
        // nothing of an absence.
        Ok(LookupResult::Absent(if self.store.is_absent(dir, name) { ttl } else { FORGET }))
    }

    /// READLINK. One that was replaced this very moment leads where it led, or where the new one does.
    pub(in crate::fuse) fn readlink(self: &Arc<Self>, who: Caller, ino: INodeNo) -> Result<Vec<u8>> {
        let id = self.inodes.node(ino)?;
        let mut read = self.store.read_link(id);
        for _ in tries() {
            if !read.as_ref().is_err_and(|e| e.kind() == Kind::NotFound) {
                break;
            }
            if let Some(link) = self.found(who, id) {
                return crate::os::read_all(&link);
            }
            let Some(next) = self.store.successor(id).filter(|next| self.store.is_link(*next)) else { break };
            read = self.store.read_link(next);
        }
        read.map_err(|e| self.overtaken(who, id, e))
    }

    /// GETATTR.
    pub(in crate::fuse) fn getattr(self: &Arc<Self>, who: Caller, ino: INodeNo, reply: ReplyAttr) {
        let id = match self.inode(ino) {
            Inode::Node(id) => id,
            Inode::Virtual(v) => return reply.attr(&FORGET, &self.virtual_attr(v)),
        };
        let run = move |fs: &Arc<Fs>, _: &ReplyAttr, []: [&[u8]; 0]| fs.attr_of(id, who.tid);
        let answer = move |fs: &Arc<Fs>, reply: ReplyAttr, got: Result<(FileAttr, Duration)>| match got {
            Ok((attr, ttl)) => reply.attr(&ttl, &attr),
            Err(e) => reply.error(errno(&fs.overtaken(who, id, e))),
        };
        let closing = if self.cache.is_listed_early(id, || self.opens.is_creating_in(id)) {
            self.closing_in(id)
        } else {
            self.closing_of(id)
        };
        self.change(closing, [], Change { waits: false, place: FirstTry::AtOnce, reply, run, answer });
    }

    /// The attributes of a file that was opened when an earlier daemon served.
    pub(in crate::fuse) fn attr_of_inherited(&self, who: Caller, ino: INodeNo) -> Result<FileAttr> {
        let id = self.inodes.inherited().file(ino.0).ok_or_else(of_an_earlier_daemon)?;
        Ok(FileAttr { ino, ..self.attr_of(id, who.tid)?.0 })
    }

    /// SETATTR: length first, then owner, mode and times.
    pub(in crate::fuse) fn setattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        fh: Option<FileHandle>,
        size: Option<u64>,
        set: SetAttr,
        reply: ReplyAttr,
    ) {
        let id = match self.inode(ino) {
            Inode::Node(id) => id,
            Inode::Virtual(v) if size.is_some() && v.is_control() => {
                // `> control` truncates first; that means nothing to a stream.
                return reply.attr(&FORGET, &self.virtual_attr(v));
            }
            Inode::Virtual(_) => return reply.error(Errno::EPERM),
        };
        let run = move |fs: &Arc<Fs>, _: &ReplyAttr, []: [&[u8]; 0]| {
            // A time in the past may end the key's time to live: it was changed all the same.
            let before = if set.mtime == SetTime::Keep { None } else { fs.attr_of(id, who.tid).ok() };
            if let Some(size) = size {
                fs.set_size(who, id, fh, size)?;
                fs.drop_set_id(who, id)?;
            }
            fs.change_key(who, id, |id| fs.set_attributes(who, id, &set))?;
            let changed = match (fs.attr_of(id, who.tid), before) {
                (Err(e), Some((attr, _))) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => {
                    Ok((attr, FORGET))
                }
                (found, _) => found,
            };
            Ok((changed?, fs.store.overwritten_by(id)))
        };
        type Changed = ((FileAttr, Duration), Option<NodeId>);
        let answer = move |fs: &Arc<Fs>, reply: ReplyAttr, done: Result<Changed>| match done {
            Ok(((attr, ttl), now)) => {
                fs.came_back(who);
                fs.after_forgetting_key(now, Box::new(move || reply.attr(&ttl, &attr)));
            }
            Err(e) => reply.error(errno(&e)),
        };
        // A value that is cut may have to be read: all of it before, or what is left for its checksum. One that is being written
        // may be on its way into place.
        let reads = || self.store.keeps_checksums() || self.store.verifies_first(id);
        let cuts = size.is_some() && (reads() || (fh.is_none() && self.unpublished(who, id).is_some()));
        let place = FirstTry::beside_if(cuts || self.store.is_attached(id));
        self.change_node((who, id), [], Change { waits: true, place, reply, run, answer });
    }

    fn set_size(&self, who: Caller, id: NodeId, fh: Option<FileHandle>, size: u64) -> Result<()> {
        if let Some(handle) = fh.and_then(|fh| self.opens.handle(fh.0)) {
            handle.admitted()?;
            return self.store.resize(handle.written_node(), &handle.file, size, || match &handle.writing {
                Some(writing) => writing.truncate(size),
                None => crate::os::truncate(&*handle.file, size),
            });
        }
        if let Some(writing) = self.unpublished(who, id) {
            // A publication notes the length, and whoever changes it by path has nothing open that would settle it later.
            let staged = writing.staged.lock();
            if !staged.is_published() {
                return self.store.resize(writing.node, &writing.file, size, || writing.truncate(size));
            }
        }
        self.refuse_removed(who, id)?;
        match self.own_file(who, id) {
            // It was opened to be read.
            Some(file) => crate::os::truncate(&crate::os::reopen_to_write(&file)?, size),
            None => self.store.truncate(id, size),
        }
    }

    /// The unpublished file that a thread's process writes through this inode, or the one of an inode without a name that is
    /// open, or that the thread has just found.
    pub(super) fn own_file(&self, who: Caller, id: NodeId) -> Option<Arc<std::fs::File>> {
        if let Some(w) = self.opens.replacing(id).into_iter().find(|w| w.opened_by(who.tid)) {
            return Some(Arc::clone(&w.file));
        }
        let Some(open) = self.opens.node(id) else {
            return if self.store.is_named(id) { None } else { self.found(who, id) };
        };
        // What was attached is not this mount's to change, not even without its name.
        let own = open.unsettled().is_some() || (!self.store.is_named(id) && open.span.is_none());
        own.then(|| Arc::clone(&open.file))
    }

    /// [`crate::Kind::Stale`] where a removal took what a thread would change through a descriptor: the value that it
    /// writes, or an open inode that has no name any more.
    pub(super) fn refuse_removed(&self, who: Caller, id: NodeId) -> Result<()> {
        if let Some(w) = self.opens.replacing(id).into_iter().find(|w| w.opened_by(who.tid)) {
            return w.home.fence.admits(w.home.epoch);
        }
        match self.opens.node(id) {
            Some(open) if open.unsettled().is_some() || !self.store.is_named(id) => {
                open.home().fence.admits(open.home().epoch)
            }
            _ => Ok(()),
        }
    }

    /// Sets attributes of a key, and whose it is of the values that will replace it as well: one may be published, or begun, at this
    /// moment, so these are told before and after.
    pub(super) fn set_for_all(&self, who: Caller, id: NodeId, set: &SetAttr) -> Result<()> {
        let owner = SetAttr { atime: SetTime::Keep, mtime: SetTime::Keep, ..*set };
        let is_owner = owner.mode.is_some() || owner.uid.is_some() || owner.gid.is_some();
        let tell = || match is_owner {
            true => self.each_replacement(id, |writing| attributes::apply(&*writing.file, &owner)),
            false => Ok(()),
        };
        tell()?;
        match self.own_file(who, id) {
            Some(file) => attributes::apply(&*file, set)?,
            None => self.store.set_attr(id, set)?,
        }
        tell()
    }

    pub(super) fn set_attributes(&self, who: Caller, id: NodeId, set: &SetAttr) -> Result<()> {
        let only_times = set.mode.is_none() && set.uid.is_none() && set.gid.is_none();
        if only_times && (set.atime, set.mtime) == (SetTime::Keep, SetTime::Keep) {
            return Ok(());
        }
        self.refuse_removed(who, id)?;
        let set = &self.with_set_id(who, id, set)?;
        self.set_for_all(who, id, set)?;
        if only_times && set.mtime == SetTime::Keep {
            // Some clients mark a key as used by its access time alone.
            self.store.touch(id, who.opener());
        }
        if let Some(mode) = set.mode {
            self.acl_follows_mode(who, id, mode)?;
        }
        if only_times { Ok(()) } else { self.old_value_follows(who, id) }
    }

    /// The entry of something that was made just now, counted as referred to. If a removal was so quick as to take it
    /// already, the kernel is told to come again.
    fn made(&self, who: Caller, dir: NodeId, id: NodeId) -> Result<(FileAttr, Duration)> {
        self.cache.listing_changed(dir);
        let taken = |_| Error::new(Kind::Stale, "it was removed as soon as it was made");
        self.store.retain(id).map_err(taken)?;
        let attr = self.attr_of(id, who.tid).inspect_err(|_| self.store.release(id, 1)).map_err(taken);
        attr.inspect(|(attr, _)| self.note(id, attr))
    }

    /// The kernel is about to get the number of a node.
    fn note(&self, id: NodeId, attr: &FileAttr) {
        if attr.kind == FileType::Directory {
            self.inodes.note_directory(id);
        }
    }

    /// MKDIR.
    pub(in crate::fuse) fn mkdir(
        &self,
        who: Caller,
        parent: INodeNo,
        name: &[u8],
        mode: u32,
        umask: u32,
    ) -> Result<(FileAttr, Duration)> {
        let dir = self.inodes.node(parent)?;
        self.unreserved(dir, name)?;
        let owner = self.new_owner(who, dir, mode & 0o7777, umask)?;
        let owner = owner.for_directory();
        self.store.give_way(dir, name)?;
        self.refuse_taken(dir, name)?;
        let id = self.store.make_dir(dir, name, owner.owner)?;
        step!("mkdir.unnoted");
        owner.store_dir_acl(&self.store, id)?;
        self.made(who, dir, id)
    }

    /// MKNOD: an empty value; devices, FIFOs and sockets are no values.
    pub(in crate::fuse) fn mknod(
        &self,
        who: Caller,
        parent: INodeNo,
        name: &[u8],
        mode: u32,
        umask: u32,
    ) -> Result<(FileAttr, Duration)> {
        let dir = self.inodes.node(parent)?;
        self.unreserved(dir, name)?;
        if mode & libc::S_IFMT != libc::S_IFREG && mode & libc::S_IFMT != 0 {
            return Err(Error::new(
                Kind::NotPermitted,
                "only values, symbolic links and directories are kept",
            ));
        }
        self.store.give_way(dir, name)?;
        self.refuse_taken(dir, name)?;
        let owner = self.new_owner(who, dir, mode & 0o7777, umask)?;
        let mut staged = self.store.stage(dir, name, RecordKind::File, owner.owner)?;
        owner.store_acl(staged.file())?;
        self.store.publish(&mut staged, false)?;
        self.made(who, dir, staged.node())
    }

    /// SYMLINK.
    pub(in crate::fuse) fn symlink(
        &self,
        who: Caller,
        parent: INodeNo,
        name: &[u8],
        target: &[u8],
    ) -> Result<(FileAttr, Duration)> {
        let dir = self.inodes.node(parent)?;
        self.unreserved(dir, name)?;
        let owner = self.new_owner(who, dir, 0o777, 0)?;
        self.store.give_way(dir, name)?;
        self.refuse_taken(dir, name)?;
        let id = self.store.make_symlink(dir, name, target, owner.owner)?;
        self.made(who, dir, id)
    }

    /// UNLINK. What is being written under the name is given up with it. A value that nobody has published yet is there for those alone
    /// who see it.
    pub(in crate::fuse) fn unlink(&self, who: Caller, parent: INodeNo, name: &[u8]) -> Result<()> {
        let NamedEntry { dir, name, by_key } = &self.named(who, parent, name)?;
        let (dir, name) = (*dir, &**name);
        loop {
            let mut written = self.opens.writings_at(dir, name);
            // First, since nothing has happened yet when it is refused.
            if let Some(id) = self.store.child(dir, name) {
                if *by_key {
                    self.may_unlink_by_key(who, dir, id)?;
                }
                self.store.unlink(dir, name)?;
                if *by_key {
                    self.entry_vanished(dir, name, id);
                }
                written = self.opens.writings_at(dir, name);
            } else if !written.iter().any(|writing| writing.is_seen_by(who.tid)) {
                return Err(absent());
            }
            for writing in &written {
                self.give_up(writing);
            }
            // A last close may have been faster than this: then its value is an entry by now, and goes as one.
            if !self.store.child(dir, name).is_some_and(|id| written.iter().any(|w| w.node == id)) {
                break;
            }
        }
        self.cache.listing_changed(dir);
        Ok(())
    }

    /// RMDIR.
    pub(in crate::fuse) fn rmdir(&self, who: Caller, parent: INodeNo, name: &[u8]) -> Result<()> {
        let dir = self.inodes.node(parent)?;
        self.unreserved(dir, name)?;
        let id = self.store.child(dir, name);
        self.give_up_unshown(who, id);
        self.refuse_unfinished(id)?;
        self.store.remove_dir(dir, name)?;
        self.inodes.note_gone(id.as_slice());
        self.cache.listing_changed(dir);
        Ok(())
    }

    /// Whether a directory stands under a name.
    pub(in crate::fuse) fn is_directory_at(&self, parent: INodeNo, name: &[u8]) -> bool {
        self.entry_at(parent, name).is_some_and(|id| self.store.is_directory(id))
    }

    /// Whether changing the entry of this name is likely to wait for the disk.
    pub(in crate::fuse) fn is_cold_at(&self, parent: INodeNo, name: &[u8]) -> bool {
        self.entry_at(parent, name).is_some_and(|id| self.store.is_cold(id))
    }

    fn entry_at(&self, parent: INodeNo, name: &[u8]) -> Option<NodeId> {
        self.store.child(self.inodes.node(parent).ok()?, name)
    }

    /// RENAME. A value that the caller's process is still writing is published under its new name.
    pub(in crate::fuse) fn rename(
        &self,
        who: Caller,
        from: (INodeNo, &[u8]),
        to: (INodeNo, &[u8]),
        flags: RenameFlags,
    ) -> Result<()> {
        let (from, to) = (self.named(who, from.0, from.1)?, self.named(who, to.0, to.1)?);
        self.movable_by_key(&from, &to)?;
        let (from, to) = ((from.dir, &*from.name), (to.dir, &*to.name));
        let how = rename_how(flags)?;
        self.store.give_way(to.0, to.1)?;
        if how != RenameHow::Exchange {
            self.refuse_unfinished(self.store.child(to.0, to.1))?;
            self.refuse_anothers(who, to.0, to.1)?;
        }
        if how == RenameHow::NoReplace {
            self.refuse_taken(to.0, to.1)?;
        }
        let creating = self.opens.all_creating(from.0, from.1);
        let own = creating.into_iter().rev().find(|o| o.unsettled().is_some_and(|w| w.is_named_for(who.tid)));
        let own = own.and_then(|open| open.unsettled().cloned().map(|writing| (open, writing)));
        let id = match (self.store.child(from.0, from.1), &own) {
            (Some(id), _) => id,
            (None, Some((open, writing))) => {
                return self.rename_unpublished(open, writing, from, to, (how, who));
            }
            (None, None) => return Err(absent()),
        };
        let rename = || {
            self.store.rename_by(from, to, how, who.opener())?;
            step!("rename.unnoted");
            Ok(())
        };
        let exchanged = if how == RenameHow::Exchange { self.store.child(to.0, to.1) } else { None };
        match exchanged {
            Some(other) => self.inodes.exchange_nodes([id, other], rename)?,
            None => self.inodes.move_node(id, to, rename)?,
        }
        self.move_writings(from, to, how)?;
        if let Some((_, writing)) = own {
            // Somebody else has published another value under the old name.
            self.publish(&writing, true)?;
        }
        self.cache.listing_changed(from.0);
        self.cache.listing_changed(to.0);
        step!("rename.answer");
        Ok(())
    }

    /// Whether the kernel moves an entry that it should have forgotten: it may be of a value that was replaced.
    pub(in crate::fuse) fn moved_stale_entry(&self, from: (INodeNo, &[u8]), to: (INodeNo, &[u8])) -> bool {
        let stale = |at: (INodeNo, &[u8])| match self.inode(at.0) {
            Inode::Node(dir) => self.cache.is_stale(dir, at.1),
            // Nothing below `by-key` is remembered, but what was moved there was.
            Inode::Virtual(_) => true,
        };
        stale(from) || stale(to)
    }

    /// Has the kernel forget an entry at its new name, and below `by-key` also what was exchanged for it, once whatever
    /// it is doing there is done.
    pub(in crate::fuse) fn forget_moved(&self, from: (INodeNo, &[u8]), to: (INodeNo, &[u8])) {
        let exchanged = Some(from).filter(|at| matches!(self.inode(at.0), Inode::Virtual(_)));
        for (parent, name) in exchanged.into_iter().chain([to]) {
            self.cache.invalidate(crate::fuse::kernel_cache::invalidate::Invalidation::Entry {
                parent,
                name: name.into(),
                then: None,
            });
        }
    }

    /// STATFS: of the disk itself only how much it has left. The longest name is that of this directory.
    pub(in crate::fuse) fn statfs(&self, ino: INodeNo, reply: ReplyStatfs) {
        const BLOCK: u64 = 4096;
        let node = self.inodes.node(ino).unwrap_or(self.inodes.top());
        let SpaceReport { quota_bytes, used_bytes, available_bytes, keys } =
            self.store.space_report(node, self.settings.tenant.is_some());
        let blocks = quota_bytes / BLOCK;
        let free = blocks.saturating_sub(used_bytes.div_ceil(BLOCK));
        let most_keys = self.store.settings().quota.max_keys.unwrap_or_else(|| (keys + free).max(1));
        let available = free.min(available_bytes / BLOCK);
        let longest = self.store.longest_name(node).min(longest_fuse_name());
        reply.statfs(
            blocks,
            free,
            available,
            most_keys,
            most_keys.saturating_sub(keys),
            BLOCK as u32,
            longest as u32,
            BLOCK as u32,
        );
    }
}

fn rename_how(flags: RenameFlags) -> Result<RenameHow> {
    if flags.is_empty() {
        Ok(RenameHow::Replace)
    } else if flags == RenameFlags::RENAME_NOREPLACE {
        Ok(RenameHow::NoReplace)
    } else if flags == RenameFlags::RENAME_EXCHANGE {
        Ok(RenameHow::Exchange)
    } else {
        Err(Error::new(Kind::Invalid, "no such way of renaming"))
    }
}

/// A time of SETATTR.
pub(in crate::fuse) fn set_time(t: Option<TimeOrNow>) -> SetTime {
    match t {
        None => SetTime::Keep,
        Some(TimeOrNow::Now) => SetTime::Now,
        Some(TimeOrNow::SpecificTime(t)) => SetTime::At(Timespec::from_system_time(t)),
    }
}
