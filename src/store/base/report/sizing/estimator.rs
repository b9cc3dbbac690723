//! Samples keys by their digest and plays their uses through simulated stores of other sizes.
//!
//! The sampling is that of SHARDS (Waldspurger et al., FAST '15). Its reuse distances hold for LRU only, so each size
//! gets a miniature simulation of the store's own policy instead (Waldspurger et al., USENIX ATC '17).
//!
//! A client reads a prompt's blocks up to the first miss, and puts the remaining blocks without looking them up. So
//! the number of misses depends on the store's size, but the number of hits plus puts does not. A *use* is
//! therefore a hit or a put. A put of a key that a simulated store still holds counts as a hit in that store.

use std::collections::BTreeMap;

use hashbrown::HashMap;

use super::miniature::{SimulatedByteLimits, SimulatedStore, SimulatedValue, WrittenOrRenamed};
use super::saved::SavedEstimator;
use super::tally::{
    ActualAndSimulatedMisses, HitMissCounts, HitRatioEstimatesByQuota, SIMULATED_QUOTA_FACTORS,
};
use crate::config::{EvictOptions, PolicyName};
use crate::key::TenantNumber;
use crate::store::base::policy::{self, Slot};

/// The most keys in the sample. With more, the sampling rate is halved.
pub(super) const MAX_SAMPLED_KEYS: usize = 1 << 15;
/// The estimator starts over if the largest simulated store is full with fewer sampled keys than this. So few keys mean
/// that values have become much larger since the sampling rate was chosen, and the rate is now too low.
const MIN_SAMPLED_KEYS: usize = MAX_SAMPLED_KEYS / 16;

/// A use of a key, with the limits that apply to it now.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct KeyUse {
    pub(in crate::store) digest: u64,
    pub(in crate::store) tenant: TenantNumber,
    /// The bytes that the value counts against the quotas.
    pub(in crate::store) bytes: u64,
    /// The bytes that the store and the tenant may hold before eviction.
    pub(in crate::store) limits: SimulatedByteLimits,
    pub(in crate::store) is_evictable: bool,
}

/// A key that at least one simulated store holds.
struct SampledKey {
    slot: Slot,
    tenant: TenantNumber,
    last: LastUse,
}

#[derive(Clone, Copy)]
enum LastUse {
    Hit,
    /// A miss. The put that follows it is not counted as another use.
    Miss,
    /// A put, with the misses that were counted for it. They are kept so that they can be subtracted again if the key
    /// is renamed next, which shows that the put only wrote a temporary file.
    Put(ActualAndSimulatedMisses),
}

pub(in crate::store) struct HitRatioEstimator {
    policy: (PolicyName, EvictOptions),
    /// Keys whose digest begins with this many zero bits are sampled.
    zero_bits: u32,
    keys: HashMap<u64, SampledKey>,
    free_slots: Vec<Slot>,
    miniatures: [SimulatedStore; SIMULATED_QUOTA_FACTORS.len()],
    store: HitMissCounts,
    tenants: HashMap<TenantNumber, HitMissCounts>,
}

tables!(HitRatioEstimator { keys, free_slots, miniatures, tenants });

impl HitRatioEstimator {
    pub(super) fn new(name: PolicyName, options: EvictOptions) -> HitRatioEstimator {
        HitRatioEstimator {
            policy: (name, options),
            zero_bits: 0,
            keys: HashMap::new(),
            free_slots: Vec::new(),
            miniatures: SIMULATED_QUOTA_FACTORS.map(|_| SimulatedStore::new(policy::new(name, options))),
            store: HitMissCounts::default(),
            tenants: HashMap::new(),
        }
    }

    /// Records that a value was opened for reading.
    pub(in crate::store) fn record_hit(&mut self, access: KeyUse) {
        self.store_and_tenant_tallies(access.tenant).into_iter().for_each(HitMissCounts::count_hit);
        if !self.is_sampled(access.digest) {
            return;
        }
        let absent_from = self.is_key_absent_per_simulated_store(access.digest);
        // A key that no simulated store has, such as one written before the daemon started, was still a hit in the real
        // store. Assume that any larger store would have it too, and count a miss only for the smaller sizes.
        let is_known = self.keys.contains_key(&access.digest);
        let simulated =
            std::array::from_fn(|at| absent_from[at] && (is_known || SIMULATED_QUOTA_FACTORS[at] < 1.0));
        self.count_sampled_use(access.tenant, ActualAndSimulatedMisses { actual: false, simulated });
        self.touch(access.digest);
        self.put_in_simulated_stores(absent_from, access, WrittenOrRenamed::Written, LastUse::Hit);
    }

