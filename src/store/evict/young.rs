//! Values that were finished a moment ago and may have their name yet to come: programs write a temporary file, close it
//! and rename it. No search takes one of them while another key can go, whatever place the policy gives it.
//!
//! That ends with the rename, after [`limits::YOUNG`], and for the oldest of them while they are more than half of the keys. The
//! policy has them like any other key. One that a search meets there is *held*: out of the policy, so that the next
//! search need not step over it, until it is used or no longer young.

use std::collections::BTreeMap;
use std::time::Instant;

use hashbrown::HashMap;

use super::{Heat, SearchScope, Slot};
use crate::config::limits;
use crate::store::index::node::NodeId;

/// One of them.
#[derive(Debug, Clone, Copy)]
struct Mark {
    /// Its place in the queues.
    stamp: u64,
    tenant: u32,
    since: Instant,
    /// The key before it in its run.
    after: Option<NodeId>,
    /// How it was used, and when a search met it, while it is held.
    held: Option<(Heat, u64)>,
}

/// All of them. INVARIANT: each is in the queue of all and in that of its tenant, once, by its stamp.
#[derive(Debug, Default)]
pub(super) struct Young {
    marks: HashMap<Slot, Mark>,
    oldest_first: BTreeMap<u64, Slot>,
    by_tenant: HashMap<u32, BTreeMap<u64, Slot>>,
    next_stamp: u64,
    held: usize,
}

impl Young {
    /// A value was finished.
    pub(super) fn enter(&mut self, slot: Slot, tenant: u32, after: Option<NodeId>, now: Instant) {
        self.leave(slot);
        self.next_stamp += 1;
        let stamp = self.next_stamp;
        self.marks.insert(slot, Mark { stamp, tenant, since: now, after, held: None });
        self.oldest_first.insert(stamp, slot);
        self.by_tenant.entry(tenant).or_default().insert(stamp, slot);
    }

    /// It is as any other key now, or gone; how it was used, and the key before it, where it was held.
    pub(super) fn leave(&mut self, slot: Slot) -> Option<(Heat, Option<NodeId>)> {
        let Mark { stamp, tenant, after, held, .. } = self.marks.remove(&slot)?;
        self.oldest_first.remove(&stamp);
        if let Some(queue) = self.by_tenant.get_mut(&tenant) {
            queue.remove(&stamp);
            if queue.is_empty() {
                self.by_tenant.remove(&tenant);
            }
        }
        self.held -= usize::from(held.is_some());
        Some((held?.0, after))
    }

    pub(super) fn has(&self, slot: Slot) -> bool {
        self.marks.contains_key(&slot)
    }

    /// Whether it is young by the clock too: a mark stays until something looks for old ones.
    pub(super) fn is_fresh(&self, slot: Slot) -> bool {
        self.marks.get(&slot).is_some_and(|mark| mark.since.elapsed() <= limits::YOUNG)
    }

    /// The policy has it no more.
    pub(super) fn hold(&mut self, slot: Slot, heat: Heat) {
        if let Some(mark) = self.marks.get_mut(&slot) {
            self.next_stamp += 1;
            self.held += usize::from(mark.held.replace((heat, self.next_stamp)).is_none());
        }
    }

    /// The policy has it again, and it stays young.
    pub(super) fn let_go(&mut self, slot: Slot) -> Option<Heat> {
        let (heat, _) = self.marks.get_mut(&slot)?.held.take()?;
        self.held -= 1;
        Some(heat)
    }

