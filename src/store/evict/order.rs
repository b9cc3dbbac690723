//! The order of a store's keys: a policy, what was set aside from it, what is too young to go, and the runs that say which
//! keys go together.

use std::time::Instant;

use super::protected_keys::Aside;
use super::runs::{Placing, Runs, Step, Use};
use super::young::Young;
use super::{Admission, Heat, Later, Passed, Policy, SearchScope, Slot, VictimSearch, VictimVerdict};
use crate::store::index::node::NodeId;

/// The eviction order of every linked value and symlink.
pub struct Order {
    policy: Box<dyn Policy>,
    /// Colder than all that the policy has.
    aside: Aside,
    young: Young,
    runs: Runs,
    uses: u64,
}

impl Order {
    /// An empty order of a policy.
    pub fn new(policy: Box<dyn Policy>) -> Order {
        Order { policy, aside: Aside::default(), young: Young::default(), runs: Runs::default(), uses: 0 }
    }

    /// Behind which key a use places its own, and the tail of a run that goes to the cold end now. A node that a run ended with counts while `is_there` says so: its slot may have another
    /// key by now, or it may be one that searches for this key's tenant pass.
    fn step(&mut self, step: Option<Step>, is_there: &impl Fn(NodeId) -> bool) -> Placing {
        self.uses += 1;
        let Some(step) = step else { return Placing::default() };
        let Placing { after, tail } = self.runs.step(&step, self.len());
        let [after, tail] = [after, tail].map(|id| id.filter(|id| is_there(*id)));
        Placing { after: after.filter(|id| id.slot() != step.id.slot()), tail }
    }

    /// A key was opened, or marked as used.
    pub fn opened(
        &mut self,
        id: NodeId,
        by: Option<Use>,
        size_bytes: Option<u64>,
        is_there: impl Fn(NodeId) -> bool,
    ) {
        self.opened_in(0, id, by, size_bytes, is_there);
    }

    /// [`Order::opened`] in a store with tenants.
    pub(in crate::store) fn opened_in(
        &mut self,
        tenant: u32,
        id: NodeId,
        by: Option<Use>,
        size_bytes: Option<u64>,
        is_there: impl Fn(NodeId) -> bool,
    ) {
        let step = by.map(|by| Step { by, tenant, id, size_bytes, publishes: false });
        let Placing { after, tail } = self.step(step, &is_there);
        if self.policy.moves() {
            self.take_back(id.slot());
        }
        self.policy.touch(id.slot(), after.map(NodeId::slot));
        self.place_in_queue(step, after, &is_there);
        self.end_run(tail);
    }

    /// Moves the key of a step behind the last key of its run in its queue, if `after` is in another queue. With interleaved requests,
    /// `after` may be another request's. Returns the key that it is behind.
    fn place_in_queue(
        &mut self,
        step: Option<Step>,
        after: Option<NodeId>,
        is_there: &impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let queue_of = |id: NodeId| self.policy.heat(id.slot()).map(Heat::queue);
        let Some((step, queue)) = step.and_then(|step| Some((step, queue_of(step.id)?))) else {
            return after;
        };
        let is_beside = |id: &NodeId| is_there(*id) && queue_of(*id) == Some(queue);
        match self.runs.entered_queue(&step, queue).filter(is_beside) {
            Some(before) if !after.as_ref().is_some_and(is_beside) => {
                self.policy.insert(step.id.slot(), Admission { key: 0, after: Some(before.slot()) });
                Some(before)
            }
            _ => after,
        }
    }

    fn end_run(&mut self, tail: Option<NodeId>) {
        if let Some(tail) = tail.map(NodeId::slot) {
            if let Some(heat) = self.young.let_go(tail) {
                self.policy.restore(tail, heat);
            }
            self.policy.end_run(tail);
        }
    }

    /// A value of a tenant was finished, and may be renamed next: until it had the time for that, others go first.
    pub fn finished(
        &mut self,
        (id, tenant): (NodeId, u32),
        key: u64,
        by: Option<Use>,
        size_bytes: Option<u64>,
        is_there: impl Fn(NodeId) -> bool,
    ) {
        let after = self.published_in(tenant, id, key, by, size_bytes, is_there);
        if self.policy.gives() {
            self.young.enter(id.slot(), tenant, after, Instant::now());
        }
    }

    /// A value was published, or got the name that `key` is a hash of.
    pub fn published(
        &mut self,
        id: NodeId,
        key: u64,
        by: Option<Use>,
        size_bytes: Option<u64>,
        is_there: impl Fn(NodeId) -> bool,
    ) {
        self.published_in(0, id, key, by, size_bytes, is_there);
    }

    /// [`Order::published`] in a store with tenants. Returns the key that it is behind.
    pub(in crate::store) fn published_in(
        &mut self,
        tenant: u32,
        id: NodeId,
        key: u64,
        by: Option<Use>,
        size_bytes: Option<u64>,
        is_there: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let step = by.map(|by| Step { by, tenant, id, size_bytes, publishes: true });
        let Placing { after, tail } = self.step(step, &is_there);
        self.take_back(id.slot());
        self.young.leave(id.slot());
        self.policy.insert(id.slot(), Admission { key, after: after.map(NodeId::slot) });
        let after = self.place_in_queue(step, after, &is_there);
        self.end_run(tail);
        after
    }

