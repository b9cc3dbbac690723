//! The eviction order of a store. It combines a policy, the keys that a tenant's reserve protects, the keys that were just
//! closed, and the sequences of keys that one process used in a row, which `lru-chain` and `mq-chain` evict from the end.
//!
//! Several calls take `is_linked`, which tells whether an earlier key of a sequence still exists, unpinned and in the same
//! tenant. A key is placed next to its predecessor only if so. If not, the predecessor's slot may have been reused, or may
//! lie in a range that searches for a victim skip.

use std::time::Instant;

use super::node_id::NodeId;
use super::protected_keys::ReserveProtectedKeys;
use super::runs::{KeyAccess, KeySequencesByProcess, TenantNumberAndSize, Use};
use super::young::{EvictLastReason, RecentlyClosedKeys};
use super::{Admission, Heat, Later, Passed, Policy, SearchScope, Slot, VictimSearch, VictimVerdict, Walk};
use crate::key::TenantNumber;

/// The eviction order of every linked value and symlink.
pub struct Order {
    policy: Box<dyn Policy>,
    /// Keys that were taken out of the policy because their tenant's reserve protects them. Once a key loses that
    /// protection, it is evicted before any key of the policy.
    protected: ReserveProtectedKeys,
    young: RecentlyClosedKeys,
    runs: KeySequencesByProcess,
    uses: u64,
}

tables!(Order { policy, protected, young, runs });

/// The position of a walk that lists the whole eviction order in steps ([`Order::list_next_slots`]).
#[derive(Debug, Default)]
pub(in crate::store) struct EvictionOrderCursor {
    protected: Walk,
    policy: Walk,
    is_in_policy: bool,
}

impl Order {
    /// Creates an empty order.
    pub fn new(policy: Box<dyn Policy>) -> Order {
        Order {
            policy,
            protected: ReserveProtectedKeys::default(),
            young: RecentlyClosedKeys::default(),
            runs: KeySequencesByProcess::default(),
            uses: 0,
        }
    }

    /// Describes tenant `number` as if it owned every key of the store, for callers that do not know its key count.
    fn tenant_sized_as_whole_store(&self, number: TenantNumber) -> TenantNumberAndSize {
        TenantNumberAndSize { number, keys: self.len() }
    }

    /// Records a use of a key. If possible, places the key next to the key that the same process used before it, and
    /// returns that earlier key. `apply` must report the use to the policy, and pass its own second argument on as `after`.
    fn record_use_and_place_by_previous_key(
        &mut self,
        access: Option<KeyAccess>,
        is_linked: impl Fn(NodeId) -> bool,
        apply: impl FnOnce(&mut dyn Policy, Option<Slot>),
    ) -> Option<NodeId> {
        self.uses += 1;
        let Some(access) = access else {
            self.runs.count_access_by_unknown_process();
            apply(&mut *self.policy, None);
            return None;
        };
        let slot = access.id.slot();
        // A key that a process uses again within one sequence of keys keeps its place, so that the keys that followed it
        // are still evicted first. It moves only if the use takes it to another queue.
        let is_repeat = self.runs.record_access(&access, self.len());
        let old_queue = self.policy.heat(slot).map(Heat::eviction_queue_index).filter(|_| is_repeat);
        apply(&mut *self.policy, is_repeat.then_some(slot));
        let queue_of = |slot| self.policy.heat(slot).map(Heat::eviction_queue_index);
        let queue = queue_of(slot).filter(|queue| Some(*queue) != old_queue)?;
        let is_in_queue = |id: NodeId| is_linked(id) && queue_of(id.slot()) == Some(queue);
        let predecessor = self.runs.enter_queue_and_find_predecessor(&access, queue, is_in_queue)?;
        self.policy.insert(slot, Admission { key: 0, after: Some(predecessor.slot()) });
        Some(predecessor)
    }

    /// Records that a key was opened or touched, in a store whose only tenant is number 0. The value's size is ignored.
    pub fn opened(
        &mut self,
        id: NodeId,
        by: Option<Use>,
        _size_bytes: Option<u64>,
        is_linked: impl Fn(NodeId) -> bool,
    ) {
        self.record_open(self.tenant_sized_as_whole_store(TenantNumber(0)), id, by, is_linked);
    }

