//! Checks the index's invariants by recomputing them from its nodes.
//!
//! In debug builds, the check runs when the index is unlocked after a change. In release builds it runs only on request
//! ([`Store::check`], `fencefs status --check`).

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicUsize, Ordering};

use super::tenant_entry::{TenantEntry, Usage};
use super::{Index, NodeState, ROOT, Source};
use crate::store::Store;
use crate::sync::{Mutex, MutexGuard};

/// An index with at most this many nodes is checked after every change.
const SMALL: usize = 64;
/// Sets how often a larger index is checked: with N nodes, once in every N / `NODES_A_CHANGE` changes. Checking after
/// every change would make tests with many keys slow.
const NODES_A_CHANGE: usize = 4;

/// The index behind its lock. Debug builds check the index's invariants on unlock.
pub(in crate::store) struct Checked {
    index: Mutex<Index>,
    /// Spaces out the checks of a large index. Each change adds `NODES_A_CHANGE`, and the next check is due when the sum
    /// reaches the number of nodes.
    paid: AtomicUsize,
}

/// Exclusive access to the index, until the guard is dropped.
pub(in crate::store) struct Guard<'a> {
    /// `None` only while the guard is being released.
    index: Option<MutexGuard<'a, Index>>,
    paid: &'a AtomicUsize,
    changed: bool,
}

impl Checked {
    pub(in crate::store) fn new(index: Index) -> Checked {
        Checked { index: Mutex::new(index), paid: AtomicUsize::new(0) }
    }

    pub(in crate::store) fn lock(&self) -> Guard<'_> {
        Guard { index: Some(self.index.lock()), paid: &self.paid, changed: false }
    }
}

impl Guard<'_> {
    /// Releases the lock and hands it to a waiting thread, like `MutexGuard::unlock_fair`.
    pub(in crate::store) fn unlock_fair(mut guard: Self) {
        Guard::verify(&mut guard);
        if let Some(index) = guard.index.take() {
            MutexGuard::unlock_fair(index);
        }
    }

    /// Checks the index if it changed and a check is due. Takes no `self`, so that it cannot shadow a method
    /// of `Index`.
    fn verify(guard: &mut Self) {
        let is_due = cfg!(debug_assertions) && guard.changed && !std::thread::panicking();
        let Some(index) = guard.index.as_deref().filter(|_| is_due) else {
            return;
        };
        let (nodes, paid) = (index.nodes.len(), guard.paid.fetch_add(NODES_A_CHANGE, Ordering::Relaxed));
        if nodes <= SMALL || paid >= nodes {
            guard.paid.store(0, Ordering::Relaxed);
            assert_eq!(index.check(), [""; 0], "the index does not hold together after a change");
        }
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        Guard::verify(self);
    }
}

impl Deref for Guard<'_> {
    type Target = Index;

    fn deref(&self) -> &Index {
        self.index.as_deref().expect("it is there until the drop")
    }
}

impl DerefMut for Guard<'_> {
    fn deref_mut(&mut self) -> &mut Index {
        self.changed = true;
        self.index.as_deref_mut().expect("it is there until the drop")
    }
}

impl Store {
    /// Checks the index's totals and links, and returns a sentence for each inconsistency. Blocks all other
    /// operations meanwhile: a fraction of a second for a million keys.
    pub fn check(&self) -> Vec<String> {
        self.index.lock().check()
    }

    /// Corrupts a tenant's key count, for tests of [`Store::check`].
    #[cfg(test)]
    pub(crate) fn miscount(&self, tenant: crate::key::Tenant) {
        let mut index = self.index.lock();
        let entry = index.tenants.iter_mut().find(|t| t.home.tenant == tenant);
        entry.expect("the tenant is there").usage.keys += 1;
        index.changed = false;
    }
}

/// A tenant's totals, recomputed from its nodes.
#[derive(Default, Clone, Copy)]
struct Sum {
    usage: Usage,
    pinned_bytes: u64,
}

/// Formats usage like `3 keys with 4096 bytes`.
fn amount(usage: Usage) -> String {
    format!("{} keys with {} bytes", usage.keys, usage.bytes)
}

impl Index {
    /// Recomputes every total and follows every link. Returns a sentence for each inconsistency.
    pub fn check(&self) -> Vec<String> {
        let mut found = Vec::new();
        self.check_sums(&mut found);
        self.check_names(&mut found);
        self.check_order(&mut found);
        found.extend(self.check_directories());
        found.extend(self.deadlines.check(|id| self.linked(id).is_ok_and(|n| n.dir.is_none() && !n.pinned)));
        found
    }