    /// Before a search of a scope with so many keys: what is young no longer is as any other key.
    pub fn grow_up(&mut self, scope: SearchScope, keys: u64, is_there: impl Fn(u32, NodeId) -> bool) {
        let now = Instant::now();
        while let Some((slot, tenant)) = self.young.grown_up(scope, keys, now) {
            let Some((heat, after)) = self.young.leave(slot) else { continue };
            self.policy.restore(slot, heat);
            if let Some(after) = after.filter(|id| is_there(tenant, *id)) {
                self.policy.insert(slot, Admission { key: 0, after: Some(after.slot()) });
            }
        }
    }

    /// Whether a key goes only where no other one can.
    pub fn is_young(&self, slot: Slot) -> bool {
        self.young.has(slot)
    }

    /// Whether a value was finished a moment ago and has not been renamed since.
    pub fn is_fresh(&self, slot: Slot) -> bool {
        self.young.is_fresh(slot)
    }

    /// Has searches not meet a young key again until it is used or has grown up.
    pub fn hold_young(&mut self, slot: Slot) {
        if let Some(heat) = self.policy.heat(slot) {
            self.policy.remove(slot);
            self.young.hold(slot, heat);
        }
    }

    /// The young keys of a scope, the oldest first.
    pub fn young_of(&self, scope: SearchScope) -> impl Iterator<Item = Slot> + '_ {
        self.young.of(scope)
    }

    /// A key is as a start found it.
    pub fn restored(&mut self, slot: Slot, heat: Heat) {
        self.policy.restore(slot, heat);
    }

    /// A key is gone for good.
    pub fn removed(&mut self, slot: Slot) {
        self.young.leave(slot);
        if self.aside.take(slot).is_none() {
            self.policy.remove(slot);
        }
    }

    /// A key was evicted, or its value replaced: what is known of its use is kept for its next value.
    pub fn evicted(&mut self, slot: Slot, key: u64) {
        self.take_back(slot);
        self.young.leave(slot);
        self.policy.evicted(slot, key);
    }

    /// Whether the hash of a key is of any use to the policy.
    pub fn needs_keys(&self) -> bool {
        self.policy.remembers()
    }

    /// Sets a key of a tenant aside: [`Order::victim`] does not ask about it until it is used.
    pub fn set_aside(&mut self, slot: Slot, tenant: u32) {
        if let Some(heat) = self.policy.heat(slot) {
            self.policy.remove(slot);
            self.aside.put(tenant, slot, heat);
        }
    }

    fn take_back(&mut self, slot: Slot) {
        if let Some(heat) = self.aside.take(slot).or_else(|| self.young.let_go(slot)) {
            self.policy.restore(slot, heat);
        }
    }

    /// What was set aside of a tenant, coldest first.
    pub fn set_aside_of(&self, tenant: u32) -> impl Iterator<Item = Slot> + '_ {
        self.aside.of(tenant)
    }

    /// How many slots were set aside.
    pub fn set_aside_len(&self) -> usize {
        self.aside.len()
    }

    /// The coldest slot of a scope that goes, of those that were not set aside.
    pub fn victim(&self, scope: SearchScope, ask: &mut dyn FnMut(Slot) -> VictimVerdict) -> VictimSearch {
        self.policy.victim(scope, ask)
    }

    /// Has the next searches of a scope step over what this one passed. Nothing has changed since.
    pub fn note_passed(&mut self, scope: SearchScope, passed: Passed) {
        self.policy.note_passed(scope, passed);
    }

    /// A key of a tenant may go that could not.
    pub fn unpinned(&mut self, tenant: u32) {
        self.policy.forget_passed(Some(tenant));
        self.policy.forget_passed(None);
    }

    /// A key of a tenant that could not be deleted goes to the hot end, and behind all that can go: it is tried again when its
    /// turn has come again, and is not in the way of every eviction until then.
    pub fn postpone(&mut self, slot: Slot, tenant: u32) {
        self.take_back(slot);
        if let Some(heat) = self.policy.heat(slot) {
            // By way of a removal: not every policy moves what it has.
            self.policy.remove(slot);
            self.policy.restore(slot, heat);
            self.young.enter(slot, tenant, None, Instant::now());
        }
    }

    /// All slots, coldest first, as they are now.
    pub fn all(&self) -> Vec<(Slot, Heat)> {
        self.all_later()()
    }

    /// The same, to be walked through when nobody waits for it.
    pub fn all_later(&self) -> Later {
        let (mut all, rest, young) = (self.aside.all(), self.policy.order_later(), self.young.all_held());
        Box::new(move || {
            let mut rest = rest();
            if !young.is_empty() {
                // Each at the hot end of its queue.
                rest.extend(young);
                rest.sort_by_key(|(_, heat)| heat.queue());
            }
            all.extend(rest);
            all
        })
    }

    /// Makes room for the slots below this one, in one piece.
    pub fn reserve(&mut self, slots: usize) {
        self.policy.reserve(slots);
    }

    /// How many slots there are.
    pub fn len(&self) -> usize {
        self.policy.len() + self.aside.len() + self.young.held_len()
    }

    /// Whether there is none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Uses so far.
    pub fn uses(&self) -> u64 {
        self.uses
    }
}
