//! The victims that are being deleted, and the room that waiting puts want.
//!
//! A victim counts as usage until its record is deleted. Meanwhile no other evictor chooses it, and all evictors
//! count on its room.

use hashbrown::{HashMap, HashSet};

use super::tenant_entry::Usage;
use super::{Index, NodeId};

#[derive(Default)]
pub(in crate::store) struct Departures {
    pub(in crate::store) victims: HashSet<NodeId>,
    /// What the puts that are evicting will add, by tenant.
    wanted: HashMap<u32, Usage>,
}

impl Departures {
    pub(in crate::store) fn add_wanted(&mut self, tenant: u32, adds: Usage) {
        self.wanted.entry(tenant).or_default().add(adds);
    }

    pub(in crate::store) fn remove_wanted(&mut self, tenant: u32, adds: Usage) {
        let wanted = self.wanted.entry(tenant).or_default();
        wanted.subtract(adds);
        if *wanted == Usage::default() {
            self.wanted.remove(&tenant);
        }
    }

    /// What the evicting puts of a tenant will add, or for `None` those of the store.
    pub(in crate::store) fn wanted(&self, tenant: Option<u32>) -> Usage {
        let mut sum = Usage::default();
        for (_, wanted) in self.wanted.iter().filter(|(number, _)| tenant.is_none_or(|it| it == **number)) {
            sum.add(*wanted);
        }
        sum
    }
}

impl Index {
    pub(in crate::store) fn is_leaving(&self, id: NodeId) -> bool {
        self.departures.victims.contains(&id)
    }

    /// The victims of a tenant, or for `None` of the store, that still count as usage.
    pub(in crate::store) fn leaving_keys(&self, tenant: Option<u32>) -> impl Iterator<Item = NodeId> {
        let counts =
            move |id: &NodeId| self.linked(*id).is_ok_and(|node| tenant.is_none_or(|it| it == node.tenant));
        self.departures.victims.iter().copied().filter(counts)
    }

    /// The usage of [`Index::leaving_keys`].
    pub(in crate::store) fn leaving(&self, tenant: Option<u32>) -> Usage {
        let mut sum = Usage::default();
        for id in self.leaving_keys(tenant) {
            sum.add(Usage { bytes: self.at(id.slot()).blocks * 512, keys: 1 });
        }
        sum
    }
}
