//! Young keys: values that were just closed and may be about to be renamed. A victim search takes one only if no other
//! key can go.
//!
//! A key stops being young when it is renamed, or after [`limits::YOUNG`]. If more than half of all keys are young, the
//! oldest stop early. The policy orders young keys like any others. When a search for a victim meets one, the key is
//! *held*: taken out of the policy until it is used or stops being young, so that later searches need not step over it.

use std::collections::BTreeMap;
use std::time::Instant;

use hashbrown::HashMap;

use super::{Heat, SearchScope, Slot};
use crate::config::limits;
use crate::store::index::node::NodeId;
use crate::tables::SplitMap;

/// The eviction state of a key written too recently to be a normal victim.
#[derive(Debug, Clone, Copy)]
struct Entry {
    /// The key's position in the queues of young keys.
    sequence: u64,
    tenant: u32,
    since: Instant,
    /// The key's predecessor in its run.
    after: Option<NodeId>,
    /// Set while the key is taken out of the eviction policy, so that searches for a victim need not step over it. Holds
    /// the key's rank in the policy, and a sequence number that orders such keys by when they were taken out.
    held: Option<(Heat, u64)>,
}

/// The young keys. INVARIANT: each is once in `oldest_first` and once in its tenant's queue, under its sequence number.
#[derive(Debug, Default)]
pub(super) struct YoungKeys {
    entries: SplitMap<Slot, Entry>,
    oldest_first: BTreeMap<u64, Slot>,
    by_tenant: HashMap<u32, BTreeMap<u64, Slot>>,
    last_sequence: u64,
    held: usize,
}

impl YoungKeys {
    /// Makes a key young from `now` on.
    pub(super) fn insert(&mut self, slot: Slot, tenant: u32, after: Option<NodeId>, now: Instant) {
        self.remove(slot);
        self.last_sequence += 1;
        let sequence = self.last_sequence;
        self.entries.insert(slot, Entry { sequence, tenant, since: now, after, held: None });
        self.oldest_first.insert(sequence, slot);
        self.by_tenant.entry(tenant).or_default().insert(sequence, slot);
    }