    /// The oldest that is young no longer among so many keys of a scope, and its tenant.
    pub(super) fn grown_up(&self, scope: SearchScope, keys: u64, now: Instant) -> Option<(Slot, u32)> {
        let first = |queue: &BTreeMap<u64, Slot>| {
            let slot = *queue.values().next()?;
            self.marks.get(&slot).map(|mark| (slot, mark))
        };
        let is_old = |(_, mark): &(Slot, &Mark)| now.saturating_duration_since(mark.since) > limits::YOUNG;
        let too_many = |queue: &&BTreeMap<u64, Slot>| {
            let most = if keys < limits::FEWEST_WITH_YOUNG { 0 } else { keys / 2 };
            queue.len() as u64 > most
        };
        let old = first(&self.oldest_first).filter(is_old);
        let grown_up = old.or_else(|| self.queue(scope).filter(too_many).and_then(first));
        grown_up.map(|(slot, mark)| (slot, mark.tenant))
    }

    fn queue(&self, scope: SearchScope) -> Option<&BTreeMap<u64, Slot>> {
        scope.map_or(Some(&self.oldest_first), |tenant| self.by_tenant.get(&tenant))
    }

    /// Those of a scope, the oldest first.
    pub(super) fn of(&self, scope: SearchScope) -> impl Iterator<Item = Slot> + '_ {
        self.queue(scope).into_iter().flat_map(BTreeMap::values).copied()
    }

    /// What the policy does not have, in the order in which it had them.
    pub(super) fn all_held(&self) -> Vec<(Slot, Heat)> {
        if self.held == 0 {
            return Vec::new();
        }
        let held = self.marks.iter().filter_map(|(slot, mark)| Some((mark.held?, *slot)));
        let mut held: Vec<_> = held.map(|((heat, met), slot)| (met, slot, heat)).collect();
        held.sort_unstable_by_key(|(met, ..)| *met);
        held.into_iter().map(|(_, slot, heat)| (slot, heat)).collect()
    }

    /// How many that are.
    pub(super) fn held_len(&self) -> usize {
        self.held
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn of(young: &Young, scope: SearchScope) -> Vec<Slot> {
        young.of(scope).collect()
    }

    #[test]
    fn the_oldest_grow_up_first_after_a_time_or_where_they_are_too_many() {
        let (mut young, begin) = (Young::default(), Instant::now());
        for (slot, tenant) in [(7, 1), (3, 2), (5, 1), (9, 1)] {
            young.enter(slot, tenant, None, begin);
        }
        assert_eq!((of(&young, None), of(&young, Some(1))), (vec![7, 3, 5, 9], vec![7, 5, 9]));
        assert_eq!(young.grown_up(None, 8, begin), None, "half of all");
        assert_eq!(young.grown_up(None, 7, begin), Some((7, 1)));
        assert_eq!(young.grown_up(Some(1), 5, begin), Some((7, 1)));
        assert_eq!(young.grown_up(Some(2), 4, begin), None);
        assert_eq!(young.grown_up(Some(2), 3, begin), Some((3, 2)), "in a store of few keys");
        let later = begin + limits::YOUNG + Duration::from_millis(1);
        young.enter(4, 2, None, later);
        assert_eq!(young.grown_up(Some(2), 1000, later), Some((7, 1)), "whoever asks");
        for slot in [7, 3, 5, 9] {
            young.leave(slot);
        }
        assert_eq!(young.grown_up(None, 1000, later), None);
        assert_eq!((young.has(4), young.has(7), young.by_tenant.len()), (true, false, 1));
    }

    #[test]
    fn what_is_held_is_counted_and_given_back_once() {
        let (mut young, now, heat) = (Young::default(), Instant::now(), Heat::new(1, 3));
        young.enter(1, 1, Some(NodeId(8)), now);
        young.enter(2, 1, None, now);
        young.hold(1, heat);
        young.hold(6, heat);
        assert_eq!((young.all_held(), young.held_len()), (vec![(1, heat)], 1));
        assert_eq!((young.let_go(1), young.let_go(1), young.has(1)), (Some(heat), None, true));
        young.hold(1, heat);
        assert_eq!((young.leave(1), young.leave(1)), (Some((heat, Some(NodeId(8)))), None));
        assert_eq!((young.leave(2), young.held_len()), (None, 0));
    }
}
