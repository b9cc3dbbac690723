//! Hits and misses, as a client would count them.
//!
//! A hit is an open that reads a value. A miss is a look-up of a missing name, unless the kernel made that look-up
//! for a create, a mkdir or a rename. The purpose of a look-up shows only in the thread's next request. So each
//! thread's last miss stays pending until that request arrives or the counters are read.

use std::fs::File;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hashbrown::{DefaultHashBuilder, HashMap};

use super::HitCounter;
use super::client_threads::{ClientThread, PendingMiss};
use crate::key::{Digest, RecordKind};
use crate::os::{self, Timespec};
use crate::store::base::index::NodeId;
use crate::store::base::index::check::IndexLockGuard;
use crate::store::base::policy::Opener;
use crate::store::counters::Counters;
use crate::sync::Mutex;

/// State for counting hits and misses whose outcome is not known yet. An open for reading and writing is a hit only if
/// the value is unchanged at the close. A failed look-up is a miss only if no create of the same name follows; names
/// are compared by their hash.
#[derive(Default)]
pub(in crate::store) struct UndecidedHitsAndMisses {
    /// The modification time of each value that is open for reading and writing, as of that open.
    read_write: Mutex<HashMap<NodeId, Timespec>>,
    hasher: DefaultHashBuilder,
}

tables!(UndecidedHitsAndMisses { read_write });

/// The kind of call that creates a name, which decides whether the kernel looks the name up first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameCreationKind {
    /// An open(2) with O_CREAT and without O_EXCL. The kernel looks the name up only if it has not already cached that
    /// the name is missing.
    Created,
    /// An open(2) with O_EXCL, a mkdir, a symlink or a rename. The kernel always looks the name up.
    Exclusive,
}

