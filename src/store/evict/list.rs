//! Doubly linked lists of slots. The links are in one vector indexed by slot, so every operation takes constant time.
//!
//! A policy keeps one or more lists over the same vector, and a slot is in at most one list. Eviction starts at a list's
//! *cold* end, and used keys move to its *hot* end. The policy's data for a slot is stored beside its links, so that a
//! use of a key costs one cache miss for both.

use super::skip_ranges::{SkipRange, SkipRanges};
use super::{SearchScope, Slot, VictimVerdict};

/// The link beyond either end of a list.
const NIL: Slot = Slot::MAX;
/// The `hotter` link of a slot that is in no list.
const ABSENT: Slot = Slot::MAX - 1;

/// One doubly linked list of slots: its two ends (eviction starts at `cold`), and the ranges of slots that searches for a
/// victim can skip.
#[derive(Debug, Clone)]
pub(super) struct List {
    cold: Slot,
    hot: Slot,
    skip_ranges: SkipRanges,
}

impl Default for List {
    fn default() -> Self {
        List { cold: NIL, hot: NIL, skip_ranges: SkipRanges::default() }
    }
}

impl List {
    /// The list's coldest slot.
    pub(super) fn coldest(&self) -> Option<Slot> {
        Some(self.cold).filter(|s| *s != NIL)
    }

    /// Saves a range of slots that later searches for a victim in `scope` can skip.
    pub(super) fn save_skip_range(&mut self, scope: SearchScope, range: SkipRange) {
        self.skip_ranges.save(scope, range);
    }

    /// Drops a scope's skip range, so that its next search visits every slot.
    pub(super) fn clear_skip_range(&mut self, scope: SearchScope) {
        self.skip_ranges.clear(scope);
    }
}

/// Where a slot enters a list.
#[derive(Debug, Clone, Copy)]
pub(super) enum Position {
    /// As the hottest slot.
    HotEnd,
    /// Next to this slot of the list, on its cold side.
    ColderThan(Slot),
}

#[derive(Clone, Copy)]
struct Entry<T> {
    colder: Slot,
    hotter: Slot,
    value: T,
}

/// The links of all slots, and a value for each slot that is in a list.
#[derive(Clone)]
pub(super) struct Links<T> {
    // INVARIANT: following `hotter` from a list's cold end visits each of its slots once and ends at its hot end.
    // `colder` gives the same order in reverse. The lists have `len` slots together, and every other entry is `ABSENT`.
    entries: Vec<Entry<T>>,
    len: usize,
}

impl<T> Default for Links<T> {
    fn default() -> Self {
        Links { entries: Vec::new(), len: 0 }
    }
}

impl<T: Copy + Default> Links<T> {
    /// How many slots are in lists.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Allocates memory for the slot numbers below `slots`.
    pub(super) fn reserve(&mut self, slots: usize) {
        self.entries.reserve(slots.saturating_sub(self.entries.len()));
    }

    fn entry(&self, slot: Slot) -> Option<&Entry<T>> {
        self.entries.get(slot as usize).filter(|e| e.hotter != ABSENT)
    }

    /// The value of a slot, if it is in a list.
    pub(super) fn get(&self, slot: Slot) -> Option<T> {
        self.entry(slot).map(|e| e.value)
    }

    /// Replaces the value of a slot that is in a list, without moving it.
    pub(super) fn set(&mut self, slot: Slot, value: T) {
        self.entries[slot as usize].value = value;
    }

    /// Inserts a slot that is in no list.
    pub(super) fn link(&mut self, list: &mut List, slot: Slot, value: T, at: Position) {
        assert!(slot < ABSENT, "the index hands out slots below {ABSENT}");
        debug_assert!(self.entry(slot).is_none(), "a slot is in one list at most");
        let index = slot as usize;
        if index >= self.entries.len() {
            let absent = Entry { colder: NIL, hotter: ABSENT, value: T::default() };
            self.entries.resize(index + 1, absent);
        }
        let (colder, hotter) = match at {
            Position::HotEnd => (list.hot, NIL),
            Position::ColderThan(hotter) => (self.entries[hotter as usize].colder, hotter),
        };
        self.entries[index] = Entry { colder, hotter, value };
        match colder {
            NIL => list.cold = slot,
            colder => self.entries[colder as usize].hotter = slot,
        }
        match hotter {
            NIL => list.hot = slot,
            hotter => self.entries[hotter as usize].colder = slot,
        }
        self.len += 1;
    }

