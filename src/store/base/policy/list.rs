//! Doubly linked lists of slots. The links are in one array indexed by slot, so every operation takes constant time.
//!
//! A policy keeps one or more lists over the same array, and a slot is in at most one list. Eviction starts at a list's
//! *cold* end, and used keys move to its *hot* end. The policy's data for a slot is stored beside its links, so that a
//! use of a key costs one cache miss for both.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::skip_ranges::{UnevictableSlotRange, UnevictableSlotRanges};
use super::{SearchScope, Slot, VictimVerdict};
use crate::tables::SparseArray;

/// The link beyond either end of a list.
const NIL: Slot = Slot::MAX;
/// The `hotter` link of a slot that is in no list.
const NOT_IN_LIST: Slot = Slot::MAX - 1;

/// One doubly linked list of slots: its two ends (eviction starts at `cold`), and the ranges of slots that searches for a
/// victim can skip.
#[derive(Debug, Clone)]
pub(super) struct SlotList {
    cold: Slot,
    hot: Slot,
    pub(super) skip_ranges: UnevictableSlotRanges,
}

tables!(SlotList { skip_ranges });

impl Default for SlotList {
    fn default() -> Self {
        SlotList { cold: NIL, hot: NIL, skip_ranges: UnevictableSlotRanges::default() }
    }
}

impl SlotList {
    pub(super) fn coldest(&self) -> Option<Slot> {
        Some(self.cold).filter(|s| *s != NIL)
    }
}

/// Where a slot enters a list.
#[derive(Debug, Clone, Copy)]
pub(super) enum ListInsertPosition {
    /// At the end of the list that is evicted last.
    HotEnd,
    /// Next to this slot of the list, on the side that is evicted first.
    ColderThan(Slot),
}

/// A slot's links to its two neighbours, and the policy's data for the slot. Packed, because every key has one.
#[derive(Clone, Copy)]
#[repr(C, packed(2))]
struct LinkEntry<T: Copy> {
    colder: Slot,
    hotter: Slot,
    value: T,
}

impl<T: Copy + Default> Default for LinkEntry<T> {
    fn default() -> Self {
        LinkEntry { colder: NIL, hotter: NOT_IN_LIST, value: T::default() }
    }
}

/// The position of a walk that lists an eviction order in steps. The order may change between the steps.
#[derive(Debug, Default)]
pub struct Walk {
    /// The walk continues with the first list that has this number or a higher one, once it has finished the current list.
    next_list: u32,
    /// The next slot to visit in the current list. `SlotLinkTable::unlink` advances the cursor if that slot leaves its place.
    cursor: Option<Arc<AtomicU32>>,
}

/// The links of all slots, and a value for each slot that is in a list.
#[derive(Clone, Default)]
pub(super) struct SlotLinkTable<T: Copy> {
    // INVARIANT: following `hotter` from a list's cold end visits each of its slots once and ends at its hot end.
    // `colder` gives the same order in reverse. The lists have `len` slots together, and every other entry is `NOT_IN_LIST`.
    entries: SparseArray<LinkEntry<T>>,
    len: usize,
    /// The cursors of the walks in progress.
    cursors: Vec<Arc<AtomicU32>>,
}

tables!(SlotLinkTable<T: Copy> { entries, cursors });