    fn check_sums(&self, found: &mut Vec<String>) {
        let hidden = |t: &TenantEntry| (t.home.number, Sum { usage: t.hidden, pinned_bytes: 0 });
        let mut sums: BTreeMap<u32, Sum> = self.tenants.iter().map(hidden).collect();
        for (&number, sum) in &mut sums {
            sum.usage.bytes += self.attached.shadow_bytes(number);
        }
        let mut served = Usage::default();
        for node in self.linked_slots().map(|slot| self.at(slot)) {
            let Some(sum) = sums.get_mut(&node.tenant) else { continue };
            let bytes = node.blocks * 512;
            sum.usage.bytes += bytes;
            sum.usage.keys += u64::from(node.dir.is_none());
            sum.pinned_bytes += if node.pinned { bytes } else { 0 };
            if node.content.source == Source::Attached {
                served = Usage { bytes: served.bytes + bytes, keys: served.keys + 1 };
            }
        }
        let mut differ = |what: &str, is: String, counted: String| {
            if is != counted {
                found.push(format!("{what} {is}, but the accounting says {counted}"));
            }
        };
        let mut total = Usage { bytes: self.trash_bytes, keys: 0 };
        let (mut pinned_bytes, mut reserved_bytes) = (0, 0);
        for (sum, tenant) in sums.values().zip(self.tenants.iter()) {
            let name = &tenant.home.tenant;
            differ(&format!("tenant {name} has"), amount(sum.usage), amount(tenant.usage));
            let bytes = |n: u64| format!("{n} pinned bytes");
            differ(&format!("tenant {name} has"), bytes(sum.pinned_bytes), bytes(tenant.pinned_bytes));
            total = Usage { bytes: total.bytes + sum.usage.bytes, keys: total.keys + sum.usage.keys };
            pinned_bytes += sum.pinned_bytes;
            reserved_bytes += tenant.reserved_bytes;
        }
        differ("the store has", amount(total), amount(self.usage));
        let bytes = |n: u64| format!("{n} pinned bytes");
        differ("the store has", bytes(pinned_bytes), bytes(self.pinned_bytes));
        let held = self.tenants.iter().map(TenantEntry::held_bytes).sum::<u64>();
        let bytes = |n: u64| format!("{n} bytes in reserve");
        differ("the tenants keep", bytes(held), bytes(self.held_bytes));
        let bytes = |n: u64| format!("{n} bytes for values being published");
        differ("the tenants keep", bytes(reserved_bytes), bytes(self.reserved_bytes));
        differ("the attached directory serves", amount(served), amount(self.attached.served));
        let bytes = |n: u64| format!("{n} bytes");
        let nameless = self.open.keys().map(|id| self.nameless_bytes_of(*id)).sum();
        differ("deleted files that are still open hold", bytes(nameless), bytes(self.nameless_bytes));
    }

    /// Checks that each linked node is found by its name, and is listed by its parent and no other directory.
    fn check_names(&self, found: &mut Vec<String>) {
        let (mut linked, mut listed) = (0, 0);
        for slot in self.linked_slots() {
            let node = self.at(slot);
            if let Some(dir) = &node.dir {
                let (mut children, mut subdirs) = (0, 0);
                for child in dir.children.slots().map(|child| self.at(child)) {
                    children += usize::from(child.state == NodeState::Linked && child.parent == slot);
                    subdirs += u32::from(child.dir.is_some());
                }
                if (children, subdirs) != (dir.children.slots().count(), dir.subdirs) {
                    found.push(format!("the directory of node {slot} lists an entry that is not in it"));
                }
                listed += children;
            }
            if self.is_pathless_dir(slot) {
                continue;
            }
            linked += usize::from(node.parent != ROOT.slot());
            if self.entry(node.parent, &node.name) != Some(self.id_of(slot)) {
                found.push(format!("node {slot} is not found by its name"));
            }
            if node.dir.is_none() && self.elsewhere(self.parent_of(node), &node.name).is_some() {
                found.push(format!("the key of node {slot} has two nodes"));
            }
        }
        if listed != linked {
            found.push(format!("directories list {listed} nodes, and {linked} are in one"));
        }
    }

    /// Checks that the eviction order holds exactly the linked keys.
    fn check_order(&self, found: &mut Vec<String>) {
        let order = self.order.all();
        for (slot, _) in &order {
            if !self
                .nodes
                .get(*slot as usize)
                .is_some_and(|n| n.state == NodeState::Linked && n.dir.is_none())
            {
                found.push(format!("node {slot} is in the eviction order but is not a key"));
            }
        }
        let named = self.usage.keys.saturating_sub(self.hidden.keys);
        if order.len() as u64 != named || self.order.len() != order.len() {
            found.push(format!("{} keys are in eviction order, and {named} have names", order.len()));
        }
    }
}
