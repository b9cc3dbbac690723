//! Checks the index's invariants by recomputing them from its nodes.
//!
//! In debug builds, the check runs when the index is unlocked after a change. In release builds it runs only on request
//! (`KeyTree::check_index_consistency`, `fencefs status --check`), in batches between which clients go on.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use super::audit::{RecomputedTotals, TenantSums};
use super::tenant_entry::{TenantEntry, Usage};
use super::{Index, NodeState};
use crate::store::base::policy::Slot;
use crate::sync::{Condvar, Mutex, MutexGuard};

/// An index with at most this many nodes is checked after every change.
const MAX_NODES_CHECKED_ON_EVERY_CHANGE: usize = 64;
/// Sets how often a larger index is checked: with N nodes, once in every N / `NODES_CHECKED_PER_CHANGE` changes. Checking
/// after every change would make tests with many keys slow.
const NODES_CHECKED_PER_CHANGE: usize = 4;

/// The index behind its lock. Debug builds check the index's invariants on unlock.
pub(crate) struct CheckedIndexLock {
    index: Mutex<Index>,
    /// Spaces out the checks of a large index. Each change adds `NODES_CHECKED_PER_CHANGE`, and the next check is due when
    /// the sum reaches the number of nodes.
    check_credit: AtomicUsize,
    /// Held throughout `KeyTree::check_index_consistency`, because only one recomputation of the totals can run at once.
    pub(in crate::store) auditing: Mutex<()>,
    /// The most table accesses that any thread has made between locking and unlocking the index.
    #[cfg(test)]
    pub(in crate::store) longest_hold: std::sync::atomic::AtomicU64,
}

tables!(CheckedIndexLock { index });

/// Exclusive access to the index, until the guard is dropped.
pub(in crate::store) struct IndexLockGuard<'a> {
    /// `None` only while the guard is being released.
    pub(in crate::store) index: Option<MutexGuard<'a, Index>>,
    of: &'a CheckedIndexLock,
    pub(in crate::store) changed: bool,
    #[cfg(test)]
    accesses_before: u64,
}

impl CheckedIndexLock {
    pub(in crate::store) fn new(index: Index) -> CheckedIndexLock {
        CheckedIndexLock {
            index: Mutex::new(index),
            check_credit: AtomicUsize::new(0),
            auditing: Mutex::new(()),
            #[cfg(test)]
            longest_hold: Default::default(),
        }
    }

    pub(in crate::store) fn lock(&self) -> IndexLockGuard<'_> {
        IndexLockGuard {
            index: Some(self.index.lock()),
            of: self,
            changed: false,
            #[cfg(test)]
            accesses_before: crate::tables::work::entries_accessed_by_this_thread(),
        }
    }
}

impl IndexLockGuard<'_> {
    /// Releases the lock and hands it to a waiting thread, like `MutexGuard::unlock_fair`.
    pub(in crate::store) fn unlock_fair(mut guard: Self) {
        IndexLockGuard::check_invariants_if_due(&mut guard);
        if let Some(index) = guard.index.take() {
            MutexGuard::unlock_fair(index);
        }
    }

    /// Releases the lock until `signal` is notified, or until `deadline`. Returns whether it was notified.
    pub(in crate::store) fn wait_until(guard: &mut Self, signal: &Condvar, deadline: Instant) -> bool {
        guard.index.as_mut().is_some_and(|index| !signal.wait_until(index, deadline).timed_out())
    }

    /// Checks the index if it changed and a check is due. Takes no `self`, so that it cannot shadow a method of `Index`.
    fn check_invariants_if_due(guard: &mut Self) {
        #[cfg(test)]
        if guard.index.is_some() {
            let accesses = crate::tables::work::entries_accessed_by_this_thread() - guard.accesses_before;
            guard.of.longest_hold.fetch_max(accesses, Ordering::Relaxed);
        }
        let is_due = cfg!(debug_assertions) && guard.changed && !std::thread::panicking();
        let Some(index) = guard.index.as_deref().filter(|_| is_due) else {
            return;
        };
        let nodes = index.nodes.len();
        let check_credit = guard.of.check_credit.fetch_add(NODES_CHECKED_PER_CHANGE, Ordering::Relaxed);
        if nodes <= MAX_NODES_CHECKED_ON_EVERY_CHANGE || check_credit >= nodes {
            guard.of.check_credit.store(0, Ordering::Relaxed);
            assert_eq!(index.check(), [""; 0], "the index does not hold together after a change");
        }
    }
}

