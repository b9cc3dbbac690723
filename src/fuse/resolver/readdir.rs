//! Lists directories, one batch of entries for each request. An empty reply ends the listing.
//!
//! A position in a listing is a *cookie*, tagged with the daemon that gave it. After a clean hand-over, the next daemon
//! accepts the old cookies if the store has kept them. Otherwise the listing must be started again.
//!
//! An unpublished new file is listed for the processes that can find it by name. So while a directory has such files,
//! listings differ between processes, and the kernel must cache none.
//!
//! A key that is deleted and stored again during a listing is shown at most once. It can be shown twice if more than 16,384
//! entries of listed directories were deleted or overwritten in between, or if a new daemon has taken over. So can a name
//! that is renamed and then created again.

use std::collections::BTreeMap;
use std::sync::Arc;

use fuser::{FileAttr, FileType, INodeNo};

use super::NameResolver;
use super::readdir_reply::{ReaddirReply, ReaddirReplyBuffer, is_untagged, unmarked_cookie};
use crate::error::Result;
use crate::fuse::access::by_key::encoded_name_if_listable;
use crate::fuse::caller::Caller;
use crate::fuse::inodes::incarnation::earlier_daemon_error;
use crate::fuse::reply::{AttrWithTtl, fuse_file_type_of, negative_entry_attr};
use crate::fuse::writes::rules::StagedFileVisibility;
use crate::fuse::{NodeOrVirtualInode, ZERO_TTL};
use crate::store::base::index::FIRST_COOKIE;
use crate::store::{ListEntry, NodeId};
use crate::workers::pool::PoolJobKind;

/// The most entries that a listing takes from the index at a time.
const LISTING_BATCH_ENTRIES: usize = 128;

/// A file that is listed before it is published.
struct UnpublishedDirEntry {
    cookie: u64,
    node: NodeId,
    name: Box<[u8]>,
}

