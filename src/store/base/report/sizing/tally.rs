//! The counts of hits and misses from which the hit ratios of the store or of one tenant are estimated.

use serde::{Deserialize, Serialize};

/// The multiples of the quotas that are simulated.
pub(super) const SIMULATED_QUOTA_FACTORS: [f64; 4] = [0.5, 2.0, 4.0, 8.0];
/// The fewest uses of sampled keys for which estimates are given. With fewer, the sampling error of a hit ratio
/// exceeds about two percentage points.
const MIN_SAMPLED_USES: u64 = 2000;
/// After this many uses of sampled keys all counts are halved, so that the estimates follow a changing load.
const HALVE_AFTER_SAMPLED_USES: u64 = 1 << 18;

/// What the hit ratio of the store or of a tenant would be with other quotas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct HitRatioEstimatesByQuota {
    /// The quota that applies now.
    pub(crate) quota_bytes: u64,
    /// Hits as a share of hits and puts; `None` while there is too little traffic for an estimate.
    pub(crate) hit_ratio: Option<f64>,
    /// The hit ratio for each multiple of the quota; empty while there is too little traffic.
    pub(crate) estimates: Vec<HitRatioAtQuotaFactor>,
}

/// The hit ratio with all quotas multiplied by `factor`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct HitRatioAtQuotaFactor {
    pub(crate) factor: f64,
    pub(crate) hit_ratio: f64,
    /// Whether the simulated store of this size has evicted a key yet. Until then its ratio may still rise.
    pub(crate) filled: bool,
}

/// The hits and misses of the store or of one tenant, actual and simulated.
///
/// Hits are counted for all keys, and misses are scaled up from the sample. Scaling up sampled hits would be
/// unreliable: the result would depend heavily on whether one popular key, such as the first block of a system
/// prompt, happens to be in the sample.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct HitMissCounts {
    hits: f64,
    misses: f64,
    simulated_misses: [f64; SIMULATED_QUOTA_FACTORS.len()],
    sampled_uses: u64,
    pub(super) filled: [bool; SIMULATED_QUOTA_FACTORS.len()],
}

/// Whether one use of a sampled key missed in the actual store, and in each simulated one.
#[derive(Debug, Clone, Copy)]
pub(super) struct ActualAndSimulatedMisses {
    pub(super) actual: bool,
    pub(super) simulated: [bool; SIMULATED_QUOTA_FACTORS.len()],
}

impl HitMissCounts {
    pub(super) fn count_hit(&mut self) {
        self.hits += 1.0;
    }

    /// Counts a use of a sampled key, which stands for `weight` keys.
    pub(super) fn count_sampled(&mut self, missed: ActualAndSimulatedMisses, weight: f64) {
        self.add_misses(missed, weight);
        self.sampled_uses += 1;
        if self.sampled_uses >= HALVE_AFTER_SAMPLED_USES {
            self.sampled_uses /= 2;
            for count in [&mut self.hits, &mut self.misses].into_iter().chain(&mut self.simulated_misses) {
                *count /= 2.0;
            }
        }
    }

    /// Undoes [`HitMissCounts::count_sampled`].
    pub(super) fn uncount_sampled(&mut self, missed: ActualAndSimulatedMisses, weight: f64) {
        self.add_misses(missed, -weight);
        self.sampled_uses = self.sampled_uses.saturating_sub(1);
    }

    fn add_misses(&mut self, missed: ActualAndSimulatedMisses, weight: f64) {
        let simulated = self.simulated_misses.iter_mut().zip(missed.simulated);
        for (count, is_miss) in simulated.chain([(&mut self.misses, missed.actual)]) {
            if is_miss {
                *count = (*count + weight).max(0.0);
            }
        }
    }

    pub(super) fn estimates(&self, quota_bytes: u64) -> HitRatioEstimatesByQuota {
        let uses = self.hits + self.misses;
        if self.sampled_uses < MIN_SAMPLED_USES || uses <= 0.0 {
            return HitRatioEstimatesByQuota { quota_bytes, hit_ratio: None, estimates: Vec::new() };
        }
        let ratio = |misses: f64| ((1.0 - misses / uses).max(0.0) * 1e4).round() / 1e4;
        let estimate = |at: usize| HitRatioAtQuotaFactor {
            factor: SIMULATED_QUOTA_FACTORS[at],
            hit_ratio: ratio(self.simulated_misses[at]),
            filled: self.filled[at],
        };
        let estimates = (0..SIMULATED_QUOTA_FACTORS.len()).map(estimate).collect();
        HitRatioEstimatesByQuota { quota_bytes, hit_ratio: Some(ratio(self.misses)), estimates }
    }
}
