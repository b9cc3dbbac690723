//! Hits and misses, as a client would count them.
//!
//! A hit is an open that reads a value. A miss is a look-up of a missing name, unless the kernel made that look-up for a create, a mkdir
//! or a rename. That is known only at the thread's next request, so each thread's last miss is pending until then, or until somebody
//! reads the counters.

use std::fs::File;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hashbrown::{DefaultHashBuilder, HashMap};

use super::Store;
use super::counters::Counters;
use super::index::NodeId;
use crate::config::limits;
use crate::os::{self, Timespec};
use crate::sync::Mutex;

/// Look-ups and opens that may yet count.
#[derive(Default)]
pub(super) struct Undecided {
    threads: Mutex<HashMap<u32, Thread>>,
    /// The modification time of each value that is open for reading and writing, as of that open.
    read_write: Mutex<HashMap<NodeId, Timespec>>,
    hasher: DefaultHashBuilder,
}

#[derive(Default)]
struct Thread {
    miss: Option<PendingMiss>,
    /// Its last create had no O_EXCL, and no rename followed.
    creates_in_place: bool,
}

struct PendingMiss {
    /// A hash of directory and name.
    entry: u64,
    /// Whether the name was looked up more than once in a row. A create accounts for the last look-up only.
    is_repeated: bool,
    tenant: Arc<Counters>,
}

/// How a name is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewName {
    /// By open(2) without O_EXCL. The kernel looks the name up only if it has no negative entry.
    Created,
    /// By any other call. The kernel always looks the name up.
    Exclusive,
}

impl Store {
    fn count(&self, tenant: &Counters, counter: impl Fn(&Counters) -> &AtomicU64) {
        for counters in [&self.counters, tenant] {
            counter(counters).fetch_add(1, Ordering::Relaxed);
        }
    }

    fn counters_of(&self, id: NodeId) -> Option<Arc<Counters>> {
        self.index.lock().tenant_of(id).ok().map(|tenant| Arc::clone(&tenant.home.counters))
    }

    pub(super) fn count_hit(&self, id: NodeId) {
        if let Some(tenant) = self.counters_of(id) {
            self.count(&tenant, |c| &c.hits);
            self.sample_hit(&self.index.lock(), id);
        }
    }

    /// Counts a look-up of a key that does not exist in a directory. What the root lacks is a tenant, and no key.
    pub fn count_miss(&self, dir: NodeId) {
        if let Some(tenant) = self.counters_of(dir) {
            self.count(&tenant, |c| &c.misses);
        }
    }

    fn commit_miss(&self, miss: Option<PendingMiss>) {
        if let Some(miss) = miss {
            self.count(&miss.tenant, |c| &c.misses);
        }
    }

    /// Changes what is known of a thread. When there are too many, all are forgotten and their misses count.
    fn with_thread<T>(&self, tid: u32, change: impl FnOnce(&mut Thread) -> T) -> T {
        let mut threads = self.undecided.threads.lock();
        if threads.len() >= limits::THREADS_REMEMBERED {
            threads.drain().for_each(|(_, thread)| self.commit_miss(thread.miss));
        }
        change(threads.entry(tid).or_default())
    }

    /// Notes a thread's look-up of a missing name, and says whether the kernel may cache the negative entry.
    ///
    /// With a cached entry, a miss and the create that follows it would send the same requests as a create alone. So a thread that
    /// creates in place is given the entry only at its second look-up.
    pub(crate) fn note_missing(&self, tid: u32, dir: NodeId, name: &[u8]) -> bool {
        let Some(tenant) = self.counters_of(dir) else { return true };
        self.sizing.miss(&self.index.lock(), dir, name);
        let entry = self.undecided.hasher.hash_one((dir, name));
        self.with_thread(tid, |thread| {
            let is_repeated = thread.miss.as_ref().is_some_and(|miss| miss.entry == entry);
            let earlier = thread.miss.replace(PendingMiss { entry, is_repeated, tenant });
            self.commit_miss(earlier.filter(|_| !is_repeated));
            is_repeated || !thread.creates_in_place
        })
    }

    /// Notes that a thread makes a name: the look-up for that was no miss.
    pub(crate) fn note_new_name(&self, tid: u32, dir: NodeId, name: &[u8], how: NewName) {
        let entry = self.undecided.hasher.hash_one((dir, name));
        self.with_thread(tid, |thread| {
            self.commit_miss(thread.miss.take().filter(|miss| miss.entry != entry || miss.is_repeated));
            thread.creates_in_place = how == NewName::Created;
        });
    }

    /// Counts all pending misses, before the counters are shown.
    pub(super) fn commit_misses(&self) {
        self.undecided.threads.lock().values_mut().for_each(|thread| self.commit_miss(thread.miss.take()));
    }

    /// Notes an open for reading and writing. It is a hit if the value is unchanged at the close.
    pub(super) fn note_read_write(&self, id: NodeId, modified: Timespec) {
        self.undecided.read_write.lock().insert(id, modified);
    }

    /// Decides that open, at the end of an edit.
    pub(super) fn end_read_write(&self, id: NodeId, file: &File) {
        let modified = self.undecided.read_write.lock().remove(&id);
        if modified.is_some_and(|then| os::stat(file).is_ok_and(|now| now.mtime == then)) {
            self.count_hit(id);
        }
    }
}