impl NameResolver {
    /// Serves READDIR and READDIRPLUS. They first wait for any pending last closes of files written in the directory.
    pub(crate) fn readdir(self: &Arc<Self>, who: Caller, ino: INodeNo, offset: u64, reply: ReaddirReply) {
        let dir = self.shared.inodes.node(ino).ok();
        let written_in = match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Virtual(v) if v.is_by_key_directory() => {
                self.access.directory_of_keys_without_path(v).ok()
            }
            _ => dir,
        };
        self.scheduler.run_after_last_closes(
            self,
            written_in.map(|dir| self.scheduler.closing_writes_at_name(who, dir, None)).unwrap_or_default(),
            move |resolver| {
                // Slow listings leave the event loop. READDIRPLUS may wait for the disk. A listing's start, or an
                // unpublished file, may wait for an invalidation. And any number of expired keys or overlong `by-key` names
                // may be skipped.
                let is_slow = matches!(reply, ReaddirReply::Plus(_))
                    || offset == 0
                    || resolver.store.tree.may_any_key_expire()
                    || matches!(resolver.shared.inodes.classify_number(ino), NodeOrVirtualInode::Virtual(v) if v.is_by_key_directory())
                    || dir.is_some_and(|dir| !resolver.shared.writes.writes_creating_new_key(dir, None).is_empty());
                let lister = Arc::clone(resolver);
                let list = move || lister.answer_listing(who, ino, offset, reply);
                if is_slow { resolver.shared.workers.run_job_of_kind(PoolJobKind::Lookup, list) } else { list() }
            },
        );
    }

    /// Fills and sends one reply of a listing. The final, empty reply may make the kernel cache the whole listing.
    fn answer_listing(self: Arc<Self>, who: Caller, ino: INodeNo, offset: u64, reply: ReaddirReply) {
        let mut page = ReaddirReplyBuffer::new(reply, offset);
        let listed = self.fill_listing(who, ino, offset, &mut page);
        page.finish(who.request);
        let NodeOrVirtualInode::Node(dir) = self.shared.inodes.classify_number(ino) else {
            return page.reply.send(listed);
        };
        self.shared.cache.note_listed_entries(dir, page.at, &page.entries);
        if !page.entries.is_empty() || self.shared.cache.end_listing(dir, who.tid, page.at) {
            return page.reply.send(listed);
        }
        Arc::clone(&self).shared.workers.run_job_of_kind(PoolJobKind::Lookup, move || {
            self.shared.cache.drop_first_page_of_listing(ino);
            page.reply.send(listed);
        });
    }

    /// Adds a directory's entries after `offset` until the reply is full.
    fn fill_listing(
        &self,
        who: Caller,
        ino: INodeNo,
        offset: u64,
        reply: &mut ReaddirReplyBuffer,
    ) -> Result<()> {
        let (dir, above, early) = match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Node(id) => {
                self.shared.cache.note_readdir(id, who.tid, offset);
                let above =
                    self.store.tree.parent(id).ok().filter(|_| id != self.shared.inodes.mount_root_node());
                (
                    id,
                    self.shared.inodes.number(above.unwrap_or(self.shared.inodes.mount_root_node())),
                    self.note_listing_and_get_unpublished(who, id),
                )
            }
            NodeOrVirtualInode::Virtual(v) if v.is_by_key_directory() => {
                let keys = self.access.directory_of_keys_without_path(v)?;
                self.store.tree.note_listed(keys);
                // The kernel must not cache the listing of `by-key`, because nothing invalidates it when keys change.
                self.shared.cache.drop_first_page_of_listing(ino);
                (keys, self.shared.inodes.virtual_ino(v.parent_directory()), Vec::new())
            }
            NodeOrVirtualInode::Virtual(v) => {
                let mut rows =
                    self.virtual_files.directory_entries(v).into_iter().zip(1..).skip(offset as usize);
                _ = rows.any(|((name, v), cookie)| {
                    reply.add_entry_or_report_full(
                        cookie,
                        name,
                        &self.virtual_files.virtual_attr(v),
                        ZERO_TTL,
                    )
                });
                return Ok(());
            }
        };
        // The root's cookies are invalid under the next daemon, since each start may find the tenants in another order.
        let cookies = self.shared.inodes.daemon_of_readdir_cookies(dir);
        let by_key = self.shared.inodes.untagged_virtual_file_number(ino).is_some();
        reply.at = if is_untagged(offset) {
            offset
        } else {
            cookies.untag_own_number(offset).ok_or_else(earlier_daemon_error)?
        };
        let mut at = unmarked_cookie(reply.at);
        reply.incarnation = cookies;
        for (cookie, ino, name) in [(1, ino, b".".as_slice()), (2, above, b"..")] {
            let bare = FileAttr { ino, kind: FileType::Directory, ..negative_entry_attr() };
            if at < cookie && reply.add_entry_or_report_full(cookie, name, &bare, ZERO_TTL) {
                return Ok(());
            }
        }
        let mut early = early.into_iter().peekable();
        while early.next_if(|entry| entry.cookie <= at).is_some() {}
        let mut add = |cookie, node, kind, name: &[u8]| {
            let Some(shown) = (if by_key { encoded_name_if_listable(name) } else { Some(name.into()) })
            else {
                return false;
            };
            let bare = FileAttr { ino: self.shared.inodes.number(node), kind, ..negative_entry_attr() };
            let seen = match reply.reply {
                ReaddirReply::Plain(_) => {
                    return reply.add_entry_or_report_full(cookie, &shown, &bare, ZERO_TTL);
                }
                // While the disk has failed, lookups fail. The kernel may cache the listing for longer, so keep the entry.
                ReaddirReply::Plus(_) if self.store.disk.is_disk_failed() => {
                    self.attr_for_unreadable_entry(node, bare)
                }
                ReaddirReply::Plus(_) => {
                    self.resolve(who, dir, name).or_else(|_| self.attr_for_unreadable_entry(node, bare))
                }
            };
            // Skip an entry that has vanished meanwhile.
            let Some(AttrWithTtl { attr, ttl }) = seen.ok().filter(|seen| !seen.is_negative_entry()) else {
                return false;
            };
            if by_key {
                self.shared.cache.count_cached_by_key_name(ino, &shown);
            }
            let is_full =
                reply.add_entry_or_report_full(cookie, &shown, &attr, if by_key { ZERO_TTL } else { ttl });
            if is_full {
                // The entry did not fit, so the kernel will send no FORGET for it.
                self.lookups.lower_count_and_clean_up(self.shared.inodes.node_or_invalid_id(attr.ino), 1);
            }
            is_full
        };
        loop {
            let batch = self.store.tree.list(dir, at.max(FIRST_COOKIE - 1), LISTING_BATCH_ENTRIES)?;
            for ListEntry { cookie, node, kind, name, expired } in batch.iter() {
                while let Some(entry) = early.next_if(|entry| entry.cookie <= cookie) {
                    // An unpublished entry with the same cookie was published just now, and is added below.
                    if entry.cookie < cookie
                        && add(entry.cookie, entry.node, FileType::RegularFile, &entry.name)
                    {
                        return Ok(());
                    }
                }
                if !expired && add(cookie, node, fuse_file_type_of(kind), name) {
                    return Ok(());
                }
                at = cookie;
            }
            if batch.len() < LISTING_BATCH_ENTRIES {
                _ = early.any(|entry| add(entry.cookie, entry.node, FileType::RegularFile, &entry.name));
                return Ok(());
            }
        }
    }

    /// Attributes for an entry that exists but cannot be read. The kernel lists an entry with an impossible size, caches
    /// nothing, and sends FORGET (`parse_dirplusfile`). Inode number 0 would do that too, but older C libraries skip it.
    fn attr_for_unreadable_entry(&self, node: NodeId, bare: FileAttr) -> Result<AttrWithTtl> {
        self.lookups.with_raised_count(node, || {
            Ok(AttrWithTtl::uncached(FileAttr { size: u64::MAX, nlink: 1, ..bare }))
        })
    }

    /// Notes that a directory is listed, and returns its unpublished new files that this caller may see, in cookie order.
    fn note_listing_and_get_unpublished(&self, who: Caller, id: NodeId) -> Vec<UnpublishedDirEntry> {
        self.shared.cache.note_listing_cached(id);
        let created = self.shared.writes.writes_creating_new_key(id, None);
        let mut early = BTreeMap::new();
        if !created.is_empty() {
            self.shared.cache.drop_listing_read_during_create(id);
        }
        for writing in created {
            let name = writing.target_name().name;
            if writing.visibility(who) != StagedFileVisibility::Hidden
                && self.store.child(id, &name).is_none()
                && let Ok(cookie) = self.store.tree.readdir_cookie_of(writing.node)
            {
                // Several writers may be creating the same name, which is listed only once.
                early.insert(name.clone(), UnpublishedDirEntry { cookie, node: writing.node, name });
            }
        }
        let mut early: Vec<_> = early.into_values().collect();
        early.sort_unstable_by_key(|entry| entry.cookie);
        early
    }
}
