//! Listings of directories: some entries at a time, until the kernel has asked in vain for more.
//!
//! A place in a listing is a cookie, which has in it whose it is. The next daemon goes on with those of one that let go in order,
//! where the store has kept them; any other listing must be begun again.
//!
//! A new file is listed before it is published, for who finds it by its name. So while there are any, each process has a listing of its
//! own, and the kernel keeps none.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use fuser::{FileAttr, FileType, Generation, INodeNo, ReplyDirectory, ReplyDirectoryPlus};

use super::entry::{LookupResult, bare};
use crate::error::Result;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::incarnation::of_an_earlier_daemon;
use crate::fuse::reply::{errno, kind_of, negative};
use crate::fuse::writes::rules::Visibility;
use crate::fuse::writes::state::Event;
use crate::fuse::{FORGET, Fs, Inode};
use crate::store::index::FIRST_COOKIE;
use crate::store::{ListEntry, NodeId};

/// Most entries that one listing request gathers.
const LIST_BATCH: usize = 128;

/// A file that is listed before it is published.
pub(super) struct EarlyEntry {
    cookie: u64,
    node: NodeId,
    name: Box<[u8]>,
}

impl Fs {
    /// READDIR. The kernel keeps the listing, so it is asked for again only when it changed.
    pub(in crate::fuse) fn readdir(&self, who: Caller, ino: INodeNo, offset: u64, mut reply: ReplyDirectory) {
        let id = match self.inode(ino) {
            Inode::Node(id) => id,
            Inode::Virtual(v) if v.is_by_key() => return self.readdir_by_key(v, offset, reply),
            Inode::Virtual(v) => return self.readdir_virtual(v, offset, reply),
        };
        let early = self.note_listing(who, id);
        let done = self.each_entry(id, (self.dots(id), early), offset, |at, ino, kind, name| {
            reply.add(ino, at, kind, OsStr::from_bytes(name))
        });
        match done {
            Ok(()) => reply.ok(),
            Err(e) => reply.error(errno(&e)),
        }
    }

    /// Adds a directory's entries behind `offset`, itself and what is above it first, and those that are `early` among them, until `add`
    /// says that the answer is full. A place in a listing that an earlier daemon has begun means nothing to this one.
    pub(super) fn each_entry(
        &self,
        id: NodeId,
        (dots, early): ([INodeNo; 2], Vec<EarlyEntry>),
        offset: u64,
        mut add: impl FnMut(u64, INodeNo, FileType, &[u8]) -> bool,
    ) -> Result<()> {
        // Tenants stand in the order in which the start found them.
        let cookies = self.inodes.cookies_of(id);
        let mut at = match cookies.unmark(offset) {
            _ if offset < FIRST_COOKIE => offset,
            Some(cookie) => cookie,
            None => return Err(of_an_earlier_daemon()),
        };
        for (cookie, ino, name) in [(1, dots[0], b".".as_slice()), (2, dots[1], b"..")] {
            if at < cookie {
                if add(cookie, ino, FileType::Directory, name) {
                    return Ok(());
                }
                at = cookie;
            }
        }
        let begin = at;
        let mut early = early.into_iter().skip_while(|entry| entry.cookie <= begin).peekable();
        let mut add =
            |cookie, node, kind, name: &[u8]| add(cookies.mark(cookie), self.inodes.number(node), kind, name);
        loop {
            let batch = self.store.list(id, at.max(FIRST_COOKIE - 1), LIST_BATCH)?;
            for ListEntry { cookie, node, kind, name, expired } in batch.iter() {
                while let Some(entry) = early.next_if(|entry| entry.cookie <= cookie) {
                    // One with the same place was published just now.
                    if entry.cookie < cookie
                        && add(entry.cookie, entry.node, FileType::RegularFile, &entry.name)
                    {
                        return Ok(());
                    }
                }
                if !expired && add(cookie, node, kind_of(kind), name) {
                    return Ok(());
                }
                at = cookie;
            }
            if batch.len() < LIST_BATCH {
                _ = early.any(|entry| add(entry.cookie, entry.node, FileType::RegularFile, &entry.name));
                return Ok(());
            }
        }
    }