    /// Makes a key no longer young. If the key had been taken out of the policy, returns what is needed to put it back:
    /// its rank and its predecessor in its run.
    pub(super) fn remove(&mut self, slot: Slot) -> Option<(Heat, Option<NodeId>)> {
        let Entry { sequence, tenant, after, held, .. } = self.entries.remove(&slot)?;
        self.oldest_first.remove(&sequence);
        if let Some(queue) = self.by_tenant.get_mut(&tenant) {
            queue.remove(&sequence);
            if queue.is_empty() {
                self.by_tenant.remove(&tenant);
            }
        }
        self.held -= usize::from(held.is_some());
        Some((held?.0, after))
    }

    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.entries.get(&slot).is_some()
    }

    /// Whether a young key is out of the policy.
    pub(super) fn is_held(&self, slot: Slot) -> bool {
        self.entries.get(&slot).is_some_and(|entry| entry.held.is_some())
    }

    /// Whether a key became young within the last [`limits::YOUNG`]. `contains` can stay true for longer, because old
    /// entries are dropped only at a close, and before a search for a victim.
    pub(super) fn is_fresh(&self, slot: Slot) -> bool {
        self.entries.get(&slot).is_some_and(|entry| entry.since.elapsed() <= limits::YOUNG)
    }

    /// Notes that a young key was taken out of the policy.
    pub(super) fn hold(&mut self, slot: Slot, heat: Heat) {
        if let Some(entry) = self.entries.get_mut(&slot) {
            self.last_sequence += 1;
            self.held += usize::from(entry.held.replace((heat, self.last_sequence)).is_none());
        }
    }

    /// Notes that a young key returns to the policy; it stays young. Returns its saved rank, or `None` if it was not
    /// taken out.
    pub(super) fn release(&mut self, slot: Slot) -> Option<Heat> {
        let (heat, _) = self.entries.get_mut(&slot)?.held.take()?;
        self.held -= 1;
        Some(heat)
    }

    /// Returns the next key that should stop being young, with its tenant: the oldest young key if its time is up, or
    /// else the scope's oldest if too many of the scope's keys are young. `keys` is the number of keys in the scope.
    pub(super) fn next_expired(&self, scope: SearchScope, keys: u64, now: Instant) -> Option<(Slot, u32)> {
        let first = |queue: &BTreeMap<u64, Slot>| {
            let slot = *queue.values().next()?;
            self.entries.get(&slot).map(|entry| (slot, entry))
        };
        let is_old = |(_, entry): &(Slot, &Entry)| now.saturating_duration_since(entry.since) > limits::YOUNG;
        let too_many = |queue: &&BTreeMap<u64, Slot>| {
            let most = if keys < limits::FEWEST_WITH_YOUNG { 0 } else { keys / 2 };
            queue.len() as u64 > most
        };
        let old = first(&self.oldest_first).filter(is_old);
        let expired = old.or_else(|| self.queue(scope).filter(too_many).and_then(first));
        expired.map(|(slot, entry)| (slot, entry.tenant))
    }

    fn queue(&self, scope: SearchScope) -> Option<&BTreeMap<u64, Slot>> {
        scope.map_or(Some(&self.oldest_first), |tenant| self.by_tenant.get(&tenant))
    }

    /// The young keys of a scope, oldest first.
    pub(super) fn in_scope(&self, scope: SearchScope) -> impl Iterator<Item = Slot> + '_ {
        self.queue(scope).into_iter().flat_map(BTreeMap::values).copied()
    }

    /// The young keys that are out of the policy, in the order in which they were taken out.
    pub(super) fn all_held(&self) -> Vec<(Slot, Heat)> {
        if self.held == 0 {
            return Vec::new();
        }
        let held = self.entries.iter().filter_map(|(slot, entry)| Some((entry.held?, *slot)));
        let mut held: Vec<_> = held.map(|((heat, met), slot)| (met, slot, heat)).collect();
        held.sort_unstable_by_key(|(met, ..)| *met);
        held.into_iter().map(|(_, slot, heat)| (slot, heat)).collect()
    }

    /// The number of young keys that are out of the policy.
    pub(super) fn held_len(&self) -> usize {
        self.held
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn of(young: &YoungKeys, scope: SearchScope) -> Vec<Slot> {
        young.in_scope(scope).collect()
    }

    #[test]
    fn the_oldest_keys_expire_by_age_or_when_too_many_are_young() {
        let (mut young, begin) = (YoungKeys::default(), Instant::now());
        for (slot, tenant) in [(7, 1), (3, 2), (5, 1), (9, 1)] {
            young.insert(slot, tenant, None, begin);
        }
        assert_eq!((of(&young, None), of(&young, Some(1))), (vec![7, 3, 5, 9], vec![7, 5, 9]));
        assert_eq!(young.next_expired(None, 8, begin), None, "half of all");
        assert_eq!(young.next_expired(None, 7, begin), Some((7, 1)));
        assert_eq!(young.next_expired(Some(1), 5, begin), Some((7, 1)));
        assert_eq!(young.next_expired(Some(2), 4, begin), None);
        assert_eq!(young.next_expired(Some(2), 3, begin), Some((3, 2)), "in a store of few keys");
        let later = begin + limits::YOUNG + Duration::from_millis(1);
        young.insert(4, 2, None, later);
        assert_eq!(young.next_expired(Some(2), 1000, later), Some((7, 1)), "in any scope");
        for slot in [7, 3, 5, 9] {
            young.remove(slot);
        }
        assert_eq!(young.next_expired(None, 1000, later), None);
        assert_eq!((young.contains(4), young.contains(7), young.by_tenant.len()), (true, false, 1));
    }

    #[test]
    fn what_is_held_is_counted_and_given_back_once() {
        let (mut young, now, heat) = (YoungKeys::default(), Instant::now(), Heat::new(1, 3));
        young.insert(1, 1, Some(NodeId(8)), now);
        young.insert(2, 1, None, now);
        young.hold(1, heat);
        young.hold(6, heat);
        assert_eq!((young.all_held(), young.held_len()), (vec![(1, heat)], 1));
        assert_eq!((young.release(1), young.release(1), young.contains(1)), (Some(heat), None, true));
        young.hold(1, heat);
        assert_eq!((young.remove(1), young.remove(1)), (Some((heat, Some(NodeId(8)))), None));
        assert_eq!((young.remove(2), young.held_len()), (None, 0));
    }
}