    /// Records a look-up of a missing key. The miss counts only if a simulated store has the key, and only once
    /// until the key is put again. Raw look-up counts would mislead: the kernel answers repeated look-ups itself,
    /// and creates and renames also look names up.
    pub(in crate::store) fn record_miss(&mut self, digest: u64) {
        if !self.is_sampled(digest) {
            return;
        }
        let Some(key) = self.keys.get_mut(&digest) else { return };
        let tenant = key.tenant;
        if !matches!(std::mem::replace(&mut key.last, LastUse::Miss), LastUse::Miss) {
            self.count_sampled_use(
                tenant,
                ActualAndSimulatedMisses {
                    actual: true,
                    simulated: self.is_key_absent_per_simulated_store(digest),
                },
            );
            self.touch(digest);
        }
    }

    /// Records a put. An overwrite (`replaces`) is a miss at every simulated size, since no larger store would avoid it.
    pub(in crate::store) fn record_written_value(&mut self, access: KeyUse, replaces: bool) {
        self.record_put(access, replaces, WrittenOrRenamed::Written);
    }

    /// Records a rename from the key with the digest `from`. A value that was never read under its old name is
    /// taken to be a temporary file, so its put is counted only for the new name.
    pub(in crate::store) fn record_rename(&mut self, from: u64, access: KeyUse, replaces: bool) {
        if self.is_sampled(from) {
            if let Some(&SampledKey { tenant, last: LastUse::Put(missed), .. }) = self.keys.get(&from) {
                let weight = self.real_keys_per_sampled_key();
                self.store_and_tenant_tallies(tenant)
                    .into_iter()
                    .for_each(|tally| tally.uncount_sampled(missed, weight));
            }
            self.record_unlink(from);
        }
        self.record_put(access, replaces, WrittenOrRenamed::Renamed);
    }

    fn record_put(&mut self, access: KeyUse, replaces: bool, arrival: WrittenOrRenamed) {
        if !self.is_sampled(access.digest) {
            return;
        }
        let simulated =
            self.is_key_absent_per_simulated_store(access.digest).map(|is_absent| is_absent || replaces);
        let missed = ActualAndSimulatedMisses { actual: true, simulated };
        if !self.keys.get(&access.digest).is_some_and(|key| matches!(key.last, LastUse::Miss)) {
            self.count_sampled_use(access.tenant, missed);
            if !replaces {
                self.touch(access.digest);
            }
        }
        self.put_in_simulated_stores(simulated, access, arrival, LastUse::Put(missed));
    }

    /// Drops a key from all simulated stores, after a deletion that would happen at any quota.
    pub(super) fn record_unlink(&mut self, digest: u64) {
        if let Some(key) = self.keys.remove(&digest) {
            self.miniatures.iter_mut().for_each(|miniature| miniature.remove(key.slot));
            self.free_slots.push(key.slot);
        }
    }

    /// Drops a tenant's sampled keys and counts, after a removal.
    pub(super) fn forget_tenant(&mut self, tenant: TenantNumber) {
        // A global removal calls this for each tenant, and most have nothing in the sample.
        if self.miniatures.iter().any(|miniature| miniature.used_by(Some(tenant)) > 0) {
            self.drop_keys(|_, key| key.tenant == tenant);
        }
        self.miniatures.iter_mut().for_each(|miniature| miniature.forget_tenant_victim_cursor(tenant));
        self.tenants.remove(&tenant);
    }

    /// The estimates of a tenant, or of the store.
    pub(in crate::store) fn estimates(
        &self,
        tenant: Option<TenantNumber>,
        quota_bytes: u64,
    ) -> HitRatioEstimatesByQuota {
        let tally = tenant.map_or(Some(&self.store), |tenant| self.tenants.get(&tenant));
        tally.unwrap_or(&HitMissCounts::default()).estimates(quota_bytes)
    }

    /// Drops a tenant's counts, or with `None` all counts, since they were made under another quota.
    pub(super) fn reset_counts_after_quota_change(&mut self, tenant: Option<TenantNumber>) {
        match tenant {
            Some(tenant) => drop(self.tenants.remove(&tenant)),
            None => (self.store, self.tenants) = Default::default(),
        }
    }

    pub(in crate::store) fn save(
        &self,
        names: BTreeMap<TenantNumber, String>,
        quota_bytes: u64,
    ) -> SavedEstimator {
        SavedEstimator {
            quota_bytes,
            zero_bits: self.zero_bits,
            names,
            store: self.store.clone(),
            tenants: self.tenants.iter().map(|(number, tally)| (*number, tally.clone())).collect(),
            values: self.miniatures.each_ref().map(SimulatedStore::save),
        }
    }