impl<T: Copy + Default> SlotLinkTable<T> {
    /// How many slots are in lists.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    fn entry(&self, slot: Slot) -> Option<&LinkEntry<T>> {
        self.entries.get(slot as usize).filter(|e| e.hotter != NOT_IN_LIST)
    }

    /// The value of a slot, if it is in a list.
    pub(super) fn get(&self, slot: Slot) -> Option<T> {
        self.entry(slot).map(|e| e.value)
    }

    /// Replaces the value of a slot that is in a list, without moving it.
    pub(super) fn set(&mut self, slot: Slot, value: T) {
        self.entries.get_mut_or_default(slot as usize).value = value;
    }

    /// Inserts a slot that is in no list.
    pub(super) fn link(&mut self, list: &mut SlotList, slot: Slot, value: T, at: ListInsertPosition) {
        assert!(slot < NOT_IN_LIST, "the index hands out slots below {NOT_IN_LIST}");
        debug_assert!(self.entry(slot).is_none(), "a slot is in one list at most");
        let (colder, hotter) = match at {
            ListInsertPosition::HotEnd => (list.hot, NIL),
            ListInsertPosition::ColderThan(hotter) => {
                (self.entries.get_mut_or_default(hotter as usize).colder, hotter)
            }
        };
        *self.entries.get_mut_or_default(slot as usize) = LinkEntry { colder, hotter, value };
        match colder {
            NIL => list.cold = slot,
            colder => self.entries.get_mut_or_default(colder as usize).hotter = slot,
        }
        match hotter {
            NIL => list.hot = slot,
            hotter => self.entries.get_mut_or_default(hotter as usize).colder = slot,
        }
        self.len += 1;
    }

    /// Removes a slot from its list. A slot that is in no list is ignored.
    pub(super) fn unlink(&mut self, list: &mut SlotList, slot: Slot) {
        let Some(&LinkEntry { colder, hotter, .. }) = self.entry(slot) else { return };
        match colder {
            NIL => list.cold = hotter,
            colder => self.entries.get_mut_or_default(colder as usize).hotter = hotter,
        }
        match hotter {
            NIL => list.hot = colder,
            hotter => self.entries.get_mut_or_default(hotter as usize).colder = colder,
        }
        list.skip_ranges.shorten_ranges_for_removed_slot(slot, colder, hotter);
        self.cursors.retain(|cursor| {
            if cursor.load(Ordering::Relaxed) == slot {
                cursor.store(hotter, Ordering::Relaxed);
            }
            Arc::strong_count(cursor) > 1
        });
        self.entries.get_mut_or_default(slot as usize).hotter = NOT_IN_LIST;
        self.len -= 1;
    }

    /// Finds the victim: walks the list from its cold end until `ask` answers `Goes`, and jumps over the range saved for
    /// `scope`. Also returns a range that the next search can jump over: the longest stretch of slots that this search
    /// jumped over or for which `ask` answered `Passed`.
    pub(super) fn find_victim(
        &self,
        list: &SlotList,
        scope: SearchScope,
        ask: &mut dyn FnMut(Slot) -> VictimVerdict,
    ) -> (Option<Slot>, Option<UnevictableSlotRange>) {
        let saved = list.skip_ranges.get(scope);
        let mut longest = None;
        let mut passed = None;
        let mut at = list.cold;
        while let Some(entry) = self.entry(at) {
            let mut next = entry.hotter;
            if let Some(range) = saved.filter(|range| range.cold == at) {
                passed = Some(UnevictableSlotRange::merged_with_next_range(passed, range));
                next = self.entry(range.hot).map_or(NIL, |hot| hot.hotter);
            } else {
                match ask(at) {
                    VictimVerdict::Goes => return (Some(at), UnevictableSlotRange::longer(longest, passed)),
                    VictimVerdict::Passed => passed = Some(UnevictableSlotRange::extended(passed, at)),
                    VictimVerdict::Stays => longest = UnevictableSlotRange::longer(longest, passed.take()),
                }
            }
            at = next;
        }
        (None, UnevictableSlotRange::longer(longest, passed))
    }

    /// Passes the next slots of a walk to `visit`, at most `most`: list after list, each from its cold end. `list_from`
    /// returns the first list with a given number or a higher one, and its number. Returns whether the walk has ended.
    pub(super) fn visit_next_slots<'a>(
        &mut self,
        walk: &mut Walk,
        list_from: impl Fn(u32) -> Option<(u32, &'a SlotList)>,
        mut most: usize,
        mut visit: impl FnMut(Slot, T),
    ) -> bool {
        loop {
            let Some(cursor) = &walk.cursor else {
                let Some((number, list)) = list_from(walk.next_list) else { return true };
                let cursor = Arc::new(AtomicU32::new(list.cold));
                self.cursors.retain(|cursor| Arc::strong_count(cursor) > 1);
                self.cursors.push(Arc::clone(&cursor));
                *walk = Walk { next_list: number + 1, cursor: Some(cursor) };
                continue;
            };
            let mut at = cursor.load(Ordering::Relaxed);
            while let Some(&LinkEntry { hotter, value, .. }) = self.entry(at) {
                if most == 0 {
                    cursor.store(at, Ordering::Relaxed);
                    return false;
                }
                visit(at, value);
                (at, most) = (hotter, most - 1);
            }
            walk.cursor = None;
        }
    }

    /// The slots of a list, coldest first.
    pub(super) fn iter(&self, list: &SlotList) -> impl Iterator<Item = Slot> + '_ {
        let hotter = |slot: &Slot| Some(self.entry(*slot)?.hotter).filter(|hotter| *hotter != NIL);
        std::iter::successors(list.coldest(), hotter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The slots of the only list, coldest first. Checks that the links of both directions agree.
    fn order(entries: &SlotLinkTable<()>, list: &SlotList) -> Vec<Slot> {
        let mut backward = Vec::new();
        let mut at = list.hot;
        while let Some(entry) = entries.entry(at) {
            backward.push(at);
            at = entry.colder;
        }
        backward.reverse();
        assert_eq!(backward, entries.iter(list).collect::<Vec<_>>());
        assert_eq!(backward.len(), entries.len());
        assert_eq!((0..9).filter_map(|slot| entries.get(slot)).count(), entries.len());
        backward
    }

    #[test]
    fn a_slot_is_linked_at_the_given_position() {
        let mut entries = SlotLinkTable::default();
        let mut list = SlotList::default();
        for (slot, at, expected) in [
            (2, ListInsertPosition::HotEnd, &[2][..]),
            (0, ListInsertPosition::HotEnd, &[2, 0]),
            (5, ListInsertPosition::ColderThan(2), &[5, 2, 0]),
            (1, ListInsertPosition::ColderThan(0), &[5, 2, 1, 0]),
            (3, ListInsertPosition::ColderThan(5), &[3, 5, 2, 1, 0]),
        ] {
            entries.link(&mut list, slot, (), at);
            assert_eq!(order(&entries, &list), expected);
        }
    }

    #[test]
    fn both_directions_agree_whatever_goes_first() {
        for removals in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut entries = SlotLinkTable::default();
            let mut list = SlotList::default();
            for slot in [2, 0, 1] {
                entries.link(&mut list, slot, (), ListInsertPosition::HotEnd);
            }
            let mut left = vec![2, 0, 1];
            for slot in removals {
                entries.unlink(&mut list, slot);
                left.retain(|s| *s != slot);
                assert_eq!(order(&entries, &list), left);
            }
            assert_eq!((list.cold, list.hot), (NIL, NIL));
        }
    }

    #[test]
    fn a_walk_goes_on_where_it_was_whatever_leaves_the_list() {
        let mut entries = SlotLinkTable::default();
        let mut list = SlotList::default();
        let mut walk = Walk::default();
        (0..6).for_each(|slot| entries.link(&mut list, slot, (), ListInsertPosition::HotEnd));
        let mut step = |entries: &mut SlotLinkTable<()>, list: &SlotList, most| {
            let mut seen = Vec::new();
            let only = |number| (number == 0).then_some((0, list));
            let has_ended = entries.visit_next_slots(&mut walk, only, most, |slot, ()| seen.push(slot));
            (seen, has_ended)
        };
        assert_eq!(step(&mut entries, &list, 2), (vec![0, 1], false));
        // The slot that was visited last and the two next ones leave. One of them returns at the hot end.
        [1, 2, 3].into_iter().for_each(|slot| entries.unlink(&mut list, slot));
        entries.link(&mut list, 2, (), ListInsertPosition::HotEnd);
        assert_eq!(step(&mut entries, &list, 9), (vec![4, 5, 2], true));
        entries.unlink(&mut list, 0);
        assert!(entries.cursors.is_empty());
    }

    #[test]
    fn the_sentinels_are_unknown_slots() {
        let mut entries = SlotLinkTable::default();
        let mut list = SlotList::default();
        entries.link(&mut list, 0, (), ListInsertPosition::HotEnd);
        entries.unlink(&mut list, NIL);
        entries.unlink(&mut list, NOT_IN_LIST);
        assert_eq!(order(&entries, &list), [0]);
    }
}
