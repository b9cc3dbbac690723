//! Knows the listings whose last reply the kernel may have yet to put into its cache.
//!
//! The listing thread itself caches a reply, when it next runs. Only its next READDIR shows that it has done so.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::store::NodeId;

/// A thread that has sent no READDIR for this long has abandoned its listing, or has finished it in the kernel's cache.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);
/// Beyond this many listings, the oldest one counts as abandoned.
const MAX_UNFINISHED_LISTINGS: usize = 1024;

struct UnfinishedListing {
    dir: NodeId,
    /// The listing thread. This is 0 for every thread outside the daemon's PID namespace.
    tid: u32,
    asked: Instant,
}

/// The latest READDIR of each unfinished listing, oldest first.
#[derive(Default)]
pub(super) struct UnfinishedListings(VecDeque<UnfinishedListing>);

tables!(UnfinishedListings { 0 });

impl UnfinishedListings {
    /// Notes a READDIR at `offset`, which shows that the kernel is done with the thread's previous reply.
    pub(super) fn note_request(&mut self, dir: NodeId, tid: u32, offset: u64, now: Instant) {
        self.0.retain(|listing| now.duration_since(listing.asked) < ABANDONED_AFTER);
        if tid != 0 || offset != 0 {
            self.remove(dir, tid);
        }
        if self.0.len() == MAX_UNFINISHED_LISTINGS {
            self.0.pop_front();
        }
        self.0.push_back(UnfinishedListing { dir, tid, asked: now });
    }

    /// Removes a thread's listing. Threads without an ID are only counted, for each directory.
    pub(super) fn remove(&mut self, dir: NodeId, tid: u32) {
        let is_own = |listing: &UnfinishedListing| listing.tid == tid && (tid != 0 || listing.dir == dir);
        if let Some(position) = self.0.iter().rposition(is_own) {
            self.0.remove(position);
        }
    }

    pub(super) fn count_in(&self, dir: NodeId) -> usize {
        self.0.iter().filter(|listing| listing.dir == dir).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuse::tests::quiet;
    use crate::store::{Owner, ROOT};

    #[test]
    fn a_listing_counts_until_its_thread_goes_on() {
        let (_dir, fs) = quiet();
        let top = fs.shared.inodes.mount_root_node();
        let other = fs.store.namespace.make_dir(top, b"d", Owner { mode: 0o755, uid: 0, gid: 0 }).unwrap();
        let now = Instant::now();
        let mut listings = UnfinishedListings::default();
        for (tid, offset) in [(1, 0), (1, 9), (1, 0), (2, 0), (0, 0), (0, 9), (0, 0)] {
            listings.note_request(top, tid, offset, now);
        }
        assert_eq!(listings.count_in(top), 4);
        listings.note_request(other, 1, 0, now);
        listings.note_request(other, 0, 9, now);
        assert_eq!(listings.count_in(top), 3);
        listings.remove(top, 2);
        listings.remove(top, 0);
        assert_eq!(listings.count_in(top), 1);
    }

    #[test]
    fn abandoned_listings_are_bounded_in_number_and_age() {
        let now = Instant::now();
        let mut listings = UnfinishedListings::default();
        (1..2000).for_each(|tid| listings.note_request(ROOT, tid, 0, now));
        assert_eq!(listings.count_in(ROOT), MAX_UNFINISHED_LISTINGS);
        listings.note_request(ROOT, 1, 0, now + ABANDONED_AFTER);
        assert_eq!(listings.count_in(ROOT), 1);
    }
}