    /// Records that a key of a tenant was opened or touched.
    pub(in crate::store) fn record_open(
        &mut self,
        tenant: TenantNumberAndSize,
        id: NodeId,
        by: Option<Use>,
        is_linked: impl Fn(NodeId) -> bool,
    ) {
        if self.policy.moves() {
            self.return_to_policy(id.slot());
        }
        let access = by.map(|by| KeyAccess { by, tenant, id, publishes: false });
        self.record_use_and_place_by_previous_key(access, is_linked, |policy, after| {
            policy.touch(id.slot(), after)
        });
    }

    /// Records that a value was closed and published. It is evicted last until it is renamed or a short time has passed.
    pub fn finished(
        &mut self,
        (id, tenant): (NodeId, TenantNumber),
        key: u64,
        by: Option<Use>,
        _size_bytes: Option<u64>,
        is_linked: impl Fn(NodeId) -> bool,
    ) {
        self.record_close_and_publication(self.tenant_sized_as_whole_store(tenant), id, key, by, is_linked);
    }

    /// Records that a value of `tenant` was closed and published, so that it is evicted last for a moment. Unlike
    /// [`Order::finished`], it takes the tenant's own key count, so it suits a store with several tenants.
    pub(in crate::store) fn record_close_and_publication(
        &mut self,
        tenant: TenantNumberAndSize,
        id: NodeId,
        key: u64,
        by: Option<Use>,
        is_linked: impl Fn(NodeId) -> bool,
    ) {
        let after = self.record_publication_or_rename(tenant, id, key, by, is_linked);
        if self.policy.gives() {
            self.young.insert(id.slot(), tenant.number, EvictLastReason::Closed, after, Instant::now());
        }
    }

    /// Has a temporary file evicted last until its rename. Call it right after the file was published or restored.
    pub(in crate::store) fn evict_last_until_renamed(&mut self, slot: Slot, tenant: TenantNumber) {
        if self.policy.gives() {
            let after = self.young.predecessor(slot);
            self.young.insert(slot, tenant, EvictLastReason::Temporary, after, Instant::now());
        }
    }

    /// Records that a value was published or renamed, in a store whose only tenant is number 0. `key` is the hash of the
    /// value's name. The value's size is ignored.
    pub fn published(
        &mut self,
        id: NodeId,
        key: u64,
        by: Option<Use>,
        _size_bytes: Option<u64>,
        is_linked: impl Fn(NodeId) -> bool,
    ) {
        self.record_publication_or_rename(
            self.tenant_sized_as_whole_store(TenantNumber(0)),
            id,
            key,
            by,
            is_linked,
        );
    }

    /// Records that a value of a tenant was published or renamed. If the value is placed next to the key that the same
    /// process used before it, returns that key.
    pub(in crate::store) fn record_publication_or_rename(
        &mut self,
        tenant: TenantNumberAndSize,
        id: NodeId,
        key: u64,
        by: Option<Use>,
        is_linked: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        self.return_to_policy(id.slot());
        self.young.remove(id.slot());
        let access = by.map(|by| KeyAccess { by, tenant, id, publishes: true });
        self.record_use_and_place_by_previous_key(access, is_linked, |policy, after| {
            policy.insert(id.slot(), Admission { key, after })
        })
    }

    /// Turns just-closed keys, which are evicted last, into normal candidates for eviction: those that are old enough, and
    /// the oldest ones if the scope has too many. Call it before searching `scope`, which has `keys` keys, for a victim.
    pub fn grow_up(
        &mut self,
        scope: SearchScope,
        keys: u64,
        is_linked: impl Fn(TenantNumber, NodeId) -> bool,
    ) {
        self.end_post_close_protections(scope, keys, usize::MAX, is_linked);
    }

