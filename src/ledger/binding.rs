//! Binds a store to one ledger for good. Another ledger uses the same generations for other requests, so the store
//! would take those for applied, and would acknowledge removals that it never carried out.

use redb::{ReadTransaction, ReadableTable, TableDefinition, TableError};
use uuid::Uuid;

use super::database::WriteOutcome;
use super::failure::corrupt_ledger_error;
use super::fleet::StorageProgress;
use super::last_requests::went_backwards_error;
use super::local::LocalLedger;
use super::rules::Member;
use super::storage::StorageFile;
use super::{Ledger, last_requests, row, tables};
use crate::error::{Error, Kind, Result, invalid};
use crate::scope::Generation;

/// Stores the [`JoinedFleetLedger`], under the keys `ledger`, `name`, `registered` and `bumped`. Missing with a local ledger.
const FLEET_BINDING: TableDefinition<&str, &str> = TableDefinition::new("coordinator");

/// The fleet's ledger that a store has joined.
#[derive(Debug, Clone, PartialEq, Eq)]
struct JoinedFleetLedger {
    ledger: Uuid,
    name: String,
    registered: bool,
    /// The generation that the last `fencefs bump` had moved the ledger to when the store last registered.
    bumped: Generation,
}

fn read_binding(tx: &ReadTransaction) -> Result<Option<JoinedFleetLedger>> {
    let table = match tx.open_table(FLEET_BINDING) {
        // The store has never had a coordinator.
        Err(TableError::TableDoesNotExist(_)) => return Ok(None),
        opened => opened?,
    };
    let text = |name: &str| -> Result<Option<String>> { Ok(table.get(name)?.map(|e| e.value().to_owned())) };
    let Some(ledger) = text("ledger")? else { return Ok(None) };
    let ledger = Uuid::parse_str(&ledger)
        .map_err(|_| corrupt_ledger_error(format!("its ledger ID {ledger:?} is invalid")))?;
    let name = text("name")?.unwrap_or_default();
    let bumped = text("bumped")?.and_then(|text| text.parse().ok()).map(Generation).unwrap_or_default();
    Ok(Some(JoinedFleetLedger { ledger, name, registered: text("registered")?.is_some(), bumped }))
}

impl StorageFile {
    /// Registers the store with a ledger, which must be the one that it used before, if any. At the first registration,
    /// the ledger's generations are raised above all that the store has seen.
    ///
    /// # Errors
    /// [`Kind::Invalid`] if a fleet's store is given a local ledger, or would join a fleet with local removals pending;
    /// [`Kind::Stale`] for another fleet's ledger, or one that went backwards; the errors of [`Ledger::register`].
    pub fn take_part(&self, ledger: &dyn Ledger) -> Result<()> {
        self.join_fleet_with(ledger, || self.register_with(ledger))
    }

    /// Like [`StorageFile::take_part`], but the caller does the step of registering.
    pub(super) fn join_fleet_with(
        &self,
        ledger: &dyn Ledger,
        register: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let database = self.database();
        let bound = database.read(read_binding)?;
        match (ledger.identity()?, bound) {
            (None, None) => register(),
            (None, Some(bound)) => Err(invalid(format!(
                "this store is a member of the ledger {}: mount it with --coordinator {0}, or start \
                 with an empty store",
                bound.name
            ))),
            (Some(id), Some(bound)) if bound.ledger != id => Err(Error::new(
                Kind::Stale,
                format!(
                    "the ledger at {} is not the one that this store is a member of ({}, ID {}): it was \
                     emptied, or belongs to another fleet; use the right coordinator, or start with an \
                     empty store",
                    ledger.coordinator(),
                    bound.name,
                    bound.ledger
                ),
            )),
            (Some(_), Some(bound)) => {
                let bumped = ledger.bumped()?;
                // If `fencefs bump` has skipped all generations that this store knows, no new request can look applied.
                let is_vouched_for = bumped > bound.bumped && bumped >= self.highest_known_generation()?;
                if !is_vouched_for {
                    self.refuse_outdated_ledger(ledger, bound.registered)?;
                }
                register()?;
                self.record_joined_ledger(ledger, bound.ledger, Some(bumped))
            }
            (Some(id), None) => {
                self.refuse_pending_local_removals()?;
                ledger.raise(self.highest_known_generation()?)?;
                // Bind first, so that the local ledger is never used again, even if the registration fails.
                self.record_joined_ledger(ledger, id, None)?;
                let bumped = ledger.bumped()?;
                register()?;
                self.record_joined_ledger(ledger, id, Some(bumped))
            }
        }
    }

