//! Estimates the hit ratio that other quotas would give. This file passes the store's operations to the estimator.
//!
//! Lock order: the estimator's lock may be taken while the index lock is held. No other lock is taken while the estimator's
//! is held. The `sample_` methods in `hits/sampling.rs` unlock the index first, since all requests wait for it.
//!
//! To get the estimates, the daemon simulates its eviction policy on a sample of at most 32,768 keys. The
//! simulation takes up to 12 MiB of memory, and gives older traffic less and less weight.

pub(in crate::store) mod estimator;
pub(in crate::store) mod miniature;
pub(crate) mod saved;
mod tally;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::StoreSettings;
use crate::key::Digest;
use crate::key::TenantNumber;
use crate::sync::Mutex;
use estimator::HitRatioEstimator;

pub(crate) use tally::HitRatioEstimatesByQuota;

/// Estimates the hit ratio at other quotas.
pub(in crate::store) struct SharedHitRatioEstimator(pub(in crate::store) Mutex<HitRatioEstimator>);

tables!(SharedHitRatioEstimator { 0 });

/// The member `sizing` of the status: the estimated hit ratios at other quotas, for the store and for each tenant.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HitRatioByQuotaReport {
    #[serde(flatten)]
    pub(crate) whole: HitRatioEstimatesByQuota,
    /// The estimates of each tenant that has enough traffic, by name.
    pub(crate) tenants: BTreeMap<String, HitRatioEstimatesByQuota>,
}

impl SharedHitRatioEstimator {
    pub(in crate::store) fn new(settings: &StoreSettings) -> SharedHitRatioEstimator {
        SharedHitRatioEstimator(Mutex::new(HitRatioEstimator::new(settings.policy, settings.evict)))
    }

    pub(in crate::store) fn record_unlink(&self, digest: Digest) {
        self.0.lock().record_unlink(digest.low());
    }

    pub(in crate::store) fn forget_tenant(&self, number: TenantNumber) {
        self.0.lock().forget_tenant(number);
    }

    /// Resets the hit and miss counts after a quota has changed: those of one tenant, or with `None` (the store's
    /// quota) all of them.
    pub(in crate::store) fn reset_counts_after_quota_change(&self, tenant: Option<TenantNumber>) {
        self.0.lock().reset_counts_after_quota_change(tenant);
    }
}
