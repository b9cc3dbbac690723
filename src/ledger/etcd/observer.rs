//! Reads a fleet's removals without taking part in them, for a stand-in.

use std::sync::atomic::Ordering;

use super::rows::BaselineRow;
use super::{EtcdLedger, rows};
use crate::error::Result;
use crate::ledger::baseline::Baseline;
use crate::ledger::markers::Applied;
use crate::scope::{Generation, Scope};

/// A fleet's removals at one moment.
pub(crate) struct FleetRemovals {
    /// The highest generation and the baseline's row. Whenever another field changes, one of these two does too.
    version: (Generation, Option<BaselineRow>),
    /// Each scope's latest removal.
    pub(crate) removed: Applied,
    pub(crate) baseline: Baseline,
}

impl FleetRemovals {
    /// The generation up to which no removal is missing.
    pub(crate) fn highest(&self) -> Generation {
        self.version.0
    }
}

impl EtcdLedger {
    /// The fleet's removals, unless they are still the `known` ones.
    pub(crate) fn removals_since(&self, known: Option<&FleetRemovals>) -> Result<Option<FleetRemovals>> {
        let [sequence, baseline] = self.read_keys([&self.keys.seq(), &self.keys.baseline(&Scope::Global)])?;
        let version = (rows::number(&sequence)?, rows::baseline(&baseline)?);
        if known.is_some_and(|known| known.version == version) {
            return Ok(None);
        }
        let [floors, baselines, storages] = self.read([
            self.keys.all("floor"),
            self.keys.all("baseline"),
            self.keys.all("storage").count_only(),
        ])?;
        // The fleet's size sets the pace of the polls.
        self.fleet_size.store(usize::try_from(storages.count.0).unwrap_or(0), Ordering::Relaxed);
        let removed = self.latest_removals(&floors)?;
        Ok(Some(FleetRemovals { version, removed, baseline: self.to_baseline(&floors, &baselines)? }))
    }
}
