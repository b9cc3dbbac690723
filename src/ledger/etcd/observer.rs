//! Reads a fleet's removals without joining it, for the stand-in store that serves while the real one cannot.

use std::sync::atomic::Ordering;

use super::rows::BaselineRow;
use super::{EtcdLedger, rows};
use crate::error::Result;
use crate::ledger::baseline::Baseline;
use crate::ledger::markers::Applied;
use crate::scope::{Generation, Scope};

/// A fleet's removals at one moment.
pub(crate) struct FleetRemovals {
    /// The highest generation, and the lowest epoch of new tenants. Whenever another field changes, this pair changes too.
    version: (Generation, Option<BaselineRow>),
    /// Each scope's latest removal.
    pub(crate) removed: Applied,
    pub(crate) baseline: Baseline,
}

impl FleetRemovals {
    /// The generation up to which no removal is missing.
    pub(crate) fn highest_generation(&self) -> Generation {
        self.version.0
    }
}

impl EtcdLedger {
    /// The fleet's removals, unless they are still the `known` ones.
    pub(crate) fn read_removals_if_changed(
        &self,
        known: Option<&FleetRemovals>,
    ) -> Result<Option<FleetRemovals>> {
        let [sequence, baseline] = self
            .read_keys([&self.keys.highest_generation_key(), &self.keys.lowest_epoch_key(&Scope::Global)])?;
        let version =
            (rows::parse_generation_or_zero(&sequence)?, rows::parse_epoch_baseline_row(&baseline)?);
        if known.is_some_and(|known| known.version == version) {
            return Ok(None);
        }
        let [floors, baselines, storages] = self.read([
            self.keys.range_of_kind("floor"),
            self.keys.range_of_kind("baseline"),
            self.keys.range_of_kind("storage").count_only(),
        ])?;
        // The fleet's size sets the pace of the polls.
        self.fleet_size.store(usize::try_from(storages.count.0).unwrap_or(0), Ordering::Relaxed);
        let removed = self.latest_removals(&floors)?;
        Ok(Some(FleetRemovals {
            version,
            removed,
            baseline: self.parse_epoch_baseline(&floors, &baselines)?,
        }))
    }
}
