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
use std::time::Duration;

use fuser::{FileAttr, FileType, Generation, INodeNo, ReplyDirectory, ReplyDirectoryPlus};

use super::by_key::listed_name;
use crate::error::Result;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::incarnation::of_an_earlier_daemon;
use crate::fuse::reply::{TimedAttr, errno, kind_of, negative};
use crate::fuse::writes::rules::Visibility;
use crate::fuse::writes::state::Event;
use crate::fuse::{Fs, Inode, NO_CACHE};
use crate::store::index::FIRST_COOKIE;
use crate::store::{ListEntry, NodeId};

/// Most entries that one listing request gathers.
const LIST_BATCH: usize = 128;

/// The reply to READDIR, or to READDIRPLUS, which looks each entry up.
pub(crate) enum Listing {
    Plain(ReplyDirectory),
    Plus(ReplyDirectoryPlus),
}

impl Listing {
    /// Adds an entry; whether the reply was full.
    fn add(&mut self, cookie: u64, name: &[u8], attr: &FileAttr, ttl: Duration) -> bool {
        match self {
            Listing::Plain(reply) => reply.add(attr.ino, cookie, attr.kind, OsStr::from_bytes(name)),
            Listing::Plus(reply) => {
                reply.add(attr.ino, cookie, OsStr::from_bytes(name), &ttl, attr, Generation(0))
            }
        }
    }
}

/// A file that is listed before it is published.
struct EarlyEntry {
    cookie: u64,
    node: NodeId,
    name: Box<[u8]>,
}

impl Fs {
    /// READDIR and READDIRPLUS, once the last closes that may be on their way in the directory have ended.
    pub(crate) fn readdir(self: &Arc<Self>, who: Caller, ino: INodeNo, offset: u64, mut reply: Listing) {
        let dir = self.inodes.node(ino).ok();
        self.once_closed(dir.map(|dir| self.closing_at(dir, None)).unwrap_or_default(), move |fs| {
            // A lookup may wait for the disk, and the listing of a new file for the kernel.
            // Any number of entries may be left out before the reply is full: expired ones, and those that `by-key` cannot name.
            let is_slow = matches!(reply, Listing::Plus(_))
                || fs.store.has_expiry()
                || matches!(fs.inode(ino), Inode::Virtual(v) if v.is_by_key())
                || dir.is_some_and(|dir| !fs.writes.creating(dir, None).is_empty());
            let lister = Arc::clone(fs);
            let list = move || match (lister.list(who, ino, offset, &mut reply), reply) {
                (Ok(()), Listing::Plain(reply)) => reply.ok(),
                (Ok(()), Listing::Plus(reply)) => reply.ok(),
                (Err(e), Listing::Plain(reply)) => reply.error(errno(&e)),
                (Err(e), Listing::Plus(reply)) => reply.error(errno(&e)),
            };
            if is_slow { fs.workers.run(list) } else { list() }
        });
    }

    /// Adds a directory's entries behind `offset` until the reply is full.
    fn list(&self, who: Caller, ino: INodeNo, offset: u64, reply: &mut Listing) -> Result<()> {
        let (dir, above, early) = match self.inode(ino) {
            Inode::Node(id) => {
                let above = self.store.parent(id).ok().filter(|_| id != self.inodes.top());
                (id, self.inodes.number(above.unwrap_or(self.inodes.top())), self.note_listing(who, id))
            }
            Inode::Virtual(v) if v.is_by_key() => {
                (self.pathless_keys(v)?, self.virtual_ino(v.above()), Vec::new())
            }
            Inode::Virtual(v) => {
                let mut rows = self.rows(v).into_iter().zip(1..).skip(offset as usize);
                _ = rows.any(|((name, v), cookie)| reply.add(cookie, name, &self.virtual_attr(v), NO_CACHE));
                return Ok(());
            }
        };
        // Tenants stand in the order in which the start found them.
        let (cookies, by_key) = (self.inodes.cookies_of(dir), self.inodes.virtual_number(ino).is_some());
        let mut at = if offset < FIRST_COOKIE {
            offset
        } else {
            cookies.unmark(offset).ok_or_else(of_an_earlier_daemon)?
        };
        for (cookie, ino, name) in [(1, ino, b".".as_slice()), (2, above, b"..")] {
            let bare = FileAttr { ino, kind: FileType::Directory, ..negative() };
            if at < cookie && reply.add(cookie, name, &bare, NO_CACHE) {
                return Ok(());
            }
        }
        let mut early = early.into_iter().peekable();
        while early.next_if(|entry| entry.cookie <= at).is_some() {}
        let mut add = |cookie, node, kind, name: &[u8]| {
            let Some(shown) = (if by_key { listed_name(name) } else { Some(name.into()) }) else {
                return false;
            };
            let bare = FileAttr { ino: self.inodes.number(node), kind, ..negative() };
            let seen = match reply {
                Listing::Plain(_) => return reply.add(cookies.mark(cookie), &shown, &bare, NO_CACHE),
                // Values are misses only for now, and the kernel caches the listing.
                Listing::Plus(_) if self.store.is_disk_failed() => self.unreadable(node, bare),
                Listing::Plus(_) => self.resolve(who, dir, name).or_else(|_| self.unreadable(node, bare)),
            };
            // If it vanished, the listing goes on without it.
            let Some(TimedAttr { attr, ttl }) = seen.ok().filter(|seen| !seen.is_absent()) else {
                return false;
            };
            let is_full = reply.add(cookies.mark(cookie), &shown, &attr, if by_key { NO_CACHE } else { ttl });
            if is_full {
                // The kernel did not get it, and has no reference to give back.
                self.inodes.release(self.inodes.node_or_nowhere(attr.ino), 1);
            }
            is_full
        };
        loop {
            let batch = self.store.list(dir, at.max(FIRST_COOKIE - 1), LIST_BATCH)?;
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

    /// An entry that is there, but whose attributes cannot be read. The kernel lists one with an impossible length, keeps nothing of it,
    /// and gives the reference back (`parse_dirplusfile`). Inode number 0 would say the same, but older C libraries skip such entries.
    fn unreadable(&self, node: NodeId, bare: FileAttr) -> Result<TimedAttr> {
        self.with_lookup(node, || Ok(TimedAttr::uncached(FileAttr { size: u64::MAX, nlink: 1, ..bare })))
    }

    /// Notes that a directory is listed; the new files there that this caller sees. While there are any, the kernel keeps no listing.
    fn note_listing(&self, who: Caller, id: NodeId) -> Vec<EarlyEntry> {
        self.cache.note_listed(id);
        let (created, mut early) = (self.writes.creating(id, None), BTreeMap::new());
        if !created.is_empty() {
            self.cache.note_listed_early(id);
        }
        for writing in created {
            let name = writing.place().name;
            if writing.visibility(who) == Visibility::Hidden {
                writing.step(Event::HiddenFrom(self.opens.processes.of(who)));
            } else if self.store.child(id, &name).is_none()
                && let Ok(cookie) = self.store.place_in_listing(writing.node)
            {
                // Of several who write it one is the file.
                early.insert(name.clone(), EarlyEntry { cookie, node: writing.node, name });
            }
        }
        let mut early: Vec<_> = early.into_values().collect();
        early.sort_unstable_by_key(|entry| entry.cookie);
        early
    }
}
