//! The share of its clients' uses that the store served: hits / (hits + puts).
//!
//! Look-ups of missing keys are left out, because their number depends on the engine and the model: vLLM looks up the
//! recurrent state of every block, and puts only that of a prompt's last block.
//!
//! - Writing a temporary file and renaming it counts as one put.
//! - A put that is refused for lack of room counts too, since its engine has computed the value.
//! - A `touch` of a key is neither a hit nor a put.
//! - If several ranks of an engine read the same file, each rank counts as one hit.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::StatusReporter;
use super::status::{StoreStatus, TenantCounts};

/// The member `served` of the status.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct HitRatioReport {
    #[serde(flatten)]
    pub(crate) whole: HitAndPutCounts,
    pub(crate) tenants: BTreeMap<String, HitAndPutCounts>,
}

/// The counts of the store or of one tenant since the store was opened, with the names that they have in the status.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HitAndPutCounts {
    /// `None` before the first hit or put.
    ratio: Option<f64>,
    pub(crate) hits: u64,
    pub(crate) puts: u64,
}

impl HitAndPutCounts {
    fn new(hits: u64, puts: u64) -> HitAndPutCounts {
        let uses = hits.saturating_add(puts);
        HitAndPutCounts {
            ratio: (uses > 0).then(|| (hits as f64 / uses as f64 * 1e4).round() / 1e4),
            hits,
            puts,
        }
    }
}

impl StatusReporter {
    /// Builds the hit ratios, hits / (hits + puts), from a status and its tenants' `counts`. `is_of_tenant` says that the
    /// status covers only its tenants.
    pub(crate) fn hit_ratio_report(
        &self,
        status: &StoreStatus,
        counts: &[TenantCounts],
        is_of_tenant: bool,
    ) -> HitRatioReport {
        let puts = if is_of_tenant {
            counts.iter().map(|counts| counts.puts).sum()
        } else {
            self.base.counters.puts()
        };
        let tenants = status.tenants.iter().zip(counts);
        HitRatioReport {
            whole: HitAndPutCounts::new(status.hits, puts),
            tenants: tenants
                .map(|(t, counts)| (t.name.clone(), HitAndPutCounts::new(counts.hits, counts.puts)))
                .collect(),
        }
    }
}
