//! Keeps the kernel's cached directory listings correct.
//!
//! All listings of a directory fill one cache, which is complete when one of them reaches the end. The kernel
//! compares only a complete cache with the directory's time, and only at the start of a listing
//! (`fuse_readdir_cached`). So a listing that begins beside an incomplete cache may go on in it later, however old
//! its entries are. The daemon therefore *spoils* (invalidates) the cache when the first listing after a change starts, and
//! whenever a listing other than that first one ends.
//!
//! A reply from before a change may reach the cache even after that, and the kernel then prefers it to newer replies.
//! So the first listing keeps its cache only if no other listing of the directory was unfinished when it began.
//!
//! A listing whose last entry has been deleted does not find its position in a newer cache. The kernel then asks the
//! daemon, unless the cache ends exactly with a page: in that case it takes the listing for finished. So the daemon
//! spoils such a cache too.

use std::sync::atomic::Ordering;
use std::time::Instant;

use fuser::INodeNo;
use rustix::param::page_size;

use super::KernelCache;
use crate::store::NodeId;

/// The size of a `fuse_dirent` without its name.
pub(in crate::fuse) const FUSE_DIRENT_HEADER_BYTES: usize = 24;
/// Marks the cookie of a directory's last entry, which differs between replies (`fuse/resolver/readdir_reply.rs`).
pub(in crate::fuse) const LAST_ENTRY_COOKIE_BIT: u64 = 1 << 47;

/// The listing that fills the kernel's cache: the first one since the directory's last change.
#[derive(Clone, Copy)]
pub(super) struct CacheFillingReaddir {
    tid: u32,
    /// Whether no other listing of the directory was unfinished at this one's start.
    began_alone: bool,
    /// The cookie of the last entry that this listing was sent.
    cookie: u64,
    /// The bytes that this listing's entries take in the last page of the kernel's readdir cache.
    page_bytes: usize,
}

impl CacheFillingReaddir {
    /// Counts an entry's bytes as the kernel's `fuse_add_dirent_to_cache` does. An entry that is sent again counts once.
    fn count_dirent_bytes(&mut self, cookie: u64, name_bytes: usize) {
        let has_last_entry = self.cookie >= LAST_ENTRY_COOKIE_BIT;
        if cookie > self.cookie && !has_last_entry {
            let bytes = (FUSE_DIRENT_HEADER_BYTES + name_bytes).next_multiple_of(8);
            let fits = self.page_bytes + bytes <= page_size();
            self.page_bytes = if fits { self.page_bytes + bytes } else { bytes };
            self.cookie = cookie;
        }
    }
}

impl KernelCache {
    /// Notes that the kernel is about to cache a directory's listing.
    pub(in crate::fuse) fn note_listing_cached(&self, dir: NodeId) {
        let mut listed = self.listed.lock();
        if listed.get(&dir).is_none() {
            listed.insert(dir, None);
        }
    }

    /// Notes a thread's READDIR, before its entries are read. With offset 0, do not call this on the event loop.
    pub(in crate::fuse) fn note_readdir(&self, dir: NodeId, tid: u32, offset: u64) {
        self.unfinished_listings.lock().note_request(dir, tid, offset, Instant::now());
        if offset == 0 {
            self.begin_listing(dir, tid);
        }
    }

    fn begin_listing(&self, dir: NodeId, tid: u32) {
        let is_inherited = dir == self.inodes.mount_root_node()
            || self.inodes.inherited().inherited_number_of(dir).is_some();
        let may_be_cached = self.store.tree.note_listed(dir) || is_inherited;
        if self.listed.lock().get(&dir).is_some_and(Option::is_some) {
            return;
        }
        // If the directory changes from now on, it leaves `listed`, and this readdir is not recorded as filling the cache.
        self.note_listing_cached(dir);
        // A listing that ends before this count has cached its replies, so the invalidation below drops them.
        let began_alone = self.unfinished_listings.lock().count_in(dir) == 1;
        if may_be_cached {
            self.drop_first_page_of_listing(self.inodes.number(dir));
        }
        if let Some(first) = self.listed.lock().get_mut(&dir) {
            first.get_or_insert(CacheFillingReaddir { tid, began_alone, cookie: 0, page_bytes: 0 });
        }
    }

    /// Notes the `entries` that a READDIR at cookie `at` returns to the kernel. Each is a cookie and a name's length.
    pub(in crate::fuse) fn note_listed_entries(&self, dir: NodeId, at: u64, entries: &[(u64, usize)]) {
        if let Some(Some(filler)) = self.listed.lock().get_mut(&dir)
            && at <= filler.cookie
        {
            entries.iter().for_each(|(cookie, name_bytes)| filler.count_dirent_bytes(*cookie, *name_bytes));
        }
    }

    /// Notes that a thread's listing ends at the cookie `at`. Returns whether the kernel may keep its cache.
    pub(in crate::fuse) fn end_listing(&self, dir: NodeId, tid: u32, at: u64) -> bool {
        self.unfinished_listings.lock().remove(dir, tid);
        let filler = self.listed.lock().get_mut(&dir).and_then(Option::take);
        filler.is_some_and(|it| {
            it.began_alone && it.tid == tid && it.cookie == at && it.page_bytes != page_size()
        })
    }

    /// Drops the first page of a cached listing, so that its next reader discards all of it. Not for the event
    /// loop: this waits for that page's readers, which may wait for the loop.
    pub(in crate::fuse) fn drop_first_page_of_listing(&self, dir: INodeNo) {
        self.notify("invalidate a listing", |kernel| kernel.inval_inode(dir, 0, 1));
    }

    /// Drops the kernel's cached listing of a directory, after a change that the kernel did not see.
    pub(in crate::fuse) fn invalidate_listing(&self, dir: NodeId) {
        if self.listed.lock().remove(&dir).is_some() || self.has_inherited_listings.load(Ordering::Acquire) {
            self.invalidate_attributes(dir);
        }
    }

    /// Drops the cached listing of a directory that is listed while a key is being created in it. Do not call this on the
    /// event loop: it waits for readers of the cached listing, which may wait for the loop.
    pub(in crate::fuse) fn drop_listing_read_during_create(&self, dir: NodeId) {
        if self.listed_early.lock().insert(dir) {
            self.invalidate_attributes(dir);
        }
        self.notify("invalidate a listing", |kernel| kernel.inval_inode(self.inodes.number(dir), 0, 0));
    }

    /// Whether a listed directory still has a key being created. The kernel must then not cache the directory's attributes.
    pub(in crate::fuse) fn is_listed_during_create(
        &self,
        dir: NodeId,
        is_creating: impl FnOnce() -> bool,
    ) -> bool {
        let mut listed = self.listed_early.lock();
        let is_early = listed.contains(&dir) && is_creating();
        if !is_early {
            listed.remove(&dir);
        }
        is_early
    }
}
