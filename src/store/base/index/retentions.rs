//! Retentions, which protect keys from eviction until a deadline. A retained node is pinned like any other, and this table
//! adds when the pin ends. Other keys cost nothing here.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;

use super::tenant_entry::Usage;
use super::{Index, NodeId};
use crate::key::TenantNumber;
use crate::os::access::Credentials;
use crate::store::base::policy::Slot;
use crate::tables::SplitMap;

/// The time at which a key's protection from eviction ends, in seconds since 1970.
pub(crate) type RetentionEndUnixSeconds = u32;

/// The keys that are protected from eviction until a deadline. INVARIANT: each slot is a linked, pinned key, `queue` has it
/// once, and the usage sums are those of the slots ([`Index::check_retentions`]).
#[derive(Debug, Default)]
pub(in crate::store) struct Retentions {
    until: SplitMap<Slot, RetentionEndUnixSeconds>,
    /// For some of the keys, a user who is known to have read permission.
    readers: SplitMap<Slot, Arc<Credentials>>,
    queue: BTreeSet<(RetentionEndUnixSeconds, Slot)>,
    by_tenant: HashMap<TenantNumber, Usage>,
    total: Usage,
}

tables!(Retentions { until, readers, queue, by_tenant });

impl Retentions {
    /// When a key's protection from eviction ends, if it is protected until a deadline.
    pub(in crate::store) fn of(&self, slot: Slot) -> Option<RetentionEndUnixSeconds> {
        if self.queue.is_empty() { None } else { self.until.get(&slot).copied() }
    }

    /// The bytes and the number of a tenant's keys that are pinned until a deadline. For `None`, those of all tenants.
    pub(in crate::store) fn usage(&self, tenant: Option<TenantNumber>) -> Usage {
        tenant.map_or(self.total, |number| self.by_tenant.get(&number).copied().unwrap_or_default())
    }

    /// The earliest time at which any key's protection from eviction ends.
    pub(in crate::store) fn earliest_deadline(&self) -> Option<RetentionEndUnixSeconds> {
        self.queue.first().map(|(until, _)| *until)
    }

    pub(super) fn forget_tenant(&mut self, number: TenantNumber) {
        self.by_tenant.remove(&number);
    }

    /// Subtracts `old` from the tenant's and the store's totals of keys that are pinned until a deadline, and adds `new`.
    fn adjust_retained_usage(&mut self, tenant: TenantNumber, old: Usage, new: Usage) {
        for sum in [self.by_tenant.entry(tenant).or_default(), &mut self.total] {
            *sum = Usage { bytes: sum.bytes - old.bytes + new.bytes, keys: sum.keys - old.keys + new.keys };
        }
    }

    /// Up to `most` keys whose protection from eviction has ended at `now`, earliest first.
    pub(in crate::store) fn expired_slots(
        &self,
        now: RetentionEndUnixSeconds,
        most: usize,
    ) -> impl Iterator<Item = Slot> {
        self.queue.iter().take_while(move |(until, _)| *until <= now).take(most).map(|(_, slot)| *slot)
    }

    /// Gives a deadline to a pinned key that has none.
    pub(super) fn insert(
        &mut self,
        slot: Slot,
        tenant: TenantNumber,
        bytes: u64,
        until: RetentionEndUnixSeconds,
    ) {
        self.adjust_retained_usage(tenant, Usage::default(), Usage { bytes, keys: 1 });
        self.until.insert(slot, until);
        self.queue.insert((until, slot));
    }

    /// Updates the totals after the size of a pinned key has changed. Does nothing if its pin has no deadline.
    pub(super) fn resize(&mut self, slot: Slot, tenant: TenantNumber, old_bytes: u64, new_bytes: u64) {
        if self.of(slot).is_some() {
            self.adjust_retained_usage(
                tenant,
                Usage { bytes: old_bytes, keys: 1 },
                Usage { bytes: new_bytes, keys: 1 },
            );
        }
    }

    /// Removes a key's deadline, if it has one.
    pub(super) fn forget(&mut self, slot: Slot, tenant: TenantNumber, bytes: u64) {
        if let Some(until) = self.of(slot) {
            self.until.remove(&slot);
            self.readers.remove(&slot);
            self.queue.remove(&(until, slot));
            self.adjust_retained_usage(tenant, Usage { bytes, keys: 1 }, Usage::default());
        }
    }
}

impl Index {
    /// Returns whether a linked node has a pin without an end.
    pub(in crate::store) fn is_pinned_for_ever(&self, id: NodeId) -> bool {
        self.linked(id).is_ok_and(|node| node.pinned) && self.retentions.of(id.slot()).is_none()
    }

    /// When a linked node's protection from eviction ends, if it is protected until a deadline.
    pub(in crate::store) fn retained_until(&self, id: NodeId) -> Option<RetentionEndUnixSeconds> {
        self.linked(id).ok().and_then(|_| self.retentions.of(id.slot()))
    }

    /// Moves the deadline of a key's timed pin. The pinned totals stay the same. Does nothing if the key has no timed pin.
    pub(in crate::store) fn set_retention_deadline(&mut self, id: NodeId, until: RetentionEndUnixSeconds) {
        if let Some(old) = self.retained_until(id) {
            self.retentions.queue.remove(&(old, id.slot()));
            self.retentions.queue.insert((until, id.slot()));
            self.retentions.until.insert(id.slot(), until);
        }
    }

    /// Sets or forgets the user who is known to have read permission for a key that is pinned until a deadline.
    pub(in crate::store) fn cache_read_permission(&mut self, id: NodeId, who: Option<&Arc<Credentials>>) {
        if self.retained_until(id).is_none() {
            return;
        }
        if let Some(who) = who {
            self.retentions.readers.insert(id.slot(), Arc::clone(who));
        } else {
            self.retentions.readers.remove(&id.slot());
        }
    }

    /// Returns whether a node is a key that is pinned until a deadline, and that `who` is known to be allowed to read.
    pub(in crate::store) fn is_known_to_be_readable_by(&self, id: NodeId, who: &Credentials) -> bool {
        self.retentions.readers.get(&id.slot()).is_some_and(|known| **known == *who)
            && self.linked(id).is_ok()
    }

    /// Checks the table of pin deadlines against the nodes, and returns a description of the first mismatch.
    pub(super) fn check_retentions(&self) -> Option<String> {
        let table = &self.retentions;
        let mut sums = Retentions::default();
        for &(until, slot) in &table.queue {
            let node = self.linked(self.id_of(slot)).ok().filter(|node| node.pinned);
            let Some(node) = node.filter(|_| table.of(slot) == Some(until)) else {
                return Some(format!("node {slot} has a retention but is not a pinned key"));
            };
            sums.adjust_retained_usage(node.tenant, Usage::default(), node.usage());
        }
        let mut scopes = table.by_tenant.keys().copied().map(Some).chain([None]);
        (table.until.len() != table.queue.len() || scopes.any(|of| table.usage(of) != sums.usage(of)))
            .then(|| "the retained keys are miscounted".to_owned())
    }
}
