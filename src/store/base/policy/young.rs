//! Young keys: values that were just closed and may be about to be renamed. A victim search takes one only if no other
//! key can go.
//!
//! A key stops being young when it is renamed, or after [`limits::YOUNG`]. A temporary file is known to await a rename, so
//! it stays young for [`limits::TEMP_FILE_EVICTION_GRACE`], and comes after all other young keys. A start recognises such a file by
//! its name, and makes it young again. If young keys make up more than half of their tenant, those first in
//! line stop being young early.
//!
//! The policy orders young keys like any others. When a search for a victim meets one, the key is *parked*: taken out of
//! the policy until it is used or stops being young, so that later searches need not step over it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hashbrown::HashMap;

use super::node_id::NodeId;
use super::{Heat, SearchScope, Slot};
use crate::config::limits;
use crate::key::TenantNumber;
use crate::tables::SplitMap;

/// Why a key is evicted last for now: it was just closed, or has a temporary name. An earlier variant is evicted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EvictLastReason {
    Closed,
    Temporary,
}

impl EvictLastReason {
    fn protection_duration(self) -> Duration {
        match self {
            EvictLastReason::Closed => limits::YOUNG,
            EvictLastReason::Temporary => limits::TEMP_FILE_EVICTION_GRACE,
        }
    }

    /// How many of a scope's `keys` may be protected as just closed. Above that number, a key of this kind loses its
    /// protection early. A few temporary files are always protected: a large one may have evicted nearly all other keys,
    /// and still awaits its rename.
    fn max_protected_keys_among(self, keys: u64) -> u64 {
        match self {
            EvictLastReason::Closed if keys < limits::FEWEST_WITH_YOUNG => 0,
            EvictLastReason::Closed => keys / 2,
            EvictLastReason::Temporary => (keys / 2).max(limits::FEWEST_WITH_YOUNG),
        }
    }
}

/// A key's position in the queues of recently closed keys: the reason for its protection, and a sequence number.
type RecentlyClosedQueuePosition = (EvictLastReason, u64);

/// The eviction state of a key written too recently to be a normal victim.
#[derive(Debug, Clone, Copy)]
struct RecentlyClosedKey {
    position: RecentlyClosedQueuePosition,
    tenant: TenantNumber,
    since: Instant,
    /// The key that the same process used before this one, next to which this key is placed in the eviction order.
    after: Option<NodeId>,
    /// Set while the key is taken out of the eviction policy, so that searches for a victim need not step over it. Holds
    /// the key's rank in the policy, and a sequence number that orders such keys by when they were taken out.
    parked: Option<(Heat, u64)>,
}

/// The recently closed keys. INVARIANT: each is once in `all` and once in its tenant's queue, under its position.
#[derive(Debug, Default)]
pub(super) struct RecentlyClosedKeys {
    entries: SplitMap<Slot, RecentlyClosedKey>,
    all: BTreeMap<RecentlyClosedQueuePosition, Slot>,
    by_tenant: HashMap<TenantNumber, BTreeMap<RecentlyClosedQueuePosition, Slot>>,
    last_sequence: u64,
    parked: usize,
}

tables!(RecentlyClosedKeys { entries, all, by_tenant });

impl RecentlyClosedKeys {
    pub(super) fn insert(
        &mut self,
        slot: Slot,
        tenant: TenantNumber,
        youth: EvictLastReason,
        after: Option<NodeId>,
        now: Instant,
    ) {
        self.remove(slot);
        self.last_sequence += 1;
        let position = (youth, self.last_sequence);
        self.entries.insert(slot, RecentlyClosedKey { position, tenant, since: now, after, parked: None });
        self.all.insert(position, slot);
        self.by_tenant.entry(tenant).or_default().insert(position, slot);
    }

    /// The key that the same process used before this recently closed key.
    pub(super) fn predecessor(&self, slot: Slot) -> Option<NodeId> {
        self.entries.get(&slot)?.after
    }

