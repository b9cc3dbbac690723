//! Each tenant's traffic since the store was opened: bytes read and written, and what eviction took.
//!
//! The index owns the [`TrafficByTenant`], since hits, publications and evictions hold the index lock anyway. It needs one
//! bit of memory per key.

use std::time::Duration;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};

use super::refused_loans::{FdPassingRefusalCounts, FdPassingRefusalReason};
use crate::key::TenantNumber;
use crate::os::Timespec;
use crate::store::base::policy::Slot;
use crate::tables::SparseArray;

/// The upper bounds of the buckets of [`EvictionAgeHistogram`], in seconds: from ten seconds to a week.
const AGE_BUCKET_BOUNDS_SECONDS: [u64; 9] = [10, 60, 300, 900, 3600, 3 * 3600, 8 * 3600, 86_400, 7 * 86_400];

/// The ages of evicted values.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct EvictionAgeHistogram {
    /// The count of each bucket, not cumulative. The last bucket has no upper bound.
    counts: [u64; AGE_BUCKET_BOUNDS_SECONDS.len() + 1],
    sum: Duration,
    max: Duration,
}

impl EvictionAgeHistogram {
    fn add(&mut self, age: Duration) {
        let bucket =
            AGE_BUCKET_BOUNDS_SECONDS.iter().take_while(|bound| age > Duration::from_secs(**bound)).count();
        self.counts[bucket] += 1;
        self.sum = self.sum.saturating_add(age);
        self.max = self.max.max(age);
    }

    /// Each bucket's upper bound in seconds, and its count. The last bound is infinity.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        AGE_BUCKET_BOUNDS_SECONDS
            .into_iter()
            .map(|bound| bound as f64)
            .chain([f64::INFINITY])
            .zip(self.counts)
    }

    pub(crate) fn sum_seconds(&self) -> f64 {
        self.sum.as_secs_f64()
    }

    /// Returns the count, the mean and the maximum of the ages, or `None` while the histogram is empty.
    pub(crate) fn summary(&self) -> Option<AgeSummary> {
        let count = self.counts.iter().sum();
        Some(AgeSummary { count, mean: self.sum.as_secs().checked_div(count)?, max: self.max.as_secs() })
    }
}

/// The ages of evicted values as the status shows them, in seconds.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AgeSummary {
    count: u64,
    pub(crate) mean: u64,
    max: u64,
}

/// One tenant's traffic since the store was opened. The fields are named like the members of the status.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TenantTraffic {
    /// The lengths of the values opened for reading, added up for each hit.
    pub(crate) read_bytes: u64,
    /// The lengths of the values published, plus the growth of values edited in place.
    pub(crate) written_bytes: u64,
    /// Allocated bytes of values that were published since the store was opened, and evicted without a hit.
    pub(crate) evicted_unread_bytes: u64,
    /// The time from each evicted value's modification time to its eviction.
    pub(crate) eviction_age_seconds: EvictionAgeHistogram,
    /// How many requests to pin keys until a deadline were refused for the tenant's limit. A batch of keys counts once.
    pub(crate) refused_retentions: u64,
    /// It begins anew with each daemon, so that a reload ends the warning of a cause that is mended.
    #[serde(skip)]
    pub(crate) refused_loans: FdPassingRefusalCounts,
}

/// The traffic of all tenants, and which values have had no hit yet.
#[derive(Debug, Default)]
pub(in crate::store) struct TrafficByTenant {
    by_tenant_number: HashMap<TenantNumber, TenantTraffic>,
    /// A bit for each slot of the index, set from a value's publication until its first hit. The bit is clear for
    /// values that existed before the daemon started.
    unread: SparseArray<u64>,
}

tables!(TrafficByTenant { by_tenant_number, unread });

impl TrafficByTenant {
    /// The traffic of the tenant with this number.
    pub(in crate::store) fn traffic_of_tenant(&self, tenant: TenantNumber) -> TenantTraffic {
        self.by_tenant_number.get(&tenant).copied().unwrap_or_default()
    }

    /// Continues from the traffic that an earlier daemon has counted.
    pub(in crate::store) fn restore(&mut self, tenant: TenantNumber, traffic: TenantTraffic) {
        self.by_tenant_number.insert(tenant, traffic);
    }

    /// Drops the counts of a tenant that is gone.
    pub(in crate::store) fn forget_tenant(&mut self, tenant: TenantNumber) {
        self.by_tenant_number.remove(&tenant);
    }

    /// Counts the publication of a value, which is unread from now on.
    pub(in crate::store) fn count_put(&mut self, tenant: TenantNumber, slot: Slot, size_bytes: u64) {
        self.count_written(tenant, size_bytes);
        let (word, bit) = unread_word_and_mask(slot);
        *self.unread.get_mut_or_default(word) |= bit;
    }

    pub(in crate::store) fn count_refused_retention(&mut self, tenant: TenantNumber) {
        self.by_tenant_number.entry(tenant).or_default().refused_retentions += 1;
    }

    pub(in crate::store) fn count_refused_fd_passing(
        &mut self,
        tenant: TenantNumber,
        why: FdPassingRefusalReason,
    ) {
        self.by_tenant_number.entry(tenant).or_default().refused_loans.count(why);
    }

    pub(in crate::store) fn count_written(&mut self, tenant: TenantNumber, bytes: u64) {
        let traffic = self.by_tenant_number.entry(tenant).or_default();
        traffic.written_bytes = traffic.written_bytes.saturating_add(bytes);
    }

    /// Adds `size_bytes` to the tenant's bytes read, and marks the value in `slot` as having been read.
    pub(in crate::store) fn count_read(&mut self, tenant: TenantNumber, slot: Slot, size_bytes: u64) {
        self.clear_unread(slot);
        let traffic = self.by_tenant_number.entry(tenant).or_default();
        traffic.read_bytes = traffic.read_bytes.saturating_add(size_bytes);
    }

    /// Counts the eviction of a value. If `modified` is `None`, the value is left out of the histogram of ages.
    pub(in crate::store) fn count_eviction(
        &mut self,
        tenant: TenantNumber,
        slot: Slot,
        allocated_bytes: u64,
        modified: Option<Timespec>,
    ) {
        let was_unread = self.clear_unread(slot);
        let traffic = self.by_tenant_number.entry(tenant).or_default();
        if was_unread {
            traffic.evicted_unread_bytes += allocated_bytes;
        }
        if let Some(modified) = modified {
            // A client can set any modification time. One in the future gives an age of 0.
            let now = Timespec::now();
            let age_ms = now.millis() - modified.min(now).millis();
            traffic.eviction_age_seconds.add(Duration::from_millis(age_ms));
        }
    }

    /// Clears a slot's unread bit, and returns whether it was set.
    pub(in crate::store) fn clear_unread(&mut self, slot: Slot) -> bool {
        let (word, bit) = unread_word_and_mask(slot);
        let was_set = self.unread.get(word).is_some_and(|bits| bits & bit != 0);
        if was_set {
            *self.unread.get_mut_or_default(word) &= !bit;
        }
        was_set
    }
}

/// The index of a slot's word in [`TrafficByTenant::unread`], and the mask of its bit.
fn unread_word_and_mask(slot: Slot) -> (usize, u64) {
    (slot as usize / 64, 1 << (slot % 64))
}
