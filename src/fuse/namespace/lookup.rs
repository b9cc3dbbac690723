//! LOOKUP, and what the kernel asks of what it has found: GETATTR and READLINK.

use std::sync::Arc;
use std::time::Duration;

use fuser::{FileAttr, FileHandle, FileType, Generation, INodeNo, ReplyAttr, ReplyEntry};

use super::entry::LookupResult;
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::Caller;
use crate::fuse::change::{Change, FirstTry};
use crate::fuse::inodes::incarnation::of_an_earlier_daemon;
use crate::fuse::open_files::pending_write::{PendingWrite, Writes};
use crate::fuse::open_files::retried_lookups::Held;
use crate::fuse::reply::{answer_entry, errno, negative};
use crate::fuse::writes::rules::Visibility;
use crate::fuse::writes::ticket::Call;
use crate::fuse::writes::{EntryName, Flags};
use crate::fuse::{FORGET, Fs, Inode, REMEMBER, virtual_files};
use crate::key::RecordKind;
use crate::os::access::SEARCH;
use crate::store::NodeId;

impl Fs {
    /// LOOKUP.
    pub(crate) fn lookup(self: &Arc<Self>, who: Caller, parent: INodeNo, name: &[u8], reply: ReplyEntry) {
        match self.inode(parent) {
            Inode::Node(dir) if self.reserves(dir, name) => {
                let attr = self.virtual_attr(virtual_files::VirtualIno::directory(self.scope_of(dir)));
                reply.entry(&FORGET, &attr, Generation(0));
            }
            Inode::Node(dir) => self.lookup_in(who, dir, name, REMEMBER, reply),
            Inode::Virtual(v) if v.is_by_key() => match self.entry_by_key(who, v, name, SEARCH) {
                Ok(at) => self.lookup_in(who, at.dir, &at.name, FORGET, reply),
                Err(e) => reply.error(errno(&e)),
            },
            Inode::Virtual(v) => answer_entry(reply, self.lookup_virtual(v, name).map(|attr| (attr, FORGET))),
        }
    }

    /// Answers what stands under a name, to be remembered for `most` at most.
    fn lookup_in(self: &Arc<Self>, who: Caller, dir: NodeId, name: &[u8], most: Duration, reply: ReplyEntry) {
        let run =
            move |fs: &Arc<Fs>, _: &ReplyEntry, [name]: [&[u8]; 1]| match fs.see_again(who, dir, name)? {
                LookupResult::Absent(_) if !fs.store.note_missing(who.tid, dir, name) => {
                    Ok(LookupResult::Absent(FORGET))
                }
                seen => Ok(seen),
            };
        let answer = move |_: &Arc<Fs>, reply: ReplyEntry, seen: Result<LookupResult>| match seen {
            Ok(LookupResult::Node(attr, ttl)) => reply.entry(&ttl.min(most), &attr, Generation(0)),
            // A negative entry: number 0.
            Ok(LookupResult::Absent(ttl)) => reply.entry(&ttl.min(most), &negative(), Generation(0)),
            Err(e) => reply.error(errno(&e)),
        };
        let look = Change { waits: false, place: FirstTry::AtOnce, reply, run, answer };
        let mut unseen = self.writes.creating(dir, name);
        unseen.retain(|writing| writing.visibility(who) == Visibility::Hidden);
        if unseen.is_empty() || who.tid == 0 {
            return self.change(self.closing_at(dir, Some(name)), [name], look);
        }
        // A caller that does not find a new file may have been started to read it.
        let (fs, name) = (Arc::clone(self), Box::<[u8]>::from(name));
        self.workers.run_waiting(move || {
            unseen.iter().for_each(|writing| writing.check_arguments(who));
            fs.change(fs.closing_at(dir, Some(&name)), [&name], look);
        });
    }

    /// What a thread sees under a name. A node is counted as referred to.
    pub(super) fn see(&self, who: Caller, dir: NodeId, name: &[u8]) -> Result<LookupResult> {
        let creating = self.writes.creating(dir, name);
        let visible = creating.iter().rfind(|writing| writing.visibility(who) != Visibility::Hidden);
        match visible.map(|writing| self.see_staged(writing)) {
            Some(Err(e)) if !e.is_of_disk() => {}
            Some(seen) => return seen,
            None => {}
        }
        // While somebody creates the name, what others see of it may change with the next close.
        let ttl = if creating.is_empty() { REMEMBER } else { FORGET };
        let mut child = self.store.child(dir, name);
        while let Some(id) = child.filter(|id| !self.store.has_expired(*id)) {
            match self.entry_of(who, id) {
                // An unlink of a pathless key tells the kernel only of its place in `by-key`.
                Ok((attr, _)) if !self.store.stands_in(id, dir) => {
                    return Ok(LookupResult::Node(attr, FORGET));
                }
                Ok((attr, attr_ttl)) => return Ok(LookupResult::Node(attr, ttl.min(attr_ttl))),
                Err(e) if !matches!(e.kind(), Kind::NotFound | Kind::Stale) => return Err(e),
                // Replaced this very moment: the key is there all the time.
                Err(_) => child = self.store.child(dir, name).filter(|now| *now != id),
            }
        }
        // An expired key is there until the keeper comes, and what happens to it until then invalidates no negative entry.
        Ok(LookupResult::Absent(if self.store.is_absent(dir, name) { ttl } else { FORGET }))
    }

