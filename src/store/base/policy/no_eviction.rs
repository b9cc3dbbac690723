//! A policy that never proposes a victim, for commands that must not evict.

use super::{Admission, Heat, Later, Passed, Policy, SearchScope, Slot, VictimSearch, VictimVerdict, Walk};

/// Wraps a policy: keeps its order up to date, but never proposes a victim.
pub(super) struct NoEvictionPolicy(pub(super) Box<dyn Policy>);

impl Policy for NoEvictionPolicy {
    fn insert(&mut self, slot: Slot, admission: Admission) {
        self.0.insert(slot, admission);
    }

    fn restore(&mut self, slot: Slot, heat: Heat) {
        self.0.restore(slot, heat);
    }

    fn touch(&mut self, slot: Slot, after: Option<Slot>) {
        self.0.touch(slot, after);
    }

    fn remove(&mut self, slot: Slot) {
        self.0.remove(slot);
    }

    fn evicted(&mut self, slot: Slot, key: u64) {
        self.0.evicted(slot, key);
    }

    fn gives(&self) -> bool {
        false
    }

    fn remembers(&self) -> bool {
        self.0.remembers()
    }

    fn moves(&self) -> bool {
        self.0.moves()
    }

    fn heat(&self, slot: Slot) -> Option<Heat> {
        self.0.heat(slot)
    }

    fn victim(&self, _: SearchScope, _: &mut dyn FnMut(Slot) -> VictimVerdict) -> VictimSearch {
        VictimSearch::default()
    }

    fn note_passed(&mut self, _: SearchScope, _: Passed) {}

    fn forget_passed(&mut self, _: SearchScope) {}

    fn order_later(&self) -> Later {
        self.0.order_later()
    }

    fn walk(&mut self, walk: &mut Walk, most: usize, found: &mut Vec<(Slot, Heat)>) -> bool {
        self.0.walk(walk, most, found)
    }

    fn len(&self) -> usize {
        self.0.len()
    }
}
