//! Drops the rows of deleted tenants from a store's file, and adopts its fleet's baseline, the lowest epoch of each
//! tenant name, which replaces those rows. `baseline.rs` has the rules.

use std::collections::BTreeSet;

use redb::ReadableTable;

use super::baseline::Baseline;
use super::database::WriteOutcome;
use super::fleet::StorageProgress;
use super::last_requests::MISSED_REMOVAL_NONCE;
use super::local::LocalLedger;
use super::request::Pending;
use super::storage::StorageFile;
use super::{Ledger, tables};
use crate::error::Result;
use crate::key::Tenant;
use crate::scope::{Generation, Mode, Scope};

impl StorageFile {
    /// Records the pending requests of `standing` on the disk, and adopts the ledger's baseline (the lowest epoch of each
    /// tenant name). Adds to `standing` the removals that this disk has not applied although the ledger has dropped them.
    /// Returns whether the baseline was new.
    pub(crate) fn adopt_requests_and_lowest_epochs(
        &self,
        ledger: &dyn Ledger,
        standing: &mut StorageProgress,
        tenants: impl FnOnce() -> Result<BTreeSet<Tenant>>,
    ) -> Result<bool> {
        let mut followed = self.followed_baseline.lock();
        let is_new = *followed != standing.baseline_mark;
        if is_new {
            let baseline = ledger.baseline()?;
            // This comes first, because recording newer requests would hide how outdated the disk is.
            self.record_missed_removals(&baseline, standing.joined_after, tenants)?;
            self.raise_epoch_baseline(&baseline)?;
            standing.baseline = standing.baseline.max(baseline.generation);
            *followed = standing.baseline_mark;
        }
        self.drop_applied_requests(standing.baseline)?;
        self.reacknowledge_forgotten_removals(ledger, standing);
        self.add_missed_removals(standing);
        self.note_asked(standing)?;
        Ok(is_new)
    }

    /// Acknowledges without applying, and takes out of `standing`, the removals that this store has applied and since
    /// forgotten. A ledger restored from a backup asks for them again, although their tenant may be back with new values.
    fn reacknowledge_forgotten_removals(&self, ledger: &dyn Ledger, standing: &mut StorageProgress) {
        let is_dropped = |p: &mut Pending| {
            self.has_finished_removal(&p.scope, p.generation) && !self.covers(&p.scope, p.generation)
        };
        for Pending { scope, generation, .. } in standing.pending.extract_if(.., is_dropped) {
            if let Err(e) = ledger.ack(self.identity(), &scope, generation) {
                log::warn!("cannot acknowledge removal {generation} of {scope} again yet: {e}");
            }
        }
    }

    /// Records a missed removal for each tenant whose lowest epoch in `baseline` exceeds all generations known here.
    fn record_missed_removals(
        &self,
        baseline: &Baseline,
        joined_after: Generation,
        tenants: impl FnOnce() -> Result<BTreeSet<Tenant>>,
    ) -> Result<()> {
        let known = self.highest_known_generation()?.max(joined_after);
        if known >= baseline.generation {
            return Ok(());
        }
        let mut missed = StorageProgress::default();
        for tenant in tenants()? {
            let generation = baseline.lowest_epoch_of(&tenant);
            if generation > known {
                log::warn!(
                    "this store is older than the deletion of tenant {tenant} in its fleet, and clears it"
                );
                missed.pending.push(Pending {
                    scope: Scope::Tenant(tenant),
                    generation,
                    mode: Mode::Physical,
                });
            }
        }
        self.note_asked(&missed)?;
        LocalLedger::new(self.database().clone()).raise(baseline.generation)
    }

    /// Adds to `standing.pending` the unapplied removals that this store has recorded but the ledger no longer has.
    pub(crate) fn add_missed_removals(&self, standing: &mut StorageProgress) {
        for (scope, (generation, mark)) in self.last_requests().iter() {
            let is_pending = |pending: &Pending| pending.scope == *scope && pending.generation >= *generation;
            if (*generation <= standing.baseline || *mark == MISSED_REMOVAL_NONCE)
                && !self.covers(scope, *generation)
                && !standing.pending.iter().any(is_pending)
            {
                standing.pending.retain(|pending| pending.scope != *scope);
                standing.pending.push(Pending {
                    scope: scope.clone(),
                    generation: *generation,
                    mode: Mode::Physical,
                });
            }
        }
        standing.pending.sort_by_key(|pending| pending.generation);
    }