impl HitCounter {
    /// Adds one to a counter of the store, and to the same counter of a tenant.
    fn increment(&self, tenant: &Counters, counter: impl Fn(&Counters) -> &AtomicU64) {
        for counters in [&*self.base.counters, tenant] {
            counter(counters).fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Counts a hit, and adds `size_bytes` to the tenant's bytes read.
    fn count_hit(&self, id: NodeId, size_bytes: u64) {
        let index = self.base.index.lock();
        if let Ok(tenant) = index.tenant_of(id)
            && let Ok(key) = index.key_of(id.slot())
        {
            let digest = Digest::of(&tenant.tenant_epoch.tenant, key.as_bytes(), RecordKind::File);
            self.count_hit_locked(index, id, digest, size_bytes);
        }
    }

    /// Counts a hit, and adds `size_bytes` to the tenant's bytes read. For callers that already hold the index lock
    /// and know the key's digest.
    pub(in crate::store) fn count_hit_locked(
        &self,
        mut index: IndexLockGuard<'_>,
        id: NodeId,
        digest: Digest,
        size_bytes: u64,
    ) {
        if let Ok(tenant) = index.tenant_of(id) {
            self.increment(&tenant.tenant_epoch.counters, |c| &c.hits);
            let number = tenant.number();
            index.traffic.count_read(number, id.slot(), size_bytes);
            self.sample_hit(index, id, digest);
        }
    }

    /// Adds `size_bytes` to the tenant's bytes read, unless the value has been unlinked. Call it after
    /// [`HitCounter::record_use_and_count_hit`], which counts the hit but no bytes.
    pub(crate) fn count_read_bytes(&self, id: NodeId, size_bytes: u64) {
        let mut index = self.base.index.lock();
        if let Ok(tenant) = index.linked(id).map(|node| node.tenant) {
            index.traffic.count_read(tenant, id.slot(), size_bytes);
        }
    }

    fn count_pending_miss(&self, miss: Option<PendingMiss>) {
        if let Some(miss) = miss {
            self.increment(&miss.tenant, |c| &c.misses);
        }
    }

    /// Updates the state of a client thread. If the table of threads is full and drops another thread to make room, the
    /// dropped thread's pending miss is counted.
    pub(in crate::store) fn update_client_thread<T>(
        &self,
        tid: u32,
        change: impl FnOnce(&mut ClientThread) -> T,
    ) -> T {
        let (result, forgotten) = self.clients.update_thread_state(tid, change);
        self.count_pending_miss(forgotten.and_then(|thread| thread.miss));
        result
    }

    /// Notes a thread's look-up of a missing name. Returns whether the kernel may cache the negative entry.
    ///
    /// Once the kernel caches the negative entry, a create sends no look-up of its own. A real miss followed by a
    /// create would then look the same as a create alone. So for a thread that creates files directly under their
    /// final names, caching is allowed only from its second look-up of the name.
    pub(crate) fn note_miss_and_decide_negative_cache(&self, tid: u32, dir: NodeId, name: &[u8]) -> bool {
        let tenant = {
            let index = self.base.index.lock();
            let is_counted = index.was_missed(dir, name);
            let Some(tenant) = index.tenant_of(dir).ok().filter(|_| !is_counted) else { return true };
            let tenant_epoch = Arc::clone(&tenant.tenant_epoch);
            self.sample_miss(index, &tenant_epoch.tenant, dir, name);
            Arc::clone(&tenant_epoch.counters)
        };
        let entry = self.pending_hits.hasher.hash_one((dir, name));
        self.update_client_thread(tid, |thread| {
            let is_repeated = thread.miss.as_ref().is_some_and(|miss| miss.entry == entry);
            let earlier = thread.miss.replace(PendingMiss { entry, is_repeated, tenant });
            self.count_pending_miss(earlier.filter(|_| !is_repeated));
            is_repeated || !thread.creates_in_place
        })
    }

    /// Counts a miss of a batched look-up, unless a batched look-up has recently missed the same name.
    pub(crate) fn count_batched_miss(&self, dir: NodeId, name: &[u8]) {
        let mut index = self.base.index.lock();
        let Ok(tenant_epoch) = index.tenant_of(dir).map(|tenant| Arc::clone(&tenant.tenant_epoch)) else {
            return;
        };
        if index.note_miss(dir, name) {
            self.increment(&tenant_epoch.counters, |c| &c.misses);
            self.sample_miss(index, &tenant_epoch.tenant, dir, name);
        }
    }

    /// Notes that a thread creates a name, so that its preceding look-up of that name is not counted as a miss.
    pub(crate) fn cancel_miss_for_created_name(
        &self,
        tid: u32,
        dir: NodeId,
        name: &[u8],
        how: NameCreationKind,
    ) {
        let entry = self.pending_hits.hasher.hash_one((dir, name));
        self.update_client_thread(tid, |thread| {
            self.count_pending_miss(
                thread.miss.take().filter(|miss| miss.entry != entry || miss.is_repeated),
            );
            thread.creates_in_place = how == NameCreationKind::Created;
        });
    }

    /// Counts all pending misses, before the counters are shown.
    pub(in crate::store) fn count_all_pending_misses(&self) {
        self.clients.for_each(|thread| self.count_pending_miss(thread.miss.take()));
    }

    /// Notes an open for reading and writing. It is a hit if the value is unchanged at the close.
    pub(in crate::store) fn note_read_write_open(&self, id: NodeId, modified: Timespec) {
        self.pending_hits.read_write.lock().insert(id, modified);
    }

    /// Ends an open for reading and writing, and counts a hit if the value was not modified.
    pub(in crate::store) fn count_hit_at_close_if_unmodified(&self, id: NodeId, file: &File) {
        let modified = self.pending_hits.read_write.lock().remove(&id);
        if let Some(modified) = modified
            && let Ok(attr) = os::stat(file)
            && attr.mtime == modified
        {
            self.count_hit(id, attr.size_bytes);
        }
    }

    /// Records a use of a linked value in the eviction order, and counts a hit. Adds nothing to the tenant's bytes read.
    pub(crate) fn record_use_and_count_hit(&self, id: NodeId, opener: Option<Opener>) {
        if self.record_use_without_hit(id, opener) {
            self.count_hit(id, 0);
        }
    }

    /// Counts a use of a linked value, but no hit. Returns whether the node is a linked value.
    pub(crate) fn record_use_without_hit(&self, id: NodeId, opener: Option<Opener>) -> bool {
        let mut index = self.base.index.lock();
        let is_value = index.linked(id).is_ok_and(|n| n.dir.is_none());
        if is_value {
            index.opened(id, opener);
        }
        is_value
    }
}
