//! Ranges of a list that victim searches skip.
//!
//! A search for one tenant's victim must step over the colder keys of all other tenants, and every search must step over
//! pinned keys. Each eviction could thus visit every key of the store. So a search saves the range that it stepped over,
//! and the next search of the same scope (one tenant, or all) jumps over that range and extends it.
//!
//! INVARIANT: a scope's range holds only slots that the scope cannot evict: pinned ones, other tenants', and those of a
//! tenant that a removal has closed. Insertion keeps this true: a slot enters a list at the hot end, or next to an
//! unpinned slot of its own tenant ([`super::Order`]), so never inside a range of a scope that could evict it. Unpinning a
//! key or opening a tenant clears the ranges.

use hashbrown::HashMap;

use super::{SearchScope, Slot};
use crate::config::limits;

/// Consecutive slots of a list, from `cold` to `hot` inclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UnevictableSlotRange {
    pub(super) cold: Slot,
    pub(super) hot: Slot,
    /// An estimate of the range's length, which misses the slots that enter or leave in its middle.
    slots: usize,
}

impl UnevictableSlotRange {
    /// Adds a slot at a range's hot end, or starts a range with it.
    pub(super) fn extended(range: Option<UnevictableSlotRange>, slot: Slot) -> UnevictableSlotRange {
        UnevictableSlotRange::merged_with_next_range(
            range,
            UnevictableSlotRange { cold: slot, hot: slot, slots: 1 },
        )
    }

    /// Merges a range with the one that follows it on the hot side.
    pub(super) fn merged_with_next_range(
        range: Option<UnevictableSlotRange>,
        hotter: UnevictableSlotRange,
    ) -> UnevictableSlotRange {
        match range {
            Some(range) => {
                UnevictableSlotRange { cold: range.cold, hot: hotter.hot, slots: range.slots + hotter.slots }
            }
            None => hotter,
        }
    }

    pub(super) fn longer(
        a: Option<UnevictableSlotRange>,
        b: Option<UnevictableSlotRange>,
    ) -> Option<UnevictableSlotRange> {
        if b.map_or(0, |range| range.slots) > a.map_or(0, |range| range.slots) { b } else { a }
    }
}

/// The ranges of one list that searches for a victim skip: at most one per tenant, and one for searches of all tenants.
#[derive(Debug, Clone, Default)]
pub(super) struct UnevictableSlotRanges {
    by_scope: HashMap<SearchScope, UnevictableSlotRange>,
    /// How many ranges begin or end at each slot.
    endpoints: HashMap<Slot, usize>,
}

tables!(UnevictableSlotRanges { by_scope, endpoints });

impl UnevictableSlotRanges {
    pub(super) fn get(&self, scope: SearchScope) -> Option<UnevictableSlotRange> {
        self.by_scope.get(&scope).copied()
    }

    /// Replaces a scope's range. A short range is ignored, because walking it is as fast as looking it up.
    pub(super) fn save(&mut self, scope: SearchScope, range: UnevictableSlotRange) {
        if self.get(scope) != Some(range) && range.slots >= limits::GAP_SLOTS {
            self.clear(scope);
            self.by_scope.insert(scope, range);
            *self.endpoints.entry(range.cold).or_default() += 1;
            *self.endpoints.entry(range.hot).or_default() += 1;
        }
    }

    /// Drops a scope's range, so that its next search visits every slot.
    pub(super) fn clear(&mut self, scope: SearchScope) {
        if let Some(range) = self.by_scope.remove(&scope) {
            self.remove_endpoint(range.cold);
            self.remove_endpoint(range.hot);
        }
    }

    fn remove_endpoint(&mut self, slot: Slot) {
        if let Some(n) = self.endpoints.get_mut(&slot) {
            *n -= 1;
            if *n == 0 {
                self.endpoints.remove(&slot);
            }
        }
    }

    /// Keeps the ranges valid when `slot` leaves the list: shortens each range that begins or ends at `slot`. `colder`
    /// and `hotter` are the slot's neighbours.
    pub(super) fn shorten_ranges_for_removed_slot(&mut self, slot: Slot, colder: Slot, hotter: Slot) {
        if self.endpoints.remove(&slot).is_none() {
            return;
        }
        self.by_scope.retain(|_, range| range.cold != slot || range.hot != slot);
        for range in self.by_scope.values_mut() {
            let end = if range.cold == slot {
                range.cold = hotter;
                hotter
            } else if range.hot == slot {
                range.hot = colder;
                colder
            } else {
                continue;
            };
            range.slots = range.slots.saturating_sub(1).max(1);
            *self.endpoints.entry(end).or_default() += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::TenantNumber;

    fn range(slots: std::ops::Range<Slot>) -> UnevictableSlotRange {
        slots.fold(None, |range, slot| Some(UnevictableSlotRange::extended(range, slot))).unwrap()
    }

    #[test]
    fn a_range_shrinks_from_both_ends_and_leaves_nothing() {
        let mut ranges = UnevictableSlotRanges::default();
        ranges.save(Some(TenantNumber(1)), range(0..15));
        assert_eq!(
            (ranges.get(Some(TenantNumber(1))), ranges.endpoints.len()),
            (None, 0),
            "too short to be noted"
        );
        for scope in [None, Some(TenantNumber(1))] {
            ranges.save(scope, range(0..20));
        }
        ranges.save(None, range(0..25));
        for slot in 0..5 {
            ranges.shorten_ranges_for_removed_slot(slot, Slot::MAX, slot + 1);
        }
        for slot in (7..20).rev() {
            ranges.shorten_ranges_for_removed_slot(slot, slot - 1, slot + 1);
        }
        assert_eq!(ranges.get(None).map(|range| (range.cold, range.hot)), Some((5, 24)));
        let shorter = ranges.get(Some(TenantNumber(1))).unwrap();
        assert_eq!((shorter.cold, shorter.hot, shorter.slots), (5, 6, 2));
        ranges.shorten_ranges_for_removed_slot(5, 4, 6);
        ranges.shorten_ranges_for_removed_slot(6, 4, 20);
        assert_eq!(ranges.get(Some(TenantNumber(1))), None);
        ranges.clear(None);
        assert!(ranges.by_scope.is_empty() && ranges.endpoints.is_empty());
    }

    /// Another tenant's new keys are inserted next to its earlier ones, which may be inside a skipped range.
    #[test]
    fn a_range_shrinks_past_slots_that_entered_in_its_middle() {
        let mut ranges = UnevictableSlotRanges::default();
        ranges.save(Some(TenantNumber(1)), range(0..20));
        let list: Vec<Slot> = (0..10).chain(100..110).chain(10..20).collect();
        for pair in list.windows(2) {
            ranges.shorten_ranges_for_removed_slot(pair[0], Slot::MAX, pair[1]);
            assert_eq!(
                ranges.get(Some(TenantNumber(1))).map(|range| (range.cold, range.hot)),
                Some((pair[1], 19))
            );
        }
        ranges.shorten_ranges_for_removed_slot(19, Slot::MAX, 20);
        assert!(ranges.by_scope.is_empty() && ranges.endpoints.is_empty());
    }
}