impl Drop for IndexLockGuard<'_> {
    fn drop(&mut self) {
        IndexLockGuard::check_invariants_if_due(self);
    }
}

impl Deref for IndexLockGuard<'_> {
    type Target = Index;

    fn deref(&self) -> &Index {
        self.index.as_deref().expect("it is there until the drop")
    }
}

impl DerefMut for IndexLockGuard<'_> {
    fn deref_mut(&mut self) -> &mut Index {
        self.changed = true;
        self.index.as_deref_mut().expect("it is there until the drop")
    }
}

/// Formats usage like `3 keys with 4096 bytes`.
fn format_usage(usage: Usage) -> String {
    format!("{} keys with {} bytes", usage.keys, usage.bytes)
}

impl Index {
    /// Recomputes every total and follows every link. Returns a sentence for each inconsistency.
    pub fn check(&self) -> Vec<String> {
        let mut found = Vec::new();
        let mut sums = RecomputedTotals::default();
        for slot in 2..self.nodes.len() as Slot {
            sums.add(self.at(slot));
            self.check_node(slot, &mut found);
        }
        self.check_totals(&sums, &mut found);
        self.check_lists(&mut found);
        found
    }

    /// Compares the index's counters with the sums over all its nodes.
    pub(in crate::store) fn check_totals(&self, sums: &RecomputedTotals, found: &mut Vec<String>) {
        self.check_usage_counters_against_nodes(sums, found);
        let directories = [sums.directories, sums.empty_directories, sums.directory_bytes];
        found.extend(self.describe_directory_count_mismatch(directories));
        found.extend(self.deadlines.describe_queue_length_mismatch());
        let RecomputedTotals { listed, in_directories, named, .. } = *sums;
        if (listed, sums.subdirectories) != (in_directories, sums.directories) {
            found.push(format!("directories list {listed} nodes, and {in_directories} are in one"));
        }
        if self.names.len() as u64 != named {
            found.push(format!(
                "the table of names has {} entries, and {named} nodes have names",
                self.names.len()
            ));
        }
        let keys = self.usage.keys.saturating_sub(self.hidden.keys);
        if self.order.len() as u64 != keys {
            found.push(format!("{} keys are in eviction order, and {keys} have names", self.order.len()));
        }
    }

