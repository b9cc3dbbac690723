//! Keys that a search for a victim *set aside*: took out of the eviction policy, because their tenant's reserve protects
//! them. They wait in one queue for each tenant until they are used or removed. Once a key loses the protection, it is
//! evicted before any key of the policy.

use std::collections::BTreeMap;

use super::list::{ListInsertPosition, SlotLinkTable, SlotList, Walk};
use super::{Heat, Slot};
use crate::key::TenantNumber;

/// The keys that were taken out of the policy because a reserve protects them. INVARIANT: no queue is empty.
#[derive(Default)]
pub(super) struct ReserveProtectedKeys {
    /// Each key's tenant, and the rank that it had in the policy.
    links: SlotLinkTable<(TenantNumber, Heat)>,
    queues: BTreeMap<TenantNumber, SlotList>,
}

tables!(ReserveProtectedKeys { links, queues });

impl ReserveProtectedKeys {
    /// Adds a protected key at the back of its tenant's queue. `heat` is kept for the key's return to the policy.
    pub(super) fn push_to_tenant_queue(&mut self, tenant: TenantNumber, slot: Slot, heat: Heat) {
        self.links.link(
            self.queues.entry(tenant).or_default(),
            slot,
            (tenant, heat),
            ListInsertPosition::HotEnd,
        );
    }

    /// Removes a key and returns the rank that it had in the policy. `None` if the key is not here.
    pub(super) fn take(&mut self, slot: Slot) -> Option<Heat> {
        let (tenant, heat) = self.links.get(slot)?;
        let queue = self.queues.get_mut(&tenant)?;
        self.links.unlink(queue, slot);
        if queue.coldest().is_none() {
            self.queues.remove(&tenant);
        }
        Some(heat)
    }

    pub(super) fn contains(&self, slot: Slot) -> bool {
        self.links.get(slot).is_some()
    }

    /// A tenant's keys that its reserve protects, in the order of their eviction.
    pub(super) fn of_tenant(&self, tenant: TenantNumber) -> impl Iterator<Item = Slot> + '_ {
        self.queues.get(&tenant).into_iter().flat_map(|queue| self.links.iter(queue))
    }

    /// All keys with their ranks, tenant by tenant, and each tenant's in the order of their eviction.
    pub(super) fn all(&self) -> Vec<(Slot, Heat)> {
        let slots = self.queues.values().flat_map(|queue| self.links.iter(queue));
        slots.filter_map(|slot| Some((slot, self.links.get(slot)?.1))).collect()
    }

    /// Lists the keys of [`ReserveProtectedKeys::all`] in steps, like [`super::Policy::walk`].
    pub(super) fn list_next_batch_of_protected_keys(
        &mut self,
        walk: &mut Walk,
        most: usize,
        found: &mut Vec<(Slot, Heat)>,
    ) -> bool {
        let queue_from = |tenant| {
            self.queues.range(TenantNumber(tenant)..).next().map(|(tenant, queue)| (tenant.0, queue))
        };
        self.links.visit_next_slots(walk, queue_from, most, |slot, (_, heat)| found.push((slot, heat)))
    }

    pub(super) fn len(&self) -> usize {
        self.links.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tenant_has_a_fifo_queue() {
        let heat = Heat::new(1, 3);
        let mut protected = ReserveProtectedKeys::default();
        for (tenant, slot) in [(2, 9), (1, 5), (2, 4), (1, 6)] {
            protected.push_to_tenant_queue(TenantNumber(tenant), slot, heat);
        }
        assert_eq!(protected.all(), [(5, heat), (6, heat), (9, heat), (4, heat)]);
        assert_eq!((protected.take(9), protected.take(9), protected.take(7)), (Some(heat), None, None));
        protected.push_to_tenant_queue(TenantNumber(2), 9, heat);
        assert_eq!(protected.of_tenant(TenantNumber(2)).collect::<Vec<_>>(), [4, 9]);
        assert_eq!(protected.len(), 4);
        assert!([4, 5, 6, 9].into_iter().all(|slot| protected.take(slot).is_some()));
        assert!(protected.queues.is_empty());
    }
}
