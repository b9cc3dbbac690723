//! The state of the estimator of hit ratios, as one daemon passes it to the next.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::tally::{HitMissCounts, SIMULATED_QUOTA_FACTORS};
use crate::key::TenantNumber;

/// A value of a simulated store: its digest, its tenant's number, its bytes, and its rank if it can be evicted.
pub(super) type SavedValue = (u64, TenantNumber, u64, Option<u8>);

#[derive(Serialize, Deserialize)]
pub(crate) struct SavedEstimator {
    /// The store's quota, for which alone the counts hold.
    pub(super) quota_bytes: u64,
    pub(super) zero_bits: u32,
    /// The tenants' names by their numbers, which differ in the next daemon.
    pub(super) names: BTreeMap<TenantNumber, String>,
    pub(super) store: HitMissCounts,
    pub(super) tenants: BTreeMap<TenantNumber, HitMissCounts>,
    /// The values of each simulated store, coldest first.
    pub(super) values: [Vec<SavedValue>; SIMULATED_QUOTA_FACTORS.len()],
}