    /// Makes up to `most` just-closed keys normal candidates for eviction. Returns `false` if more may be due.
    pub(in crate::store) fn end_post_close_protections(
        &mut self,
        scope: SearchScope,
        keys: u64,
        most: usize,
        is_linked: impl Fn(TenantNumber, NodeId) -> bool,
    ) -> bool {
        let now = Instant::now();
        for _ in 0..most {
            let Some((slot, tenant)) = self.young.next_key_to_unprotect(scope, keys, now) else {
                return true;
            };
            let Some((heat, after)) = self.young.remove(slot) else { continue };
            self.policy.restore(slot, heat);
            if let Some(after) = after.filter(|id| is_linked(tenant, *id)) {
                self.policy.insert(slot, Admission { key: 0, after: Some(after.slot()) });
            }
        }
        false
    }

    /// Whether a key was just closed or awaits its rename, and so is evicted only if no other key can be.
    pub fn is_young(&self, slot: Slot) -> bool {
        self.young.contains(slot)
    }

    /// Whether a value was closed a moment ago and has not been renamed since.
    pub fn is_fresh(&self, slot: Slot) -> bool {
        self.young.is_within_protection_period(slot)
    }

    /// Takes a just-closed key out of the policy, so that searches for a victim do not meet it again until it is used or
    /// becomes a normal candidate for eviction.
    pub fn hold_young(&mut self, slot: Slot) {
        if let Some(heat) = self.policy.heat(slot) {
            self.policy.remove(slot);
            self.young.mark_out_of_policy(slot, heat);
        }
    }

    pub(in crate::store) fn tenants_with_young_keys(&self) -> Vec<TenantNumber> {
        self.young.tenants()
    }

