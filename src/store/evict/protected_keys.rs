//! Keys that a search for a victim *set aside*: took out of the eviction policy, because their tenant's reserve protects
//! them. They wait in one queue for each tenant until they are used or removed. Once a key loses the protection, it is
//! evicted before any key of the policy.

use std::collections::VecDeque;

use hashbrown::HashMap;

use super::{Heat, Slot};

/// The eviction state of a key that was taken out of the policy because its tenant's reserve protects it.
#[derive(Debug, Clone, Copy)]
struct Entry {
    /// Matches this entry to its item in the tenant's queue. A queue item with the same slot but another sequence number
    /// is left over from an earlier time, and is ignored.
    sequence: u32,
    tenant: u32,
    heat: Heat,
}

/// The keys that were taken out of the policy because a reserve protects them. A key that leaves is not deleted from its
/// tenant's queue at once: its item there becomes stale. INVARIANT: each key has one live item in its tenant's queue, and
/// a queue has at most twice as many stale items as live ones.
#[derive(Debug, Default)]
pub(super) struct ProtectedKeys {
    entries: HashMap<Slot, Entry>,
    queues: HashMap<u32, Queue>,
    last_sequence: u32,
}

#[derive(Debug, Default)]
struct Queue {
    coldest_first: VecDeque<(Slot, u32)>,
    live: usize,
}

impl ProtectedKeys {
    /// Adds a protected key at the back of its tenant's queue. `heat` is kept for the key's return to the policy.
    pub(super) fn put(&mut self, tenant: u32, slot: Slot, heat: Heat) {
        self.last_sequence = self.last_sequence.wrapping_add(1);
        let sequence = self.last_sequence;
        self.entries.insert(slot, Entry { sequence, tenant, heat });
        let queue = self.queues.entry(tenant).or_default();
        queue.coldest_first.push_back((slot, sequence));
        queue.live += 1;
    }

    /// Removes a key and returns the rank that it had in the policy. `None` if the key is not here.
    pub(super) fn take(&mut self, slot: Slot) -> Option<Heat> {
        let Entry { tenant, heat, .. } = self.entries.remove(&slot)?;
        if let Some(queue) = self.queues.get_mut(&tenant) {
            queue.live -= 1;
            if queue.live == 0 {
                self.queues.remove(&tenant);
            } else if queue.coldest_first.len() > 3 * queue.live {
                let entries = &self.entries;
                queue
                    .coldest_first
                    .retain(|(slot, sequence)| entries.get(slot).is_some_and(|e| e.sequence == *sequence));
            }
        }
        Some(heat)
    }

    /// A tenant's keys, coldest first.
    pub(super) fn of_tenant(&self, tenant: u32) -> impl Iterator<Item = Slot> + '_ {
        let items = self.queues.get(&tenant).into_iter().flat_map(|q| &q.coldest_first);
        let is_live =
            |(slot, sequence): &&(Slot, u32)| self.entries.get(slot).is_some_and(|e| e.sequence == *sequence);
        items.filter(is_live).map(|(slot, _)| *slot)
    }

    /// All keys, tenant by tenant and coldest first.
    pub(super) fn all(&self) -> Vec<(Slot, Heat)> {
        let mut tenants: Vec<u32> = self.queues.keys().copied().collect();
        tenants.sort_unstable();
        let slots = tenants.iter().flat_map(|tenant| self.of_tenant(*tenant));
        slots.filter_map(|slot| Some((slot, self.entries.get(&slot)?.heat))).collect()
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tenant_has_a_fifo_queue() {
        let heat = Heat::new(1, 3);
        let mut protected = ProtectedKeys::default();
        for (tenant, slot) in [(2, 9), (1, 5), (2, 4), (1, 6)] {
            protected.put(tenant, slot, heat);
        }
        assert_eq!(protected.all(), [(5, heat), (6, heat), (9, heat), (4, heat)]);
        assert_eq!((protected.take(9), protected.take(9), protected.take(7)), (Some(heat), None, None));
        // Slot 9's earlier item is still in the queue, but is stale and must not be listed.
        protected.put(2, 9, heat);
        assert_eq!(protected.of_tenant(2).collect::<Vec<_>>(), [4, 9]);
        assert_eq!(protected.len(), 4);
    }

    #[test]
    fn stale_entries_are_few() {
        let mut protected = ProtectedKeys::default();
        protected.put(1, 1, Heat::default());
        for _ in 0..1000 {
            protected.put(1, 2, Heat::default());
            protected.take(2);
        }
        assert!(protected.queues[&1].coldest_first.len() <= 4);
        assert_eq!(protected.of_tenant(1).collect::<Vec<_>>(), [1]);
        protected.take(1);
        assert!(protected.queues.is_empty());
    }
}
