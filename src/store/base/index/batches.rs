//! Walks over the index that hold its lock for one batch at a time, so that no request waits for a whole walk.
//!
//! The lock is free while the caller handles an item. A node that exists throughout a walk and does not move is found once.

use super::check::{CheckedIndexLock, IndexLockGuard};
use super::{Index, Node, NodeId};
use crate::config::limits;
use crate::store::base::policy::{EvictionOrderCursor, Heat, Slot};
use crate::tables::SparseArray;

impl CheckedIndexLock {
    /// Yields the items that `batch` adds. Calls it under the lock whenever more are needed, until it returns true.
    fn iterate_locking_per_batch<T>(
        &self,
        mut batch: impl FnMut(&mut IndexLockGuard<'_>, &mut Vec<T>) -> bool,
    ) -> impl Iterator<Item = T> {
        let mut has_ended = false;
        let next_batch = move || {
            if has_ended {
                return None;
            }
            let mut index = self.lock();
            let mut items = Vec::new();
            has_ended = batch(&mut index, &mut items);
            IndexLockGuard::unlock_fair(index);
            Some(items)
        };
        std::iter::from_fn(next_batch).flatten()
    }

    /// The nodes below the root, in any state, for which `select` holds.
    pub(in crate::store) fn nodes_where(
        &self,
        select: impl Fn(&Node) -> bool,
    ) -> impl Iterator<Item = NodeId> {
        let mut next = 2;
        self.iterate_locking_per_batch(move |index, found| {
            let slots = next as Slot..index.nodes.len().min(next + limits::NODES_VISITED_PER_LOCK) as Slot;
            next = slots.end as usize;
            found.extend(slots.filter(|slot| select(index.at(*slot))).map(|slot| index.id_of(slot)));
            next == index.nodes.len()
        })
    }

    /// The entries of the directory `dir` for which `select` holds, in the order of its listing.
    pub(super) fn entries_where(
        &self,
        dir: NodeId,
        select: impl Fn(&Node) -> bool,
    ) -> impl Iterator<Item = NodeId> {
        let mut last_cookie = 0;
        self.iterate_locking_per_batch(move |index, found| {
            let Ok(dir) = index.dir(dir) else { return true };
            let mut entries = dir.children.behind(last_cookie);
            for (cookie, slot) in entries.by_ref().take(limits::NODES_VISITED_PER_LOCK) {
                last_cookie = cookie;
                found.extend(select(index.at(slot)).then(|| index.id_of(slot)));
            }
            entries.next().is_none()
        })
    }

    /// All entries of the directory `dir`.
    pub(in crate::store) fn entries(&self, dir: NodeId) -> impl Iterator<Item = NodeId> {
        self.entries_where(dir, |_| true)
    }

    /// The subdirectories of `dir`. A subdirectory that is created during the call may be missing from the result.
    pub(in crate::store) fn subdirectories(&self, dir: NodeId) -> Vec<NodeId> {
        let count = self.lock().dir(dir).map_or(0, |dir| dir.subdirs as usize);
        self.entries_where(dir, |node| node.dir.is_some()).take(count).collect()
    }

    /// Yields the result of `describe` for each key, in the order of eviction. A key that is used during the walk may be
    /// left out, but no key is repeated.
    pub(in crate::store) fn map_keys_in_eviction_order<T>(
        &self,
        describe: impl Fn(&Index, NodeId, Heat) -> Option<T>,
    ) -> impl Iterator<Item = T> {
        let mut walk = EvictionOrderCursor::default();
        let mut seen = SparseArray::<u64>::default();
        self.iterate_locking_per_batch(move |index, found| {
            let mut slots = Vec::new();
            let has_ended = index.order.list_next_slots(&mut walk, limits::ORDERED_AT_ONCE, &mut slots);
            for (slot, heat) in slots {
                let bits = seen.get_mut_or_default(slot as usize / 64);
                let bit = 1 << (slot % 64);
                if std::mem::replace(bits, *bits | bit) & bit == 0 {
                    found.extend(describe(index, index.id_of(slot), heat));
                }
            }
            has_ended
        })
    }
}