    /// The young (recently closed) keys of a scope, in the order of their eviction.
    pub fn young_of(&self, scope: SearchScope) -> impl Iterator<Item = Slot> + '_ {
        self.young.in_scope(scope)
    }

    /// Adds a key that was found at startup. The key becomes the most recently used one of its queue; `heat` is its saved
    /// rank, which names that queue.
    pub fn restored(&mut self, slot: Slot, heat: Heat) {
        self.policy.restore(slot, heat);
    }

    /// Forgets a key that was deleted. Unlike with an eviction, its use count is not remembered.
    pub fn removed(&mut self, slot: Slot) {
        self.young.remove(slot);
        if self.protected.take(slot).is_none() {
            self.policy.remove(slot);
        }
    }

    /// Forgets a key that was evicted or replaced. Its frequency is kept for the next value with the hash `key`.
    pub fn evicted(&mut self, slot: Slot, key: u64) {
        self.return_to_policy(slot);
        self.young.remove(slot);
        self.policy.evicted(slot, key);
    }

    /// Whether the policy remembers evicted keys by their hashes. If not, callers need not compute the hashes.
    pub fn needs_keys(&self) -> bool {
        self.policy.remembers()
    }

    /// Takes a key out of the policy because its tenant's reserve protects it. [`Order::victim`] does not propose the key
    /// until it is used again.
    pub fn set_aside(&mut self, slot: Slot, tenant: TenantNumber) {
        if let Some(heat) = self.policy.heat(slot) {
            self.policy.remove(slot);
            self.protected.push_to_tenant_queue(tenant, slot, heat);
        }
    }

    /// Puts a key back into the policy if it was taken out, either for its tenant's reserve or because it was just closed.
    fn return_to_policy(&mut self, slot: Slot) {
        if let Some(heat) = self.protected.take(slot).or_else(|| self.young.mark_back_in_policy(slot)) {
            self.policy.restore(slot, heat);
        }
    }

    /// A tenant's keys that were taken out of the policy because its reserve protects them, in the order of eviction.
    pub fn set_aside_of(&self, tenant: TenantNumber) -> impl Iterator<Item = Slot> + '_ {
        self.protected.of_tenant(tenant)
    }

    /// The number of keys that were taken out of the policy because a reserve protects them.
    pub fn set_aside_len(&self) -> usize {
        self.protected.len()
    }

    /// Proposes slots to `ask`, coldest first, until it answers `Goes`. Leaves out the keys that `set_aside` or
    /// `hold_young` took out of the policy.
    pub fn victim(&self, scope: SearchScope, ask: &mut dyn FnMut(Slot) -> VictimVerdict) -> VictimSearch {
        self.policy.victim(scope, ask)
    }

    /// Saves the ranges of slots that a search for a victim found to be pinned or another tenant's, so that later
    /// searches of the same scope skip those ranges. The order must not have changed since that search.
    pub fn note_passed(&mut self, scope: SearchScope, passed: Passed) {
        self.policy.note_passed(scope, passed);
    }

    /// Records that a key was pinned. It returns to the policy, where searches for a victim can skip it.
    pub(in crate::store) fn record_pin(&mut self, slot: Slot) {
        self.return_to_policy(slot);
    }

    /// Makes victim searches stop skipping a tenant's keys, after a key was unpinned or a removal reopened the tenant.
    pub fn unpinned(&mut self, tenant: TenantNumber) {
        self.policy.forget_passed(Some(tenant));
        self.policy.forget_passed(None);
    }

    /// Moves a victim that could not be deleted to the back of its eviction queue and protects it like a just-closed key,
    /// so that later evictions try other keys first.
    pub fn postpone(&mut self, slot: Slot, tenant: TenantNumber) {
        self.return_to_policy(slot);
        if self.move_to_back(slot) {
            self.young.insert(slot, tenant, EvictLastReason::Closed, None, Instant::now());
        }
    }

    /// Moves a key to the back of its eviction queue without counting a use. Returns whether the policy has the key.
    pub(in crate::store) fn move_to_back(&mut self, slot: Slot) -> bool {
        let Some(heat) = self.policy.heat(slot) else { return false };
        // Remove the slot first: under FIFO, `restore` does not move a slot that is already in the policy.
        self.policy.remove(slot);
        self.policy.restore(slot, heat);
        true
    }

    pub(in crate::store) fn contains(&self, slot: Slot) -> bool {
        self.policy.heat(slot).is_some()
            || self.protected.contains(slot)
            || self.young.is_taken_out_of_eviction_policy(slot)
    }

    /// Appends about `most` further slots of a walk to `found`, and returns whether the walk has ended. Restoring the
    /// slots one by one reproduces the order. A key that moves between the calls may be missed or repeated.
    pub(in crate::store) fn list_next_slots(
        &mut self,
        walk: &mut EvictionOrderCursor,
        most: usize,
        found: &mut Vec<(Slot, Heat)>,
    ) -> bool {
        walk.is_in_policy = walk.is_in_policy
            || self.protected.list_next_batch_of_protected_keys(&mut walk.protected, most, found);
        let has_ended = walk.is_in_policy && self.policy.walk(&mut walk.policy, most, found);
        if has_ended {
            found.extend(self.young.keys_out_of_policy());
        }
        has_ended
    }

    /// All slots with their ranks, in the order of eviction.
    pub fn all(&self) -> Vec<(Slot, Heat)> {
        self.all_later()()
    }

    /// Takes a snapshot of all slots, which can be listed without the index lock. It copies the whole order.
    pub fn all_later(&self) -> Later {
        let mut all = self.protected.all();
        let rest = self.policy.order_later();
        let young = self.young.keys_out_of_policy();
        Box::new(move || {
            let mut rest = rest();
            if !young.is_empty() {
                // Just-closed keys that were taken out of the policy belong at the hot end of their queues. Appending them
                // achieves that, because the sort by queue is stable.
                rest.extend(young);
                rest.sort_by_key(|(_, heat)| heat.eviction_queue_index());
            }
            all.extend(rest);
            all
        })
    }

    /// Tells the policy to expect slot numbers below `slots`, so that it may allocate room for them.
    pub fn reserve(&mut self, slots: usize) {
        self.policy.reserve(slots);
    }

    /// The number of slots in the order.
    pub fn len(&self) -> usize {
        self.policy.len() + self.protected.len() + self.young.count_taken_out_of_eviction_policy()
    }

    /// Whether the order has no slots.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of uses recorded so far.
    pub fn uses(&self) -> u64 {
        self.uses
    }
}