    fn check_usage_counters_against_nodes(&self, of_nodes: &RecomputedTotals, found: &mut Vec<String>) {
        let with_hidden = |tenant: &TenantEntry| {
            let mut sum = of_nodes.tenants.get(&tenant.number()).copied().unwrap_or_default();
            sum.usage.add(tenant.hidden);
            sum.usage.bytes += self.attached.shadow_bytes(tenant.number());
            sum
        };
        let (sums, served): (Vec<TenantSums>, _) =
            (self.tenants.iter().map(with_hidden).collect(), of_nodes.served);
        let mut differ = |what: &str, is: String, counted: String| {
            if is != counted {
                found.push(format!("{what} {is}, but the accounting says {counted}"));
            }
        };
        let mut total = Usage { bytes: self.trash_bytes, keys: 0 };
        let mut pinned_bytes = 0;
        let mut reserved_bytes = 0;
        let keys = |n: u64| format!("{n} keys that take space");
        let pinned = |n: u64| format!("{n} pinned bytes");
        for (sum, tenant) in sums.iter().zip(self.tenants.iter()) {
            let tenant_has = format!("tenant {} has", tenant.tenant_epoch.tenant);
            differ(&tenant_has, format_usage(sum.usage), format_usage(tenant.usage));
            differ(&tenant_has, keys(sum.keys_with_bytes), keys(self.nonempty_key_count(tenant)));
            differ(&tenant_has, pinned(sum.pinned_bytes), pinned(tenant.pinned_bytes));
            total.add(sum.usage);
            pinned_bytes += sum.pinned_bytes;
            reserved_bytes += tenant.reserved_bytes;
        }
        differ("the store has", format_usage(total), format_usage(self.usage));
        differ("the store has", pinned(pinned_bytes), pinned(self.pinned_bytes));
        let held = self.tenants.iter().map(TenantEntry::protected_bytes).sum::<u64>();
        let bytes = |n: u64| format!("{n} bytes in reserve");
        differ("the tenants keep", bytes(held), bytes(self.protected_bytes));
        let bytes = |n: u64| format!("{n} bytes for values being published");
        differ("the tenants keep", bytes(reserved_bytes), bytes(self.reserved_bytes));
        differ("the attached directory serves", format_usage(served), format_usage(self.attached.served));
        let bytes = |n: u64| format!("{n} bytes");
        let unlinked = self.open.keys().map(|id| self.unlinked_bytes_of(*id)).sum();
        differ("deleted files that are still open hold", bytes(unlinked), bytes(self.unlinked_bytes));
    }

    /// Checks that a linked node is found by its name and listed by its parent, and that the eviction order and the expiry
    /// queue have the node only if they should.
    pub(in crate::store) fn check_node(&self, slot: Slot, found: &mut Vec<String>) {
        let node = self.at(slot);
        let id = self.id_of(slot);
        let is_key = node.state == NodeState::Linked && node.dir.is_none();
        match (self.order.contains(slot), is_key) {
            (true, false) => found.push(format!("node {slot} is in the eviction order but is not a key")),
            (false, true) => found.push(format!("node {slot} is a key but is not in the eviction order")),
            _ => {}
        }
        found.extend(if is_key && !node.pinned {
            self.deadlines.check_life_is_queued(id)
        } else {
            self.deadlines.check_has_no_life(id)
        });
        if node.state != NodeState::Linked || self.is_pathless_dir(slot) {
            return;
        }
        if self.entry(node.parent, &node.name) != Some(id) {
            found.push(format!("node {slot} is not found by its name"));
        }
        let listed = self.at(node.parent).dir.as_ref().and_then(|dir| dir.children.get(node.cookie));
        if listed != Some(slot) {
            found.push(format!("node {slot} is not listed by its directory"));
        }
        if is_key && self.find_key_in_alternate_location(self.parent_of(node), &node.name).is_some() {
            found.push(format!("the key of node {slot} has two nodes"));
        }
    }

    /// Follows every directory's listing, the eviction order and the expiry queue from end to end.
    fn check_lists(&self, found: &mut Vec<String>) {
        for (slot, dir) in self.linked_slots().filter_map(|slot| Some((slot, self.at(slot).dir.as_ref()?))) {
            let mut children = 0;
            let mut subdirs = 0;
            for child in dir.children.slots().map(|child| self.at(child)) {
                children += usize::from(child.state == NodeState::Linked && child.parent == slot);
                subdirs += u32::from(child.dir.is_some());
            }
            if (children, subdirs) != (dir.children.len(), dir.subdirs) {
                found.push(format!("the directory of node {slot} lists an entry that is not in it"));
            }
        }
        let listed = self.order.all().len();
        if listed != self.order.len() {
            found.push(format!("the eviction order lists {listed} of its {} keys", self.order.len()));
        }
        found.extend(self.check_retentions());
        let gone = self.deadlines.expiring_keys().filter(|id| self.get(*id).is_err());
        found.extend(gone.filter_map(|id| self.deadlines.check_has_no_life(id)));
    }
}
