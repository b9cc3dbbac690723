//! Reads a fleet's removals without taking part in them, for a stand-in.

use std::sync::atomic::Ordering;

use super::{EtcdLedger, rows};
use crate::error::Result;
use crate::ledger::markers::Applied;
use crate::scope::Generation;

impl EtcdLedger {
    /// The ledger's highest generation and each scope's latest removal, unless the highest is still `known`.
    pub(crate) fn removals_since(&self, known: Option<Generation>) -> Result<Option<(Generation, Applied)>> {
        let [sequence] = self.read_keys([&self.keys.seq()])?;
        let highest = rows::number(&sequence)?;
        if known == Some(highest) {
            return Ok(None);
        }
        let [floors, storages] = self.read([self.keys.all("floor"), self.keys.all("storage").counted()])?;
        // The fleet's size sets the pace of the polls.
        self.size.store(usize::try_from(storages.count.0).unwrap_or(0), Ordering::Relaxed);
        Ok(Some((highest, self.latest_removals(&floors)?)))
    }
}