    /// A directory, and the one above it.
    fn dots(&self, id: NodeId) -> [INodeNo; 2] {
        let above =
            if id == self.inodes.top() { id } else { self.store.parent(id).unwrap_or(self.inodes.top()) };
        [self.inodes.number(id), self.inodes.number(above)]
    }

    /// READDIRPLUS: each entry is looked up as it is listed.
    pub(in crate::fuse) fn readdirplus(
        &self,
        who: Caller,
        ino: INodeNo,
        offset: u64,
        mut reply: ReplyDirectoryPlus,
    ) {
        let id = match self.inode(ino) {
            Inode::Node(id) => id,
            Inode::Virtual(v) if v.is_by_key() => return self.readdirplus_by_key(who, v, offset, reply),
            Inode::Virtual(v) => return self.readdirplus_virtual(v, offset, reply),
        };
        let early = self.note_listing(who, id);
        let done = self.each_entry(id, (self.dots(id), early), offset, |at, ino, kind, name| {
            self.add_seen(
                &mut reply,
                (at, ino, kind, name),
                bare(at, ino, kind).unwrap_or_else(|| self.see(who, id, name)),
            )
        });
        match done {
            Ok(()) => reply.ok(),
            Err(e) => reply.error(errno(&e)),
        }
    }

    /// Adds an entry that was looked up to a listing; whether the listing is full.
    pub(super) fn add_seen(
        &self,
        reply: &mut ReplyDirectoryPlus,
        (at, ino, kind, name): (u64, INodeNo, FileType, &[u8]),
        seen: Result<LookupResult>,
    ) -> bool {
        // If it vanished, the listing goes on without it.
        let Some(LookupResult::Node(attr, ttl)) = seen.ok().or_else(|| self.unreadable(ino, kind)) else {
            return false;
        };
        let full = reply.add(attr.ino, at, OsStr::from_bytes(name), &ttl, &attr, Generation(0));
        if full && attr.nlink > 0 {
            // The kernel did not get it: it has no reference to give back.
            if let Inode::Node(id) = self.inode(attr.ino) {
                self.inodes.release(id, 1);
            }
        }
        full
    }

    /// An entry that is there, but whose attributes cannot be read. The kernel lists one with an impossible length, keeps nothing of it,
    /// and gives the reference back (`parse_dirplusfile`). Inode number 0 would say the same, but older C libraries skip such entries.
    fn unreadable(&self, ino: INodeNo, kind: FileType) -> Option<LookupResult> {
        self.store.retain(self.inodes.node(ino).ok()?).ok()?;
        Some(LookupResult::Node(FileAttr { ino, kind, size: u64::MAX, nlink: 1, ..negative() }, FORGET))
    }

    /// The kernel is about to keep the listing of a directory; what is on its way there and listed for this caller already. For others
    /// it is not, so then the kernel is to keep nothing.
    fn note_listing(&self, who: Caller, id: NodeId) -> Vec<EarlyEntry> {
        self.cache.note_listed(id);
        let created = self.opens.created_in(id);
        if created.is_empty() {
            return Vec::new();
        }
        self.cache.note_listed_early(id);
        let mut early = BTreeMap::new();
        for writing in created {
            let name = writing.place().1;
            if self.visibility(who, &writing) == Visibility::Hidden {
                writing.step(Event::HiddenFrom(self.opens.processes.of(who)));
            } else if self.store.child(id, &name).is_none()
                && let Ok(cookie) = self.store.place_in_listing(writing.node)
            {
                // Of several who write it one is the file.
                early.insert(name, (cookie, writing.node));
            }
        }
        let mut early: Vec<_> =
            early.into_iter().map(|(name, (cookie, node))| EarlyEntry { cookie, node, name }).collect();
        early.sort_unstable_by_key(|entry| entry.cookie);
        early
    }

    /// Lists a directory at once, or, while the last close of a value in it is on its way, when that is settled.
    pub(in crate::fuse) fn once_whole(
        self: &Arc<Self>,
        dir: INodeNo,
        then: impl FnOnce(&Arc<Self>) + Send + 'static,
    ) {
        let closing = match self.inode(dir) {
            Inode::Node(id) => self.closing_in(id),
            Inode::Virtual(_) => Vec::new(),
        };
        self.once_closed(closing, then);
    }
}