    /// Whether this store has joined a fleet's ledger.
    pub(super) fn has_joined_fleet(&self) -> Result<bool> {
        Ok(self.database().read(read_binding)?.is_some())
    }

    /// The name of the fleet's ledger that this store has joined, for messages. `None` if its ledger is local.
    pub fn coordinator(&self) -> Result<Option<String>> {
        Ok(self.database().read(read_binding)?.map(|bound| bound.name))
    }

    /// Saves which ledger the store joined. After registration, `registered` is the last `fencefs bump`'s generation.
    fn record_joined_ledger(
        &self,
        ledger: &dyn Ledger,
        id: Uuid,
        registered: Option<Generation>,
    ) -> Result<()> {
        let is_bumped = self.database().write(|tx| {
            let mut is_bumped = false;
            let mut table = tx.open_table(FLEET_BINDING)?;
            table.insert("ledger", id.to_string().as_str())?;
            table.insert("name", ledger.coordinator().as_str())?;
            if let Some(bumped) = registered {
                table.insert("registered", "")?;
                let text = bumped.to_string();
                let before = table.insert("bumped", text.as_str())?.map(|before| before.value().to_owned());
                is_bumped = before.is_some_and(|before| before != text);
                if is_bumped {
                    last_requests::clear_last_requests_after_bump(tx)?;
                }
            }
            // This row shows that the store has been in use, so that a start is refused if the store's data is missing.
            let mut storages = tx.open_table(tables::STORAGES)?;
            if tables::read_registration(&storages, self.database().storage())?.is_none() {
                let member = Member { token: Uuid::nil(), retired: false };
                storages.insert(self.database().storage().as_u128(), row::to_text(&member).as_str())?;
            }
            Ok(WriteOutcome::Changed(is_bumped))
        })?;
        if is_bumped {
            self.last_requests().retain(|_, (_, mark)| *mark == last_requests::MISSED_REMOVAL_NONCE);
        }
        Ok(())
    }

    /// Refuses a ledger that has lost what this store has seen. It would reuse those generations for other requests.
    fn refuse_outdated_ledger(&self, ledger: &dyn Ledger, registered: bool) -> Result<()> {
        let standing = match ledger.standing(self.identity()) {
            Err(e) if e.kind() == Kind::NotFound && registered => {
                return Err(went_backwards_error(ledger, "it does not know this store any more"));
            }
            // The store has not registered yet, or may not register. The registration that follows handles both cases.
            Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => return Ok(()),
            standing => standing?,
        };
        self.require_ledger_not_rolled_back(ledger, &standing)
    }

    /// Refuses a ledger that lacks a request or a generation which this store knows.
    pub(super) fn require_ledger_not_rolled_back(
        &self,
        ledger: &dyn Ledger,
        standing: &StorageProgress,
    ) -> Result<()> {
        self.require_no_loss(ledger, standing)?;
        let known = self.highest_known_generation()?;
        if standing.highest < known {
            let what =
                format!("its latest generation is {}, but this store has seen {known}", standing.highest);
            return Err(went_backwards_error(ledger, &what));
        }
        Ok(())
    }

    fn refuse_pending_local_removals(&self) -> Result<()> {
        let own = LocalLedger::new(self.database().clone());
        match own.poll(self.identity()) {
            Err(e) if e.kind() == Kind::NotFound => Ok(()),
            Err(e) => Err(e),
            Ok(pending) if pending.is_empty() => Ok(()),
            Ok(pending) => Err(invalid(format!(
                "this store has {} pending removals in its local ledger: mount it once with \
                 --coordinator local to finish them",
                pending.len()
            ))),
        }
    }

    /// The highest generation that this store has applied, or has seen requested.
    pub(super) fn highest_known_generation(&self) -> Result<Generation> {
        let own = LocalLedger::new(self.database().clone()).highest()?;
        let applied = self.applied();
        Ok(applied.tenants.values().copied().fold(applied.global.max(own), Generation::max))
    }
}
