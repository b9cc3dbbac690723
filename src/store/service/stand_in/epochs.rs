//! Keeps a tenant's epoch from falling when the temporary stand-in store or a new drive takes the store's place.
//! A drive that returns after another one has served carries out the removals that it has missed.

use std::path::Path;
use std::sync::Arc;

use super::StandInTransfer;
use super::outline::Outline;
use crate::error::Result;
use crate::format::layout;
use crate::ledger::{self, Applied, Baseline, Ledger, LedgerSummary, LocalLedger};
use crate::os::Dir;
use crate::os::OpenFor;
use crate::scope::{Generation, Mode, Scope};
use crate::store::removal::deleted_tenants::MinimumEpochAuthority;
use crate::store::{Removal, StoreRoot};

/// How many times to try reading a ledger that another process may be writing.
const LEDGER_READ_TRIES: usize = 3;

impl StandInTransfer {
    /// Carries out in this stand-in store the real store's removals that it has not seen. They delete its values, and keep
    /// its directories. It has already been told of every removal up to the generation `heard`.
    pub(crate) fn apply_unseen_removals(
        &self,
        removed: &Applied,
        baseline: &Baseline,
        heard: Generation,
    ) -> Result<()> {
        let mut removals = removed.generations_by_scope();
        // A raised baseline (a tenant's least epoch) may stand for a removal that the ledger no longer lists.
        let own = self.base.root.storage().epoch_baseline();
        for tenant in self.base.tenant_names() {
            let generation = baseline.lowest_epoch_of(&tenant);
            if generation > own.lowest_epoch_of(&tenant).max(heard) {
                removals.push((Scope::Tenant(tenant), generation));
            }
        }
        for (scope, generation) in removals {
            if self.base.root.storage().has_finished_removal(&scope, generation)
                || self.base.tenant_epochs_in(&scope).is_empty()
            {
                continue;
            }
            let removal = Removal { scope, generation, mode: Mode::Physical };
            self.remover.accept_removal(&removal);
            self.remover.remove(&removal)?;
            self.remover.open_scope(&removal.scope, generation)?;
        }
        self.base.root.storage().write_applied_markers(removed)?;
        self.base.root.storage().raise_epoch_baseline(baseline)?;
        self.remover.drop_ledger_rows_of_deleted_tenants(MinimumEpochAuthority::Another)
    }
}

impl StoreRoot {
    /// Gives this store the epochs of the `last` one, if it replaces that. A store with values gets the removals too.
    pub(crate) fn inherit_epochs_of_replaced_store(&self, last: &Outline) -> Result<()> {
        let removed = &last.known_removals();
        let baseline = last.baseline();
        let latest = removed.generations_by_scope().pop().map(|(_, generation)| generation);
        let highest = latest.unwrap_or_default().max(baseline.generation);
        if highest == Generation(0) {
            return Ok(());
        }
        if self.open_or_create_data_dir()?.stat(layout::TENANTS)?.is_some() {
            // A fleet's ledger tells a returning store what it has missed.
            let is_in_fleet = self.storage.coordinator()?.is_some();
            if is_in_fleet || !last.is_of_another_store(self) {
                return Ok(());
            }
            return self.request_missed_removals(last);
        }
        LocalLedger::new(Arc::clone(self.ledger())).raise(highest)?;
        self.storage.write_applied_markers(removed)?;
        self.storage.raise_epoch_baseline(baseline)
    }

    /// Enters into this store's ledger the removals that the mount has had since this store last served.
    fn request_missed_removals(&self, last: &Outline) -> Result<()> {
        let ledger = LocalLedger::new(Arc::clone(self.ledger()));
        for (scope, generation) in last.removals_missed_by(self)? {
            log::warn!("this store has missed the removal {generation} of {scope}, and carries it out now");
            // The request gets the next generation, which is then no lower than the one that programs have seen.
            ledger.raise(Generation(generation.0 - 1))?;
            ledger.submit(&scope, Mode::Physical, None)?;
        }
        ledger.raise(last.baseline().generation)?;
        self.storage.raise_epoch_baseline(last.baseline())
    }

    /// Reads which removals the store at this path has applied or accepted. Works while another process opens the store.
    pub(crate) fn read_applied_and_accepted_removals(store: &Path) -> Result<LedgerSummary> {
        let look = || {
            if !store.join(layout::DATA).join(layout::TENANTS).exists() {
                return Ok(LedgerSummary::default());
            }
            let Some(file) = Dir::open_root(store)?.open_file(layout::LEDGER, OpenFor::Read)? else {
                return Ok(LedgerSummary::default());
            };
            ledger::look(&store.join(layout::LEDGER), StoreRoot::look(store)?, &file)
        };
        (1..LEDGER_READ_TRIES).find_map(|_| look().ok()).map_or_else(look, Ok)
    }
}