    fn see_staged(&self, writing: &PendingWrite) -> Result<LookupResult> {
        self.with_lookup(writing.node, || {
            Ok(LookupResult::Node(self.written_attr(writing.node, writing)?, FORGET))
        })
    }

    /// The attributes of a node whose number the kernel is about to get. It is counted as referred to.
    pub(super) fn entry_of(&self, who: Caller, id: NodeId) -> Result<(FileAttr, Duration)> {
        let (attr, ttl) = self.with_lookup(id, || self.attr_of(id, who))?;
        if attr.kind == FileType::Directory {
            self.inodes.note_directory(id);
        }
        Ok((attr, ttl))
    }

    /// LOOKUP's answer, for a thread that may be retrying: it is led to its own overwrite, or what it finds is held for it.
    pub(crate) fn see_again(&self, who: Caller, dir: NodeId, name: &[u8]) -> Result<LookupResult> {
        let Some(call) = self.begin_second_lookup(who, dir, name) else { return self.see(who, dir, name) };
        let at = EntryName::new(dir, name);
        // The kernel would refuse the inode without telling the daemon, and the caller's next lookup would find it.
        let may_open = |own: &PendingWrite, flags| self.may_use(who, own.node, &own.file, flags).is_ok();
        let flags = if let Call::Open(flags) = call { flags } else { Flags(libc::O_RDONLY) };
        if let Some(own) = self.retries.reserved(who).filter(|own| own.place() == at && may_open(own, flags))
        {
            return self
                .see_staged(&own)
                .inspect(|_| self.end_second_lookup(who, Some(at), Some(own.node), None));
        }
        let written = self.writes.at(dir, name);
        let own =
            Writes::joinable(who, flags, &written).filter(|own| own.state(|write| !write.shares_inode()));
        let seen =
            own.and_then(|own| self.see_staged(own).ok()).map_or_else(|| self.see(who, dir, name), Ok)?;
        let (node, kind) = match &seen {
            LookupResult::Absent(_) => (None, RecordKind::File),
            LookupResult::Node(attr, _) => match attr.kind {
                FileType::RegularFile => (Some(self.inodes.node_or_nowhere(attr.ino)), RecordKind::File),
                FileType::Symlink => (Some(self.inodes.node_or_nowhere(attr.ino)), RecordKind::Symlink),
                _ => return Ok(seen),
            },
        };
        let hold = |id| self.hold_found(who, id, kind).inspect_err(|_| self.store.release(id, 1));
        let held = node.map(hold).transpose()?.flatten();
        self.end_second_lookup(who, (kind == RecordKind::File).then_some(at), node, held);
        Ok(seen)
    }

    /// Opens what a second lookup has found, unless it is attached (a copy will replace it) or unverified (it may prove wrong).
    fn hold_found(&self, who: Caller, node: NodeId, kind: RecordKind) -> Result<Option<Held>> {
        if let Some(open) = self.opens.node(node).filter(|_| self.store.is_pending(node)) {
            let seen = open.writing.as_ref().map_or(Visibility::Hidden, |writing| writing.visibility(who));
            let (file, home) = (Arc::clone(&open.file), Arc::clone(&open.home));
            return Ok(Some(Held { node, kind, file, home, staged: Some(seen) }));
        }
        if self.store.is_attached(node) || self.store.verifies_first(node) {
            return Ok(None);
        }
        match self.store.home_of(node).and_then(|home| Ok((home, self.store.attribute_file(node)?))) {
            Ok((home, file)) => {
                Ok(file.map(|file| Held { node, kind, file: Arc::new(file), home, staged: None }))
            }
            Err(e) if e.kind() == Kind::NotFound => Err(Error::raced()),
            Err(e) => Err(e),
        }
    }

    /// READLINK. One that was replaced this very moment leads where it led, or where the new one does.
    pub(crate) fn readlink(self: &Arc<Self>, who: Caller, ino: INodeNo) -> Result<Vec<u8>> {
        let id = self.inodes.node(ino)?;
        let is_gone = |e: &Error| e.kind() == Kind::NotFound;
        self.store.read_link(id).or_else(|e| match (self.retries.found(who, id), self.store.successor(id)) {
            (Some(link), _) if is_gone(&e) => crate::os::read_all(&link.file),
            (_, Some(next)) if is_gone(&e) => {
                self.store.read_link(next).map_err(|e| if is_gone(&e) { Error::raced() } else { e })
            }
            _ => Err(self.overtaken(who, id, e)),
        })
    }

    /// GETATTR.
    pub(crate) fn getattr(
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
                Some(writing) => Ok((fs.written_attr(id, writing)?, FORGET)),
                None => fs.attr_of(id, who),
            }
        };
        let answer = move |fs: &Arc<Fs>, reply: ReplyAttr, got: Result<(FileAttr, Duration)>| match got {
            Ok((attr, ttl)) => reply.attr(&ttl, &attr),
            Err(e) => reply.error(errno(&fs.overtaken(who, id, e))),
        };
        let closing = if self.is_listed_early(id) { self.closing_at(id, None) } else { self.closing_of(id) };
        self.change(closing, [], Change { waits: false, place: FirstTry::AtOnce, reply, run, answer });
    }

    /// The attributes of a file that was opened when an earlier daemon served.
    pub(crate) fn attr_of_inherited(&self, who: Caller, ino: INodeNo) -> Result<FileAttr> {
        let id = self.inodes.inherited().file(ino.0).ok_or_else(of_an_earlier_daemon)?;
        Ok(FileAttr { ino, ..self.attr_of(id, who)?.0 })
    }
}
