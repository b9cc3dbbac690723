//! One simulated store: the real eviction policy over the sampled keys, with quotas scaled down by the sampling rate.

use hashbrown::HashMap;

use super::saved::SavedValue;
use crate::key::TenantNumber;
use crate::store::base::policy::{Admission, Heat, Policy, SearchScope, Slot, VictimVerdict};

/// A sampled key, as a simulated store holds it.
#[derive(Debug, Clone, Copy)]
pub(super) struct SimulatedValue {
    pub(super) digest: u64,
    pub(super) tenant: TenantNumber,
    pub(super) bytes: u64,
    pub(super) is_evictable: bool,
}

/// How a value got its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WrittenOrRenamed {
    Written,
    Renamed,
}

/// The bytes that the store and a tenant may hold before eviction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) struct SimulatedByteLimits {
    pub(in crate::store) store_bytes: u64,
    pub(in crate::store) tenant_bytes: Option<u64>,
}

pub(super) struct SimulatedStore {
    policy: Box<dyn Policy>,
    /// The values held, indexed by their slot in the sample.
    values: Vec<Option<SimulatedValue>>,
    used_bytes: u64,
    /// Used bytes by tenant number; a tenant that uses none has no entry.
    tenant_bytes: HashMap<TenantNumber, u64>,
}

tables!(SimulatedStore { values, tenant_bytes });

impl SimulatedStore {
    pub(super) fn new(policy: Box<dyn Policy>) -> SimulatedStore {
        SimulatedStore { policy, values: Vec::new(), used_bytes: 0, tenant_bytes: HashMap::new() }
    }

    fn get(&self, slot: Slot) -> Option<SimulatedValue> {
        self.values.get(slot as usize).copied().flatten()
    }

    pub(super) fn holds(&self, slot: Slot) -> bool {
        self.get(slot).is_some()
    }

    pub(super) fn touch(&mut self, slot: Slot) {
        self.policy.touch(slot, None);
    }

    /// Stores a value, in place of the slot's old one. The values evicted to make room are added to `evicted`.
    pub(super) fn put(
        &mut self,
        slot: Slot,
        value: SimulatedValue,
        limits: SimulatedByteLimits,
        arrival: WrittenOrRenamed,
        evicted: &mut Vec<(Slot, SimulatedValue)>,
    ) {
        self.evict(slot);
        let scope = Some(value.tenant);
        for (scope, limit) in [(scope, limits.tenant_bytes), (None, Some(limits.store_bytes))] {
            while limit.is_some_and(|limit| self.used_by(scope).saturating_add(value.bytes) > limit)
                && let Some(victim) = self.victim(scope)
                && let Some(gone) = self.evict(victim)
            {
                evicted.push((victim, gone));
            }
        }
        self.hold(slot, value);
        if value.is_evictable {
            if arrival == WrittenOrRenamed::Renamed {
                // A renamed value must advance the policy's clock only once, and the put of its temporary file already
                // did. `insert` advances the clock for a slot that is new to the policy, so register the slot first.
                self.policy.restore(slot, Heat::default());
            }
            self.policy.insert(slot, Admission { key: value.digest, after: None });
        }
    }

    fn hold(&mut self, slot: Slot, value: SimulatedValue) {
        if self.values.len() <= slot as usize {
            self.values.resize(slot as usize + 1, None);
        }
        self.values[slot as usize] = Some(value);
        self.used_bytes += value.bytes;
        *self.tenant_bytes.entry(value.tenant).or_default() += value.bytes;
    }

    /// The values, with the evictable ones coldest first.
    pub(super) fn save(&self) -> Vec<SavedValue> {
        let order = self.policy.order_later()();
        let ranked = order.into_iter().filter_map(|(slot, heat)| Some((self.get(slot)?, Some(heat.byte()))));
        let kept =
            self.values.iter().flatten().filter(|value| !value.is_evictable).map(|value| (*value, None));
        ranked.chain(kept).map(|(value, heat)| (value.digest, value.tenant, value.bytes, heat)).collect()
    }

    /// Adds the next of the values that [`SimulatedStore::save`] has listed.
    pub(super) fn restore(&mut self, slot: Slot, (digest, tenant, bytes, heat): SavedValue) {
        self.remove(slot);
        self.hold(slot, SimulatedValue { digest, tenant, bytes, is_evictable: heat.is_some() });
        if let Some(heat) = heat {
            self.policy.restore(slot, Heat::from_byte(heat));
        }
    }

    /// Drops a key. Unlike after an eviction, the policy does not remember it.
    pub(super) fn remove(&mut self, slot: Slot) {
        self.policy.remove(slot);
        self.take(slot);
    }

    /// Makes the policy forget where it would resume looking for this tenant's next victim.
    pub(super) fn forget_tenant_victim_cursor(&mut self, tenant: TenantNumber) {
        self.policy.forget_passed(Some(tenant));
    }

    pub(super) fn used_by(&self, scope: SearchScope) -> u64 {
        scope.map_or(self.used_bytes, |tenant| self.tenant_bytes.get(&tenant).copied().unwrap_or(0))
    }

    fn victim(&mut self, scope: SearchScope) -> Option<Slot> {
        let found = self.policy.victim(scope, &mut |slot| match (scope, self.get(slot)) {
            (Some(tenant), Some(value)) if value.tenant != tenant => VictimVerdict::Passed,
            _ => VictimVerdict::Goes,
        });
        self.policy.note_passed(scope, found.passed);
        found.slot
    }

    fn evict(&mut self, slot: Slot) -> Option<SimulatedValue> {
        let value = self.take(slot)?;
        self.policy.evicted(slot, value.digest);
        Some(value)
    }

    fn take(&mut self, slot: Slot) -> Option<SimulatedValue> {
        let value = self.values.get_mut(slot as usize)?.take()?;
        self.used_bytes -= value.bytes;
        match self.used_by(Some(value.tenant)) - value.bytes {
            0 => self.tenant_bytes.remove(&value.tenant),
            left => self.tenant_bytes.insert(value.tenant, left),
        };
        Some(value)
    }
}
