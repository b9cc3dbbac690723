//! LOOKUP, and what the kernel asks of what it has found: GETATTR and READLINK.

use std::sync::Arc;
use std::time::Duration;

use fuser::{FileAttr, FileHandle, FileType, Generation, INodeNo, ReplyAttr, ReplyEntry};

use super::entry::LookupResult;
use crate::error::{Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::inodes::incarnation::of_an_earlier_daemon;
use crate::fuse::open_files::stale_retry::tries;
use crate::fuse::reply::{answer_entry, errno, negative};
use crate::fuse::writes::rules::Visibility;
use crate::fuse::{FORGET, Fs, Inode, REMEMBER, virtual_files};
use crate::store::NodeId;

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
        let mut unseen = self.opens.creating(dir, name);
        unseen.retain(|writing| self.visibility(who, writing) == Visibility::Hidden);
        if unseen.is_empty() || who.tid == 0 {
            return self.answer_lookup(who, dir, name, most, reply);
        }
        let (fs, name) = (Arc::clone(self), Box::<[u8]>::from(name));
        self.workers.run_waiting(move || {
            unseen.iter().for_each(|writing| fs.check_arguments(who, writing));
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
        let run =
            move |fs: &Arc<Fs>, _: &ReplyEntry, [name]: [&[u8]; 1]| match fs.see_again(who, dir, name)? {
                LookupResult::Absent(ttl) => {
                    let may_cache = fs.store.note_missing(who.tid, dir, name);
                    Ok(LookupResult::Absent(if may_cache { ttl } else { FORGET }))
                }
                found => Ok(found),
            };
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
        if let Some(writing) =
            creating.iter().rfind(|writing| self.visibility(who, writing) != Visibility::Hidden)
            && let Ok(node) = self.node_ref(writing.node)
        {
            let (attr, ttl) = self.written_attr(writing.node, writing)?;
            node.keep();
            return Ok(LookupResult::Node(attr, ttl));
        }
        // While somebody creates the name, what others see of it may change with the next close.
        let ttl = if creating.is_empty() { REMEMBER } else { FORGET };
        let mut child = self.store.child(dir, name);
        while let Some(id) = child.filter(|id| !self.store.has_expired(*id)) {
            let attr = self
                .store
                .retain(id)
                .and_then(|()| self.attr_of(id, who).inspect_err(|_| self.store.release(id, 1)))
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
        // A key whose time is over is there until the keeper comes: what happens to it until then tells the kernel
        // nothing of an absence.
        Ok(LookupResult::Absent(if self.store.is_absent(dir, name) { ttl } else { FORGET }))
    }

    /// The kernel is about to get the number of a node.
    pub(super) fn note(&self, id: NodeId, attr: &FileAttr) {
        if attr.kind == FileType::Directory {
            self.inodes.note_directory(id);
        }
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
                return crate::os::read_all(&link.file);
            }
            let Some(next) = self.store.successor(id) else { break };
            read = self.store.read_link(next);
        }
        read.map_err(|e| self.overtaken(who, id, e))
    }

    /// GETATTR.
    pub(in crate::fuse) fn getattr(
        self: &Arc<Self>,
        who: Caller,
        ino: INodeNo,
        fh: Option<FileHandle>,
        reply: ReplyAttr,
    ) {
        let id = match self.inode(ino) {
            Inode::Node(id) => id,
            Inode::Virtual(v) => return reply.attr(&FORGET, &self.virtual_attr(v)),
        };
        let run = move |fs: &Arc<Fs>, _: &ReplyAttr, []: [&[u8]; 0]| {
            // lseek names its descriptor, which tells the new value from the old one on a shared inode. fstat does not.
            let shared = fh.and_then(|fh| fs.opens.handle(fh.0)).filter(|handle| handle.replaces());
            match shared.as_ref().and_then(|handle| handle.writing.as_ref()) {
                Some(writing) => fs.written_attr(id, writing),
                None => fs.attr_of(id, who),
            }
        };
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
        Ok(FileAttr { ino, ..self.attr_of(id, who)?.0 })
    }
}