    /// Deletes the rows of `LAST_REQUEST_BY_SCOPE` whose removal is applied, and either was missed by this store or has a
    /// generation up to `last`. An older fencefs would look for those requests in the ledger, which no longer has them.
    fn drop_applied_requests(&self, last: Generation) -> Result<()> {
        let mut asked = self.last_requests().clone();
        asked.retain(|scope, (generation, mark)| {
            (*generation <= last || *mark == MISSED_REMOVAL_NONCE) && self.covers(scope, *generation)
        });
        if asked.is_empty() {
            return Ok(());
        }
        self.database().write(|tx| {
            let mut table = tx.open_table(tables::LAST_REQUEST_BY_SCOPE)?;
            for scope in asked.keys() {
                table.remove(tables::scope_key(scope))?;
            }
            Ok(WriteOutcome::Changed(()))
        })?;
        self.last_requests().retain(|scope, _| !asked.contains_key(scope));
        Ok(())
    }

    /// The tenants that have ledger rows, but are not `in_use` and have no unfinished removal. Each comes with the
    /// generation of its latest removal, and the oldest comes first.
    pub(crate) fn deleted_tenants(&self, in_use: &BTreeSet<Tenant>) -> Result<Vec<(Tenant, Generation)>> {
        let waiting = LocalLedger::new(self.database().clone()).unfinished()?;
        let mut deleted = self.database().read(tables::latest_removals)?.tenants;
        for tenant in waiting.values().filter_map(Scope::tenant).chain(in_use) {
            deleted.remove(tenant);
        }
        let applied = self.applied();
        deleted.retain(|tenant, latest| applied.epoch_of(tenant) >= (*latest).into());
        let mut deleted = Vec::from_iter(deleted);
        deleted.sort_by_key(|(_, latest)| *latest);
        Ok(deleted)
    }

    /// With a local ledger, raises the epoch at which a new tenant begins to the last removal of the `dropped` tenants. The
    /// tenants that stay keep their own lowest epochs.
    pub(crate) fn raise_epoch_baseline_for_dropped(
        &self,
        dropped: &[(Tenant, Generation)],
        in_use: &BTreeSet<Tenant>,
    ) -> Result<()> {
        let mut staying = self.database().read(tables::latest_removals)?.tenants;
        let mut generation = self.epoch_baseline().generation;
        for (tenant, latest) in dropped {
            if staying.get(tenant) == Some(latest) {
                staying.remove(tenant);
                generation = generation.max(*latest);
            }
        }
        let names = staying.into_keys().chain(in_use.iter().cloned());
        self.raise_epoch_baseline(&Baseline {
            generation,
            named: names.map(|name| (name, Generation(0))).collect(),
        })
    }

    /// Drops the rows of those `tenants` whose lowest epoch has reached their last removal. Their deletion must be durable.
    pub(crate) fn drop_rows_of_deleted_tenants(&self, tenants: &[&Tenant]) -> Result<()> {
        let baseline = self.epoch_baseline();
        let dropped = self.database().write(|tx| {
            let mut applied = tx.open_table(tables::HIGHEST_APPLIED)?;
            let mut floors = tx.open_table(tables::HIGHEST_REQUESTED)?;
            let mut watermarks = tx.open_table(tables::HIGHEST_ACKNOWLEDGED)?;
            let mut asked = tx.open_table(tables::LAST_REQUEST_BY_SCOPE)?;
            let mut storages = Vec::new();
            for entry in tx.open_table(tables::STORAGES)?.iter()? {
                storages.push(entry?.0.value());
            }
            let mut dropped = Vec::new();
            for &tenant in tenants {
                let name = tenant.as_str();
                let marker = applied.get(name)?.map_or(0, |entry| entry.value());
                let (physical, logical) = floors.get(name)?.map_or((0, 0), |entry| entry.value());
                if marker.max(physical).max(logical) > baseline.lowest_epoch_of(tenant).0 {
                    continue;
                }
                applied.remove(name)?;
                floors.remove(name)?;
                asked.remove(name)?;
                for storage in &storages {
                    watermarks.remove((*storage, name))?;
                }
                dropped.push(tenant);
            }
            step!("ledger.drop");
            Ok(WriteOutcome::Changed(dropped))
        })?;
        // Forget the requests first, since a recorded request without its applied marker would count as missed.
        for &tenant in &dropped {
            self.last_requests().remove(&Scope::Tenant(tenant.clone()));
        }
        self.forget_applied_removals(&dropped);
        Ok(())
    }
}
