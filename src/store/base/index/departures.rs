//! The victims of eviction that are being deleted.
//!
//! A victim counts as usage until its record is deleted. Meanwhile no other evicting thread chooses it, and all such
//! threads treat its space as about to be freed.

use hashbrown::HashMap;

use super::tenant_entry::Usage;
use super::waiting::PutQueuePosition;
use super::{Index, NodeId};
use crate::key::TenantNumber;

#[derive(Default)]
pub(in crate::store) struct VictimsBeingDeleted {
    /// Each victim, with the position in the queue of waiting puts of the put that evicts it.
    pub(super) victims: HashMap<NodeId, PutQueuePosition>,
}

tables!(VictimsBeingDeleted { victims });

impl Index {
    /// Notes that the put at `place` has chosen a victim.
    pub(in crate::store) fn begin_eviction(&mut self, id: NodeId, place: PutQueuePosition) {
        self.departures.victims.insert(id, place);
    }

    pub(in crate::store) fn end_eviction(&mut self, id: NodeId) {
        self.departures.victims.remove(&id);
        if self.linked(id).is_ok() {
            // The key was not evicted after all, so wake the waiting puts, which may evict it.
            self.waiting.wake(None);
        }
    }

    pub(in crate::store) fn is_being_evicted(&self, id: NodeId) -> bool {
        self.departures.victims.contains_key(&id)
    }

    /// The victims that are being deleted but still count as usage: those of one tenant, or for `None` of all tenants.
    pub(in crate::store) fn keys_being_evicted(
        &self,
        tenant: Option<TenantNumber>,
    ) -> impl Iterator<Item = NodeId> {
        let counts =
            move |id: &NodeId| self.linked(*id).is_ok_and(|node| tenant.is_none_or(|it| it == node.tenant));
        self.departures.victims.keys().copied().filter(counts)
    }

    /// The bytes and the number of the victims that are being deleted: those of one tenant, or for `None` of all tenants.
    pub(in crate::store) fn usage_being_evicted(&self, tenant: Option<TenantNumber>) -> Usage {
        let mut sum = Usage::default();
        for id in self.keys_being_evicted(tenant) {
            sum.add(Usage { bytes: self.charge_of(id), keys: 1 });
        }
        sum
    }

    /// Credits a victim's space to the waiting put that chose the victim. Call it and unlink the victim without releasing
    /// the index lock in between, so that no other put sees the space as free.
    pub(in crate::store) fn credit_victim_space_to_put(&mut self, id: NodeId) {
        let Some(&place) = self.departures.victims.get(&id) else { return };
        let Ok(node) = self.linked(id) else { return };
        let tenant = node.tenant;
        let freed = Usage { bytes: self.charge_of(id), keys: 1 };
        self.waiting.credit_freed_space(place, tenant, freed);
    }
}
