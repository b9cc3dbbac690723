//! Lists directories, one batch of entries for each request. An empty reply ends the listing.
//!
//! A position in a listing is a *cookie*, marked with the daemon that gave it. After a clean hand-over, the next daemon
//! accepts the old cookies if the store has kept them. Otherwise the listing must be started again.
//!
//! An unpublished new file is listed for the processes that can find it by name. So while a directory has such files,
//! listings differ between processes, and the kernel must cache none.
//!
//! # Listings (docs/reference/files.md)
//!
//! A key that is deleted and stored again during a listing is shown at most once. It can be shown twice if more
//! than 16,384 entries of listed directories were deleted or overwritten in between, or if a new daemon has taken
//! over. So can a name that is renamed and then created again.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use fuser::{FileAttr, FileType, Generation, INodeNo, ReplyDirectory, ReplyDirectoryPlus};

use super::NameResolver;
use crate::error::Result;
use crate::fuse::access::by_key::listed_name;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::incarnation::{Incarnation, earlier_daemon_error};
use crate::fuse::reply::{TimedAttr, errno, kind_of, negative};
use crate::fuse::writes::rules::Visibility;
use crate::fuse::writes::state::Event;
use crate::fuse::{Inode, NO_CACHE};
use crate::store::index::FIRST_COOKIE;
use crate::store::{ListEntry, NodeId};
use crate::workers::pool::Work;

/// Most entries that one listing request gathers.
const LIST_BATCH: usize = 128;

/// The reply to READDIR, or to READDIRPLUS, which looks each entry up.
pub(crate) enum Listing {
    Plain(ReplyDirectory),
    Plus(ReplyDirectoryPlus),
}

impl Listing {
    fn send(self, listed: Result<()>) {
        match (listed, self) {
            (Ok(()), Listing::Plain(reply)) => reply.ok(),
            (Ok(()), Listing::Plus(reply)) => reply.ok(),
            (Err(e), Listing::Plain(reply)) => reply.error(errno(&e)),
            (Err(e), Listing::Plus(reply)) => reply.error(errno(&e)),
        }
    }
}

/// A reply that is being filled. An empty one ends the listing.
struct ListingPage {
    reply: Listing,
    /// The cookie after which this reply begins.
    at: u64,
    /// The cookie of each entry, and the length of its name.
    entries: Vec<(u64, usize)>,
    /// The daemon whose mark the kernel gets on the cookies.
    marker: Incarnation,
}

impl ListingPage {
    /// Adds an entry. Returns `true`, without adding it, if the reply is full.
    fn add(&mut self, cookie: u64, name: &[u8], attr: &FileAttr, ttl: Duration) -> bool {
        let offset = if cookie < FIRST_COOKIE { cookie } else { self.marker.mark(cookie) };
        let is_full = match &mut self.reply {
            Listing::Plain(reply) => reply.add(attr.ino, offset, attr.kind, OsStr::from_bytes(name)),
            Listing::Plus(reply) => {
                reply.add(attr.ino, offset, OsStr::from_bytes(name), &ttl, attr, Generation(0))
            }
        };
        if !is_full {
            self.entries.push((cookie, name.len()));
        }
        is_full
    }
}

/// A file that is listed before it is published.
struct EarlyEntry {
    cookie: u64,
    node: NodeId,
    name: Box<[u8]>,
}

impl NameResolver {
    /// READDIR and READDIRPLUS. They first wait for the last closes of written files that may be pending in the directory.
    pub(crate) fn readdir(self: &Arc<Self>, who: Caller, ino: INodeNo, offset: u64, reply: Listing) {
        let dir = self.inodes.node(ino).ok();
        self.scheduler.once_closed(
            self,
            dir.map(|dir| self.scheduler.closing_at(dir, None)).unwrap_or_default(),
            move |resolver| {
                // These cases leave the event loop. READDIRPLUS may wait for the disk, and a listing's start or an
                // unpublished file for an invalidation. Expired keys, and names too long for `by-key`, are skipped in any
                // number.
                let is_slow = matches!(reply, Listing::Plus(_))
                    || offset == 0
                    || resolver.tree.has_expiry()
                    || matches!(resolver.inodes.inode(ino), Inode::Virtual(v) if v.is_by_key())
                    || dir.is_some_and(|dir| !resolver.writes.creating(dir, None).is_empty());
                let lister = Arc::clone(resolver);
                let list = move || lister.answer_listing(who, ino, offset, reply);
                if is_slow { resolver.workers.run_as(Work::Lookup, list) } else { list() }
            },
        );
    }

    /// Fills and sends a reply. The last one completes the kernel's cache (`kernel_cache/listings.rs`).
    fn answer_listing(self: Arc<Self>, who: Caller, ino: INodeNo, offset: u64, reply: Listing) {
        let mut page = ListingPage { reply, at: offset, entries: Vec::new(), marker: Incarnation::default() };
        let listed = self.list(who, ino, offset, &mut page);
        let Inode::Node(dir) = self.inodes.inode(ino) else { return page.reply.send(listed) };
        self.cache.continue_listing(dir, page.at, &page.entries);
        if !page.entries.is_empty() || self.cache.end_listing(dir, who.tid, page.at) {
            return page.reply.send(listed);
        }
        Arc::clone(&self).workers.run_as(Work::Lookup, move || {
            self.cache.spoil_listing(ino);
            page.reply.send(listed);
        });
    }