    /// Replaces the state with a saved one. `numbers` gives each tenant's present number by its name.
    pub(in crate::store) fn restore(
        &mut self,
        saved: &SavedEstimator,
        numbers: &BTreeMap<&str, TenantNumber>,
        quota_bytes: u64,
    ) {
        *self = HitRatioEstimator::new(self.policy.0, self.policy.1);
        self.zero_bits = saved.zero_bits;
        let renumber = |old: &TenantNumber| numbers.get(saved.names.get(old)?.as_str()).copied();
        for (miniature, values) in self.miniatures.iter_mut().zip(&saved.values) {
            for &(digest, tenant, bytes, heat) in values {
                let Some(tenant) = renumber(&tenant) else { continue };
                let new = SampledKey { slot: self.keys.len() as Slot, tenant, last: LastUse::Hit };
                let slot = self.keys.entry(digest).or_insert(new).slot;
                miniature.restore(slot, (digest, tenant, bytes, heat));
            }
        }
        if saved.quota_bytes == quota_bytes {
            self.store = saved.store.clone();
            self.tenants = saved
                .tenants
                .iter()
                .filter_map(|(old, tally)| Some((renumber(old)?, tally.clone())))
                .collect();
        }
    }

    #[cfg(test)]
    pub(super) fn sampled_keys(&self) -> usize {
        self.keys.len()
    }

    fn is_sampled(&self, digest: u64) -> bool {
        digest.leading_zeros() >= self.zero_bits
    }

    /// The number of real keys that each sampled key represents: the inverse of the sampling rate.
    fn real_keys_per_sampled_key(&self) -> f64 {
        f64::from(self.zero_bits).exp2()
    }

    fn store_and_tenant_tallies(&mut self, tenant: TenantNumber) -> [&mut HitMissCounts; 2] {
        [&mut self.store, self.tenants.entry(tenant).or_default()]
    }

    fn count_sampled_use(&mut self, tenant: TenantNumber, missed: ActualAndSimulatedMisses) {
        let weight = self.real_keys_per_sampled_key();
        self.store_and_tenant_tallies(tenant)
            .into_iter()
            .for_each(|tally| tally.count_sampled(missed, weight));
    }

    /// For each simulated store, whether the key is absent from it.
    fn is_key_absent_per_simulated_store(&self, digest: u64) -> [bool; SIMULATED_QUOTA_FACTORS.len()] {
        let key = self.keys.get(&digest);
        self.miniatures.each_ref().map(|miniature| !key.is_some_and(|key| miniature.holds(key.slot)))
    }

    fn touch(&mut self, digest: u64) {
        if let Some(key) = self.keys.get(&digest) {
            self.miniatures.iter_mut().for_each(|miniature| miniature.touch(key.slot));
        }
    }

    /// Writes a value into the `chosen` simulated stores.
    fn put_in_simulated_stores(
        &mut self,
        chosen: [bool; SIMULATED_QUOTA_FACTORS.len()],
        access: KeyUse,
        arrival: WrittenOrRenamed,
        last: LastUse,
    ) {
        let KeyUse { digest, tenant, bytes, limits, is_evictable } = access;
        let next_slot = self.keys.len() as Slot;
        let new = || SampledKey { slot: self.free_slots.pop().unwrap_or(next_slot), tenant, last };
        let key = self.keys.entry(digest).or_insert_with(new);
        key.last = last;
        let slot = key.slot;
        let value = SimulatedValue { digest, tenant, bytes, is_evictable };
        let mut evicted = Vec::new();
        let mut is_largest_full = false;
        for at in (0..SIMULATED_QUOTA_FACTORS.len()).filter(|at| chosen[*at]) {
            let scaled = |bytes: u64| {
                (bytes as f64 * SIMULATED_QUOTA_FACTORS[at] / self.real_keys_per_sampled_key()) as u64
            };
            let limits = SimulatedByteLimits {
                store_bytes: scaled(limits.store_bytes),
                tenant_bytes: limits.tenant_bytes.map(scaled),
            };
            let before = evicted.len();
            self.miniatures[at].put(slot, value, limits, arrival, &mut evicted);
            for (_, victim) in &evicted[before..] {
                self.store_and_tenant_tallies(victim.tenant)
                    .into_iter()
                    .for_each(|tally| tally.filled[at] = true);
                is_largest_full |= at + 1 == SIMULATED_QUOTA_FACTORS.len();
            }
        }
        for (slot, victim) in evicted {
            if !self.miniatures.iter().any(|miniature| miniature.holds(slot)) {
                self.record_unlink(victim.digest);
            }
        }
        self.adjust_sampling_rate(is_largest_full);
    }

    fn adjust_sampling_rate(&mut self, is_largest_full: bool) {
        while self.keys.len() > MAX_SAMPLED_KEYS {
            self.zero_bits += 1;
            let zero_bits = self.zero_bits;
            self.drop_keys(|digest, _| digest.leading_zeros() < zero_bits);
        }
        if is_largest_full && self.zero_bits > 0 && self.keys.len() < MIN_SAMPLED_KEYS {
            *self = HitRatioEstimator::new(self.policy.0, self.policy.1);
        }
    }

    fn drop_keys(&mut self, is_dropped: impl Fn(u64, &SampledKey) -> bool) {
        let dropped = self.keys.iter().filter(|(digest, key)| is_dropped(**digest, key));
        for digest in dropped.map(|(digest, _)| *digest).collect::<Vec<_>>() {
            self.record_unlink(digest);
        }
    }
}