    /// Removes a slot from its list. A slot that is in no list is ignored.
    pub(super) fn unlink(&mut self, list: &mut List, slot: Slot) {
        let Some(&Entry { colder, hotter, .. }) = self.entry(slot) else { return };
        match colder {
            NIL => list.cold = hotter,
            colder => self.entries[colder as usize].hotter = hotter,
        }
        match hotter {
            NIL => list.hot = colder,
            hotter => self.entries[hotter as usize].colder = colder,
        }
        list.skip_ranges.on_unlink(slot, colder, hotter);
        self.entries[slot as usize].hotter = ABSENT;
        self.len -= 1;
    }

    /// Finds the victim: walks the list from its cold end until `ask` answers `Goes`, and jumps over the range saved for
    /// `scope`. Also returns a range that the next search can jump over: the longest stretch of slots that this search
    /// jumped over or for which `ask` answered `Passed`.
    pub(super) fn search(
        &self,
        list: &List,
        scope: SearchScope,
        ask: &mut dyn FnMut(Slot) -> VictimVerdict,
    ) -> (Option<Slot>, Option<SkipRange>) {
        let saved = list.skip_ranges.get(scope);
        let (mut longest, mut passed) = (None, None);
        let mut at = list.cold;
        while let Some(entry) = self.entry(at) {
            let mut next = entry.hotter;
            if let Some(range) = saved.filter(|range| range.cold == at) {
                passed = Some(SkipRange::joined(passed, range));
                next = self.entry(range.hot).map_or(NIL, |hot| hot.hotter);
            } else {
                match ask(at) {
                    VictimVerdict::Goes => return (Some(at), SkipRange::longer(longest, passed)),
                    VictimVerdict::Passed => passed = Some(SkipRange::extended(passed, at)),
                    VictimVerdict::Stays => longest = SkipRange::longer(longest, passed.take()),
                }
            }
            at = next;
        }
        (None, SkipRange::longer(longest, passed))
    }

    /// The slots of a list, coldest first.
    pub(super) fn iter(&self, list: &List) -> impl Iterator<Item = Slot> + '_ {
        let mut at = list.cold;
        std::iter::from_fn(move || {
            let slot = at;
            at = self.entry(slot)?.hotter;
            Some(slot)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The slots of the only list, coldest first. Checks that the links of both directions agree.
    fn order(entries: &Links<()>, list: &List) -> Vec<Slot> {
        let mut backward = Vec::new();
        let mut at = list.hot;
        while let Some(entry) = entries.entry(at) {
            backward.push(at);
            at = entry.colder;
        }
        backward.reverse();
        assert_eq!(backward, entries.iter(list).collect::<Vec<_>>());
        assert_eq!(backward.len(), entries.len());
        assert_eq!(entries.entries.iter().filter(|e| e.hotter != ABSENT).count(), entries.len());
        backward
    }

    #[test]
    fn a_slot_is_linked_at_the_given_position() {
        let (mut entries, mut list) = (Links::default(), List::default());
        for (slot, at, expected) in [
            (2, Position::HotEnd, &[2][..]),
            (0, Position::HotEnd, &[2, 0]),
            (5, Position::ColderThan(2), &[5, 2, 0]),
            (1, Position::ColderThan(0), &[5, 2, 1, 0]),
            (3, Position::ColderThan(5), &[3, 5, 2, 1, 0]),
        ] {
            entries.link(&mut list, slot, (), at);
            assert_eq!(order(&entries, &list), expected);
        }
    }

    #[test]
    fn both_directions_agree_whatever_goes_first() {
        for removals in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let (mut entries, mut list) = (Links::default(), List::default());
            for slot in [2, 0, 1] {
                entries.link(&mut list, slot, (), Position::HotEnd);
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
    fn the_sentinels_are_unknown_slots() {
        let (mut entries, mut list) = (Links::default(), List::default());
        entries.link(&mut list, 0, (), Position::HotEnd);
        entries.unlink(&mut list, NIL);
        entries.unlink(&mut list, ABSENT);
        assert_eq!(order(&entries, &list), [0]);
    }
}