    /// Adds a directory's entries after `offset` until the reply is full.
    fn list(&self, who: Caller, ino: INodeNo, offset: u64, reply: &mut ListingPage) -> Result<()> {
        let (dir, above, early) = match self.inodes.inode(ino) {
            Inode::Node(id) => {
                if offset == 0 {
                    self.cache.begin_listing(id, who.tid);
                }
                let above = self.tree.parent(id).ok().filter(|_| id != self.inodes.top());
                (id, self.inodes.number(above.unwrap_or(self.inodes.top())), self.note_listing(who, id))
            }
            Inode::Virtual(v) if v.is_by_key() => {
                let keys = self.access.pathless_keys(v)?;
                self.tree.note_listed(keys);
                // Changes of these keys invalidate nothing, so the kernel must cache no listing of them.
                self.cache.spoil_listing(ino);
                (keys, self.inodes.virtual_ino(v.above()), Vec::new())
            }
            Inode::Virtual(v) => {
                let mut rows = self.virtual_files.rows(v).into_iter().zip(1..).skip(offset as usize);
                _ = rows.any(|((name, v), cookie)| {
                    reply.add(cookie, name, &self.virtual_files.virtual_attr(v), NO_CACHE)
                });
                return Ok(());
            }
        };
        // The root's cookies die with their daemon, since tenants are listed in the order in which each start finds them.
        let cookies = self.inodes.cookies_of(dir);
        let by_key = self.inodes.virtual_number(ino).is_some();
        let mut at = if offset < FIRST_COOKIE {
            offset
        } else {
            cookies.unmark(offset).ok_or_else(earlier_daemon_error)?
        };
        reply.at = at;
        reply.marker = cookies;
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
            let seen = match reply.reply {
                Listing::Plain(_) => return reply.add(cookie, &shown, &bare, NO_CACHE),
                // A failed disk causes misses only for a time. The kernel caches the listing, so keep the entry.
                Listing::Plus(_) if self.disk.is_disk_failed() => self.unreadable_entry(node, bare),
                Listing::Plus(_) => {
                    self.resolve(who, dir, name).or_else(|_| self.unreadable_entry(node, bare))
                }
            };
            // Skip an entry that has vanished meanwhile.
            let Some(TimedAttr { attr, ttl }) = seen.ok().filter(|seen| !seen.is_absent()) else {
                return false;
            };
            if by_key {
                self.cache.note_name_by_key(ino, &shown);
            }
            let is_full = reply.add(cookie, &shown, &attr, if by_key { NO_CACHE } else { ttl });
            if is_full {
                // The entry did not fit, so the kernel will send no FORGET for it.
                self.lookups.release_node(self.inodes.node_or_nowhere(attr.ino), 1);
            }
            is_full
        };
        loop {
            let batch = self.tree.list(dir, at.max(FIRST_COOKIE - 1), LIST_BATCH)?;
            for ListEntry { cookie, node, kind, name, expired } in batch.iter() {
                while let Some(entry) = early.next_if(|entry| entry.cookie <= cookie) {
                    // An early entry with the same cookie was published just now, and is added below.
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

    /// Attributes for an entry that exists but cannot be read. The kernel lists an entry with an impossible size, caches
    /// nothing, and sends FORGET (`parse_dirplusfile`). Inode number 0 would do that too, but older C libraries skip it.
    fn unreadable_entry(&self, node: NodeId, bare: FileAttr) -> Result<TimedAttr> {
        self.lookups
            .with_lookup(node, || Ok(TimedAttr::uncached(FileAttr { size: u64::MAX, nlink: 1, ..bare })))
    }

    /// Notes that a directory is listed, and returns its unpublished new files that this caller may see, in cookie order.
    fn note_listing(&self, who: Caller, id: NodeId) -> Vec<EarlyEntry> {
        self.cache.note_listed(id);
        let created = self.writes.creating(id, None);
        let mut early = BTreeMap::new();
        if !created.is_empty() {
            self.cache.note_listed_early(id);
        }
        for writing in created {
            let name = writing.place().name;
            if writing.visibility(who) == Visibility::Hidden {
                writing.step(Event::HiddenFrom(self.opens.processes.of(who)));
            } else if self.records.child(id, &name).is_none()
                && let Ok(cookie) = self.tree.place_in_listing(writing.node)
            {
                // Several writers may be creating the same name, which is listed only once.
                early.insert(name.clone(), EarlyEntry { cookie, node: writing.node, name });
            }
        }
        let mut early: Vec<_> = early.into_values().collect();
        early.sort_unstable_by_key(|entry| entry.cookie);
        early
    }
}
