//! The policies with one list: `fifo`, `lru`, and `lru-chain`, which evicts keys that a process used in a row, last first.

use super::list::{ListInsertPosition, SlotLinkTable, SlotList};
use super::{Admission, Heat, Later, Passed, Policy, SearchScope, Slot, VictimSearch, VictimVerdict, Walk};

/// Slots in the order of their publication or last use.
#[derive(Default, Clone)]
pub(super) struct SingleListPolicy {
    links: SlotLinkTable<()>,
    list: SlotList,
    /// Whether using a key moves its slot in the list: true for LRU, false for FIFO.
    moves: bool,
    chain: bool,
}

tables!(SingleListPolicy { links, list });

impl SingleListPolicy {
    pub(super) fn fifo() -> SingleListPolicy {
        SingleListPolicy::default()
    }

    pub(super) fn lru() -> SingleListPolicy {
        SingleListPolicy { moves: true, ..SingleListPolicy::default() }
    }

    pub(super) fn lru_chain() -> SingleListPolicy {
        SingleListPolicy { chain: true, ..SingleListPolicy::lru() }
    }

    fn place(&mut self, slot: Slot, after: Option<Slot>) {
        let stays = !self.moves || self.chain && after == Some(slot);
        if stays && self.links.get(slot).is_some() {
            return;
        }
        self.links.unlink(&mut self.list, slot);
        let after = after.filter(|a| self.chain && self.links.get(*a).is_some());
        self.links.link(
            &mut self.list,
            slot,
            (),
            after.map_or(ListInsertPosition::HotEnd, ListInsertPosition::ColderThan),
        );
    }
}

impl Policy for SingleListPolicy {
    #[cfg(feature = "failpoints")]
    fn count_tables(&self, name: &str, sizes: &mut crate::tables::census::LengthsByFieldPath) {
        crate::tables::census::Census::count_rows(self, name, sizes);
    }

    fn insert(&mut self, slot: Slot, admission: Admission) {
        self.place(slot, admission.after);
    }

    fn restore(&mut self, slot: Slot, _: Heat) {
        self.place(slot, None);
    }

    fn touch(&mut self, slot: Slot, after: Option<Slot>) {
        if self.links.get(slot).is_some() {
            self.place(slot, after);
        }
    }

    fn moves(&self) -> bool {
        self.moves
    }

    fn heat(&self, slot: Slot) -> Option<Heat> {
        self.links.get(slot).map(|()| Heat::default())
    }

    fn remove(&mut self, slot: Slot) {
        self.links.unlink(&mut self.list, slot);
    }

    fn victim(&self, scope: SearchScope, ask: &mut dyn FnMut(Slot) -> VictimVerdict) -> VictimSearch {
        let (slot, range) = self.links.find_victim(&self.list, scope, ask);
        VictimSearch { slot, passed: range.into_iter().map(|range| (0, range)).collect() }
    }

    fn note_passed(&mut self, scope: SearchScope, passed: Passed) {
        passed.into_iter().for_each(|(_, range)| self.list.skip_ranges.save(scope, range));
    }

    fn forget_passed(&mut self, scope: SearchScope) {
        self.list.skip_ranges.clear(scope);
    }

    fn order_later(&self) -> Later {
        let copy = self.clone();
        Box::new(move || copy.links.iter(&copy.list).map(|s| (s, Heat::default())).collect())
    }

    fn walk(&mut self, walk: &mut Walk, most: usize, found: &mut Vec<(Slot, Heat)>) -> bool {
        let only = |number| (number == 0).then_some((0, &self.list));
        self.links.visit_next_slots(walk, only, most, |slot, ()| found.push((slot, Heat::default())))
    }

    fn len(&self) -> usize {
        self.links.len()
    }
}
