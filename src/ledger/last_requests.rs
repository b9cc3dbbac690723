//! A store's own record of the last request that its fleet made for each scope. It is durable before the removal begins.
//!
//! An etcd that is restored from a backup assigns generations a second time. The new request would then look applied, and
//! the store would acknowledge a removal that it never carried out. So the store records each request's random ID (its
//! *mark*) with the generation. It trusts a ledger only if that has the very request, or this store's acknowledgement of
//! it. A fleet forgets a deleted tenant's removal, and raises its *baseline* to that generation, only after this store
//! has acknowledged a request at least as late. So the baseline counts as such an acknowledgement.

use redb::WriteTransaction;
use uuid::Uuid;

use super::Ledger;
use super::database::WriteOutcome;
use super::fleet::StorageProgress;
use super::local::raise_requested_generation;
use super::storage::StorageFile;
use super::tables::{self, LAST_REQUEST_BY_SCOPE, LastRequests};
use crate::error::{Error, Kind, Result};
use crate::scope::{Generation, Scope};

/// Recorded in place of a request's random ID, for a removal that this disk has missed and the ledger has already dropped.
pub(super) const MISSED_REMOVAL_NONCE: Uuid = Uuid::nil();

/// Forgets the recorded requests after `fencefs bump`, except removals that this disk missed and the ledger has dropped.
pub(super) fn clear_last_requests_after_bump(tx: &WriteTransaction) -> Result<()> {
    Ok(tx.open_table(LAST_REQUEST_BY_SCOPE)?.retain(|_, (_, mark)| mark == MISSED_REMOVAL_NONCE.as_u128())?)
}

impl StorageFile {
    /// Durably records the pending requests of a fleet, before their removals begin. Does nothing with a local ledger.
    pub fn note_asked(&self, standing: &StorageProgress) -> Result<()> {
        let mut now = LastRequests::new();
        for pending in &standing.pending {
            let mark = standing.marks.get(&pending.generation).copied().unwrap_or(MISSED_REMOVAL_NONCE);
            now.insert(pending.scope.clone(), (pending.generation, mark));
        }
        let is_known = |(scope, request): (&Scope, &(Generation, Uuid))| {
            self.last_requests().get(scope) == Some(request)
        };
        if now.iter().all(is_known) || !self.has_joined_fleet()? {
            return Ok(());
        }
        self.database().write(|tx| {
            let mut sequence = tx.open_table(tables::HIGHEST_GENERATION)?;
            let highest = now.values().map(|(generation, _)| *generation).max().unwrap_or_default();
            if tables::read_highest_generation(&sequence)? < highest {
                sequence.insert((), highest.0)?;
            }
            for asked in &standing.pending {
                raise_requested_generation(tx, &asked.scope, asked.mode, asked.generation)?;
            }
            let mut table = tx.open_table(LAST_REQUEST_BY_SCOPE)?;
            for (scope, (generation, mark)) in &now {
                table.insert(tables::scope_key(scope), (generation.0, mark.as_u128()))?;
            }
            step!("ledger.asked");
            Ok(WriteOutcome::Changed(()))
        })?;
        self.last_requests().extend(now);
        Ok(())
    }

    /// The generation of the last recorded request of the fleet for each scope. `None` if the store's ledger is local.
    pub fn asked_elsewhere(&self) -> Result<Option<Vec<(Scope, Generation)>>> {
        let asked = self
            .last_requests()
            .iter()
            .map(|(scope, (generation, _))| (scope.clone(), *generation))
            .collect();
        Ok(self.has_joined_fleet()?.then_some(asked))
    }

    /// Fails if the ledger has lost a request that this store has recorded.
    ///
    /// # Errors
    /// [`Kind::Stale`] if the ledger went backwards; the errors of reading the ledger.
    pub fn require_no_loss(&self, ledger: &dyn Ledger, standing: &StorageProgress) -> Result<()> {
        let asked = self.last_requests().clone();
        for (scope, (generation, mark)) in asked {
            if standing.acked.covers(&scope, generation)
                || generation <= standing.baseline
                || mark == MISSED_REMOVAL_NONCE
            {
                continue;
            }
            let is_there = match standing.marks.get(&generation) {
                Some(found) => *found == mark,
                // Another thread may have noted the request after `standing` was read, so the ledger is asked again.
                None if generation > standing.highest && generation > ledger.highest()? => false,
                None => ledger.is_request(generation, mark)?,
            };
            if !is_there {
                let what = format!(
                    "its latest generation is {}, and it lacks request {generation} for {scope}, which \
                     this store has seen",
                    standing.highest
                );
                return Err(went_backwards_error(ledger, &what));
            }
        }
        Ok(())
    }
}

/// The error for a ledger that has lost something which this store has seen in it.
pub(super) fn went_backwards_error(ledger: &dyn Ledger, what: &str) -> Error {
    Error::new(
        Kind::Stale,
        format!(
            "the ledger at {} went backwards: {what}. It was restored from an outdated backup. Restore a \
             newer one. If there is none, accept the ledger as it is with fencefs bump, restart this \
             daemon, and repeat the removals made since the backup",
            ledger.coordinator()
        ),
    )
}
