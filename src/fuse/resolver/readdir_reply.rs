//! Fills one reply of a listing, and marks the cookie of the directory's last entry.
//!
//! The kernel takes its cache for complete when any listing ends at the cache's last cookie (`fuse_readdir_cache_end`).
//! By then, a late reply to another listing may have filled the cache with outdated entries. So the last cookie differs
//! between replies, and a listing can complete only a cache that has its own last reply.
//!
//! If that listing is abandoned after its last reply, the kernel caches no listing of the directory until it drops the inode.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use fuser::{FileAttr, Generation, ReplyDirectory, ReplyDirectoryPlus};

use crate::error::Result;
use crate::fuse::inodes::incarnation::Incarnation;
use crate::fuse::kernel_cache::listings::{FUSE_DIRENT_HEADER_BYTES, LAST_ENTRY_COOKIE_BIT};
use crate::fuse::reply::errno;
use crate::store::base::index::FIRST_COOKIE;

/// The size of the `fuse_entry_out` that precedes each entry of a READDIRPLUS reply.
const FUSE_ENTRY_OUT_BYTES: usize = 128;
/// A marked cookie keeps the entry's own cookie in its low bits. The bits above them tell replies apart.
const MARKED_COOKIE_BITS: u32 = 32;
const MARKED_COOKIE_MASK: u64 = (1 << MARKED_COOKIE_BITS) - 1;

/// The cookie of a directory's last entry in the reply to `request`. The kernel gives requests even numbers.
fn marked_cookie(cookie: u64, request: u64) -> u64 {
    let mark = ((request / 2) << MARKED_COOKIE_BITS) % LAST_ENTRY_COOKIE_BIT;
    LAST_ENTRY_COOKIE_BIT | mark | cookie.min(MARKED_COOKIE_MASK)
}

/// Whether an offset is the same under every daemon. Those of a listing's start, `.` and `..` are, with or without a mark.
pub(super) fn is_untagged(offset: u64) -> bool {
    offset < 2 * LAST_ENTRY_COOKIE_BIT && unmarked_cookie(offset) < FIRST_COOKIE
}

/// The cookie after which a listing goes on. If the mark has left no room for it, the result lies beyond all entries.
pub(super) fn unmarked_cookie(cookie: u64) -> u64 {
    let kept = cookie & MARKED_COOKIE_MASK;
    if cookie < LAST_ENTRY_COOKIE_BIT || kept == MARKED_COOKIE_MASK { cookie } else { kept }
}

/// The reply to READDIR, or to READDIRPLUS, which looks each entry up.
pub(crate) enum ReaddirReply {
    Plain(ReplyDirectory),
    Plus(ReplyDirectoryPlus),
}

impl ReaddirReply {
    fn has_room_for(&self, name: &[u8]) -> bool {
        let bytes = (FUSE_DIRENT_HEADER_BYTES + name.len()).next_multiple_of(8);
        match self {
            ReaddirReply::Plain(reply) => bytes <= reply.remaining_capacity(),
            ReaddirReply::Plus(reply) => FUSE_ENTRY_OUT_BYTES + bytes <= reply.remaining_capacity(),
        }
    }

    pub(super) fn send(self, listed: Result<()>) {
        stall!("listing.reply");
        match (listed, self) {
            (Ok(()), ReaddirReply::Plain(reply)) => reply.ok(),
            (Ok(()), ReaddirReply::Plus(reply)) => reply.ok(),
            (Err(e), ReaddirReply::Plain(reply)) => reply.error(errno(&e)),
            (Err(e), ReaddirReply::Plus(reply)) => reply.error(errno(&e)),
        }
    }
}

/// An entry that has room in the reply. It is held back until it is known whether another entry follows.
struct HeldEntry {
    cookie: u64,
    attr: FileAttr,
    ttl: Duration,
}

/// A reply that is being filled. An empty one ends the listing.
pub(super) struct ReaddirReplyBuffer {
    pub(super) reply: ReaddirReply,
    /// The cookie after which this reply begins, with its mark if it has one.
    pub(super) at: u64,
    /// The cookie of each entry with its mark, and the length of its name.
    pub(super) entries: Vec<(u64, usize)>,
    /// The daemon's sequence number on the FUSE connection, with which the cookies are tagged for the kernel.
    pub(super) incarnation: Incarnation,
    held: Option<HeldEntry>,
    held_name: Vec<u8>,
}

impl ReaddirReplyBuffer {
    pub(super) fn new(reply: ReaddirReply, at: u64) -> Self {
        ReaddirReplyBuffer {
            reply,
            at,
            entries: Vec::new(),
            incarnation: Incarnation::default(),
            held: None,
            held_name: Vec::new(),
        }
    }

    /// Adds an entry. Returns `true`, without adding it, if the reply is full.
    pub(super) fn add_entry_or_report_full(
        &mut self,
        cookie: u64,
        name: &[u8],
        attr: &FileAttr,
        ttl: Duration,
    ) -> bool {
        self.write_held_entry();
        if !self.reply.has_room_for(name) {
            return true;
        }
        self.held = Some(HeldEntry { cookie, attr: *attr, ttl });
        name.clone_into(&mut self.held_name);
        false
    }

    /// Ends the filling. An entry that is still held is the directory's last one.
    pub(super) fn finish(&mut self, request: u64) {
        if let Some(last) = &mut self.held {
            last.cookie = marked_cookie(last.cookie, request);
        }
        self.write_held_entry();
    }

    fn write_held_entry(&mut self) {
        let Some(HeldEntry { cookie, attr, ttl }) = self.held.take() else { return };
        let offset =
            if is_untagged(cookie) { cookie } else { self.incarnation.tag_inode_or_handle_number(cookie) };
        let name = OsStr::from_bytes(&self.held_name);
        let is_full = match &mut self.reply {
            ReaddirReply::Plain(reply) => reply.add(attr.ino, offset, attr.kind, name),
            ReaddirReply::Plus(reply) => reply.add(offset, name, &ttl, &attr, Generation(0)),
        };
        debug_assert!(!is_full, "the entry's size is wrong");
        self.entries.push((cookie, name.len()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_an_empty_directory_is_valid_under_every_daemon() {
        assert!(is_untagged(marked_cookie(FIRST_COOKIE - 1, u64::MAX)));
        assert!(!is_untagged(marked_cookie(FIRST_COOKIE, u64::MAX)));
        assert!(!is_untagged(Incarnation::LAST.tag_inode_or_handle_number(0)));
    }

    #[test]
    fn a_listing_never_goes_back_from_a_marked_cookie() {
        for cookie in [2, FIRST_COOKIE, MARKED_COOKIE_MASK - 1] {
            assert_eq!(unmarked_cookie(marked_cookie(cookie, u64::MAX)), cookie);
        }
        for cookie in [MARKED_COOKIE_MASK, MARKED_COOKIE_MASK + 5] {
            assert_eq!(unmarked_cookie(cookie), cookie);
            let marked = marked_cookie(cookie, u64::MAX);
            assert!(unmarked_cookie(marked) >= LAST_ENTRY_COOKIE_BIT);
            assert_eq!(Incarnation::default().untag_own_number(marked), Some(marked));
        }
    }
}