    /// Ends a recently closed key's protection. If the key had been taken out of the policy, returns what is needed to put
    /// it back: its rank, and the key that the same process used before it.
    pub(super) fn remove(&mut self, slot: Slot) -> Option<(Heat, Option<NodeId>)> {
        let RecentlyClosedKey { position, tenant, after, parked, .. } = self.entries.remove(&slot)?;
        self.all.remove(&position);
        if let Some(queue) = self.by_tenant.get_mut(&tenant) {
            queue.remove(&position);
            if queue.is_empty() {
                self.by_tenant.remove(&tenant);
            }
        }
        self.parked -= usize::from(parked.is_some());
        Some((parked?.0, after))
    }

    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.entries.get(&slot).is_some()
    }

    /// Whether a recently closed key has been taken out of the eviction policy, so that searches need not step over it.
    pub(super) fn is_taken_out_of_eviction_policy(&self, slot: Slot) -> bool {
        self.entries.get(&slot).is_some_and(|entry| entry.parked.is_some())
    }

    /// Whether a key was added within the last [`limits::YOUNG`]. `contains` can stay true for longer, because old entries
    /// are dropped only at a close, and before a search for a victim.
    pub(super) fn is_within_protection_period(&self, slot: Slot) -> bool {
        self.entries.get(&slot).is_some_and(|entry| entry.since.elapsed() <= limits::YOUNG)
    }

    /// Notes that a recently closed key was taken out of the eviction policy, where it had the rank `heat`.
    pub(super) fn mark_out_of_policy(&mut self, slot: Slot, heat: Heat) {
        if let Some(entry) = self.entries.get_mut(&slot) {
            self.last_sequence += 1;
            self.parked += usize::from(entry.parked.replace((heat, self.last_sequence)).is_none());
        }
    }

    /// Notes that a key returns to the eviction policy, still protected. Returns its saved rank if it had been taken out.
    pub(super) fn mark_back_in_policy(&mut self, slot: Slot) -> Option<Heat> {
        let (heat, _) = self.entries.get_mut(&slot)?.parked.take()?;
        self.parked -= 1;
        Some(heat)
    }

    /// Returns the next key that should become a normal candidate for eviction, with its tenant: one whose time is up, or
    /// else the scope's first if too many of the scope's keys are protected. `keys` is the number of keys in the scope.
    pub(super) fn next_key_to_unprotect(
        &self,
        scope: SearchScope,
        keys: u64,
        now: Instant,
    ) -> Option<(Slot, TenantNumber)> {
        let first_from = |queue: &BTreeMap<RecentlyClosedQueuePosition, Slot>, youth| {
            let (_, slot) = queue.range((youth, 0)..).next()?;
            self.entries.get(slot).map(|entry| (*slot, entry))
        };
        let first = |queue| first_from(queue, EvictLastReason::Closed);
        let is_old = |(_, entry): &(Slot, &RecentlyClosedKey)| {
            let (youth, _) = entry.position;
            now.saturating_duration_since(entry.since) > youth.protection_duration()
        };
        let too_many = |queue: &&BTreeMap<RecentlyClosedQueuePosition, Slot>| {
            queue
                .keys()
                .next()
                .is_some_and(|(youth, _)| queue.len() as u64 > youth.max_protected_keys_among(keys))
        };
        let mut oldest = [EvictLastReason::Closed, EvictLastReason::Temporary]
            .into_iter()
            .filter_map(|youth| first_from(&self.all, youth));
        let old = oldest.find(is_old);
        let expired = old.or_else(|| self.queue(scope).filter(too_many).and_then(first));
        expired.map(|(slot, entry)| (slot, entry.tenant))
    }

    fn queue(&self, scope: SearchScope) -> Option<&BTreeMap<RecentlyClosedQueuePosition, Slot>> {
        scope.map_or(Some(&self.all), |tenant| self.by_tenant.get(&tenant))
    }

    /// The tenants that have recently closed keys.
    pub(super) fn tenants(&self) -> Vec<TenantNumber> {
        self.by_tenant.keys().copied().collect()
    }

    /// The recently closed keys of one tenant or of all: the temporary files last, and otherwise the oldest first.
    pub(super) fn in_scope(&self, scope: SearchScope) -> impl Iterator<Item = Slot> + '_ {
        self.queue(scope).into_iter().flat_map(BTreeMap::values).copied()
    }

    /// The recently closed keys that were taken out of the eviction policy, in the order in which they were taken out.
    pub(super) fn keys_out_of_policy(&self) -> Vec<(Slot, Heat)> {
        if self.parked == 0 {
            return Vec::new();
        }
        let parked = self.entries.iter().filter_map(|(slot, entry)| Some((entry.parked?, *slot)));
        let mut parked: Vec<_> = parked.map(|((heat, met), slot)| (met, slot, heat)).collect();
        parked.sort_unstable_by_key(|(met, ..)| *met);
        parked.into_iter().map(|(_, slot, heat)| (slot, heat)).collect()
    }

    /// The number of recently closed keys that were taken out of the eviction policy.
    pub(super) fn count_taken_out_of_eviction_policy(&self) -> usize {
        self.parked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(young: &RecentlyClosedKeys, scope: SearchScope) -> Vec<Slot> {
        young.in_scope(scope).collect()
    }

    #[test]
    fn the_oldest_keys_expire_by_age_or_when_too_many_are_young() {
        let mut young = RecentlyClosedKeys::default();
        let begin = Instant::now();
        for (slot, tenant) in [(7, 1), (3, 2), (5, 1), (9, 1)] {
            young.insert(slot, TenantNumber(tenant), EvictLastReason::Closed, None, begin);
        }
        assert_eq!((of(&young, None), of(&young, Some(TenantNumber(1)))), (vec![7, 3, 5, 9], vec![7, 5, 9]));
        assert_eq!(young.next_key_to_unprotect(None, 8, begin), None, "half of all");
        assert_eq!(young.next_key_to_unprotect(None, 7, begin), Some((7, TenantNumber(1))));
        assert_eq!(young.next_key_to_unprotect(Some(TenantNumber(1)), 5, begin), Some((7, TenantNumber(1))));
        assert_eq!(young.next_key_to_unprotect(Some(TenantNumber(2)), 4, begin), None);
        assert_eq!(
            young.next_key_to_unprotect(Some(TenantNumber(2)), 3, begin),
            Some((3, TenantNumber(2))),
            "in a store of few keys"
        );
        let later = begin + limits::YOUNG + Duration::from_millis(1);
        young.insert(4, TenantNumber(2), EvictLastReason::Closed, None, later);
        assert_eq!(
            young.next_key_to_unprotect(Some(TenantNumber(2)), 1000, later),
            Some((7, TenantNumber(1))),
            "in any scope"
        );
        for slot in [7, 3, 5, 9] {
            young.remove(slot);
        }
        assert_eq!(young.next_key_to_unprotect(None, 1000, later), None);
        assert_eq!((young.contains(4), young.contains(7), young.by_tenant.len()), (true, false, 1));
    }

    #[test]
    fn a_temporary_file_outlasts_other_young_keys_but_not_its_own_time() {
        let mut young = RecentlyClosedKeys::default();
        let begin = Instant::now();
        young.insert(1, TenantNumber(1), EvictLastReason::Temporary, None, begin);
        young.insert(2, TenantNumber(1), EvictLastReason::Closed, None, begin);
        assert_eq!(of(&young, Some(TenantNumber(1))), [2, 1]);
        assert_eq!(
            young.next_key_to_unprotect(None, 3, begin),
            Some((2, TenantNumber(1))),
            "too many are young"
        );
        let later = begin + limits::TEMP_FILE_EVICTION_GRACE;
        young.insert(2, TenantNumber(1), EvictLastReason::Closed, None, later);
        assert_eq!(young.next_key_to_unprotect(None, 1000, later), None);
        assert_eq!(
            young.next_key_to_unprotect(None, 1000, later + Duration::from_millis(1)),
            Some((1, TenantNumber(1)))
        );
    }

    #[test]
    fn a_few_temporary_files_stay_young_among_few_keys() {
        let mut young = RecentlyClosedKeys::default();
        let now = Instant::now();
        for slot in 1..=4 {
            young.insert(slot, TenantNumber(1), EvictLastReason::Temporary, None, now);
            assert_eq!(young.next_key_to_unprotect(None, slot.into(), now), None);
        }
        young.insert(5, TenantNumber(1), EvictLastReason::Temporary, None, now);
        assert_eq!(young.next_key_to_unprotect(None, 9, now), Some((1, TenantNumber(1))));
        assert_eq!(young.next_key_to_unprotect(None, 10, now), None);
    }

    #[test]
    fn what_is_held_is_counted_and_given_back_once() {
        let mut young = RecentlyClosedKeys::default();
        let now = Instant::now();
        let heat = Heat::new(1, 3);
        young.insert(1, TenantNumber(1), EvictLastReason::Closed, Some(NodeId(8)), now);
        young.insert(2, TenantNumber(1), EvictLastReason::Closed, None, now);
        young.mark_out_of_policy(1, heat);
        young.mark_out_of_policy(6, heat);
        assert_eq!(
            (young.keys_out_of_policy(), young.count_taken_out_of_eviction_policy()),
            (vec![(1, heat)], 1)
        );
        assert_eq!(
            (young.mark_back_in_policy(1), young.mark_back_in_policy(1), young.contains(1)),
            (Some(heat), None, true)
        );
        young.mark_out_of_policy(1, heat);
        assert_eq!((young.remove(1), young.remove(1)), (Some((heat, Some(NodeId(8)))), None));
        assert_eq!((young.remove(2), young.count_taken_out_of_eviction_policy()), (None, 0));
    }
}
