//! The ledger of a store that is not part of a fleet.
//!
//! It takes about 20 MiB after 30,000 removals, and stops growing after 110,000.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use redb::{ReadableTable, ReadableTableMetadata, Table, WriteTransaction};
use uuid::Uuid;

use super::database::{Database, WriteOutcome};
use super::failure::corrupt_ledger_error;
use super::fleet::StorageProgress;
use super::markers::Applied;
use super::request::{Request, RequestName, RequestState, Submitted};
use super::rules::{self, HighestRequested, Member};
use super::{Ledger, Token, row, tables};
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::scope::{Generation, Mode, Scope};

/// A ledger in the store's own `ledger.redb`.
#[derive(Debug)]
pub struct LocalLedger {
    database: Arc<Database>,
    kept: HistoryLimits,
}

/// How many finished requests a ledger remembers.
#[derive(Debug, Clone, Copy)]
pub(super) struct HistoryLimits {
    /// The number of complete requests that are kept in full.
    pub(super) requests: u64,
    /// The number of older requests that can still be found by their id, in a reduced form.
    pub(super) ids: u64,
}

/// The history that a ledger keeps, except in tests.
pub(super) const DEFAULT_HISTORY_LIMITS: HistoryLimits =
    HistoryLimits { requests: limits::KEPT_REQUESTS, ids: limits::KEPT_REQUEST_IDS };

impl LocalLedger {
    /// Uses the tables of `database` as a ledger.
    pub fn new(database: Arc<Database>) -> LocalLedger {
        LocalLedger { database, kept: DEFAULT_HISTORY_LIMITS }
    }

    #[cfg(test)]
    pub(super) fn with_history_limits(database: Arc<Database>, kept: HistoryLimits) -> LocalLedger {
        LocalLedger { database, kept }
    }
}

impl Ledger for LocalLedger {
    fn coordinator(&self) -> String {
        "local".to_owned()
    }

    fn raise(&self, least: Generation) -> Result<()> {
        self.database.write(|tx| {
            let mut sequence = tx.open_table(tables::HIGHEST_GENERATION)?;
            if tables::read_highest_generation(&sequence)? >= least {
                return Ok(WriteOutcome::Unchanged(()));
            }
            sequence.insert((), least.0)?;
            Ok(WriteOutcome::Changed(()))
        })
    }

    fn register(&self, storage: Uuid, known: &[Token], next: Token) -> Result<()> {
        self.database.write(|tx| {
            let mut storages = tx.open_table(tables::STORAGES)?;
            let before = tables::read_registration(&storages, storage)?;
            if before.is_none() {
                // A new store has no values that earlier requests remove, so it counts as having acknowledged them.
                let highest = tables::read_highest_generation(&tx.open_table(tables::HIGHEST_GENERATION)?)?;
                let key = (storage.as_u128(), tables::GLOBAL_SCOPE_KEY);
                tx.open_table(tables::HIGHEST_ACKNOWLEDGED)?.insert(key, highest.0)?;
            }
            let member = Member::after_registration(before, known, next)?;
            storages.insert(storage.as_u128(), row::to_text(&member).as_str())?;
            step!("ledger.register");
            Ok(WriteOutcome::Changed(()))
        })
    }

    fn submit(&self, scope: &Scope, mode: Mode, id: Option<&str>) -> Result<Submitted> {
        rules::check_id(id)?;
        let submitted = self.database.write(|tx| {
            if let Some(id) = id {
                let tables = [
                    tables::INCOMPLETE_REQUESTS,
                    tables::COMPLETE_REQUESTS,
                    tables::OLD_REQUESTS_KEPT_FOR_ID,
                ]
                .map(|table| tx.open_table(table));
                if let Some(request) =
                    request_by_id(&tx.open_table(tables::GENERATION_BY_REQUEST_ID)?, tables, id)?
                {
                    return Ok(WriteOutcome::Unchanged(rules::answer_repeated_submission(
                        request, scope, mode,
                    )?));
                }
            }
            let mut sequence = tx.open_table(tables::HIGHEST_GENERATION)?;
            let generation = Generation(tables::read_highest_generation(&sequence)?.0 + 1);
            sequence.insert((), generation.0)?;
            raise_requested_generation(tx, scope, mode, generation)?;
            if let Some(id) = id {
                tx.open_table(tables::GENERATION_BY_REQUEST_ID)?.insert(id, generation.0)?;
            }
            let scope = scope.clone();
            let id = id.map(ToOwned::to_owned);
            let request = Request::new(generation, scope, mode, id, active_storages(tx)?, now_ms());
            RequestTables::open(tx)?.put(&request)?;
            drop_oldest_complete_requests(tx, self.kept)?;
            step!("ledger.submit");
            Ok(WriteOutcome::Changed(Submitted { request, fresh: true }))
        })?;
        step!("ledger.submitted");
        Ok(submitted)
    }

    fn standing(&self, storage: Uuid) -> Result<StorageProgress> {
        self.database.read(|tx| {
            Member::require_active(
                tables::read_registration(&tx.open_table(tables::STORAGES)?, storage)?,
                storage,
            )?;
            let mut floors = Vec::new();
            for entry in tx.open_table(tables::HIGHEST_REQUESTED)?.iter()? {
                let (scope, floor) = entry?;
                floors.push((
                    tables::parse_removal_scope_key(scope.value())?,
                    highest_requested_from_row(floor.value()),
                ));
            }
            let acked = tables::read_acknowledged_generations(
                &tx.open_table(tables::HIGHEST_ACKNOWLEDGED)?,
                storage,
            )?;
            let highest = tables::read_highest_generation(&tx.open_table(tables::HIGHEST_GENERATION)?)?;
            let pending = rules::pending_removals(&floors, &acked);
            Ok(StorageProgress { highest, acked, pending, ..StorageProgress::default() })
        })
    }

    fn ack(&self, storage: Uuid, scope: &Scope, generation: Generation) -> Result<()> {
        self.database.write(|tx| {
            Member::require_active(
                tables::read_registration(&tx.open_table(tables::STORAGES)?, storage)?,
                storage,
            )?;
            let highest = tables::read_highest_generation(&tx.open_table(tables::HIGHEST_GENERATION)?)?;
            let mut watermarks = tx.open_table(tables::HIGHEST_ACKNOWLEDGED)?;
            let marks = read_acks_covering_scope(&watermarks, storage, scope)?;
            let mut requests = RequestTables::open(tx)?;
            let kept = requests.get(generation)?;
            if !rules::check_ack_is_new(scope, generation, highest, kept.as_ref(), &marks)? {
                return Ok(WriteOutcome::Unchanged(()));
            }
            watermarks.insert((storage.as_u128(), tables::scope_key(scope)), generation.0)?;
            // The requests up to the previous watermark were acknowledged earlier, so only the later ones need an update.
            let after = marks.of(scope).max(marks.global);
            for mut request in requests.incomplete_between(after, generation)? {
                if scope.includes(&request.scope) && request.waits_for(storage) {
                    request.acknowledge(storage, now_ms());
                    requests.put(&request)?;
                }
            }
            step!("ledger.ack");
            Ok(WriteOutcome::Changed(()))
        })?;
        step!("ledger.acked");
        Ok(())
    }

    fn note_failure(&self, generation: Generation, error: &str) -> Result<()> {
        self.database.write(|tx| {
            let highest = tables::read_highest_generation(&tx.open_table(tables::HIGHEST_GENERATION)?)?;
            let mut requests = RequestTables::open(tx)?;
            match requests.get(generation)? {
                Some(mut request) if request.state != RequestState::Complete => {
                    request.record_failure(error, now_ms());
                    requests.put(&request)?;
                }
                None if generation > highest || generation == Generation(0) => {
                    return Err(rules::no_such_generation(generation));
                }
                _ => return Ok(WriteOutcome::Unchanged(())),
            }
            step!("ledger.note");
            Ok(WriteOutcome::Changed(()))
        })
    }

    fn request(&self, name: &RequestName) -> Result<Request> {
        self.database.read(|tx| match name {
            RequestName::Id(id) => {
                let tables = [
                    tables::INCOMPLETE_REQUESTS,
                    tables::COMPLETE_REQUESTS,
                    tables::OLD_REQUESTS_KEPT_FOR_ID,
                ]
                .map(|table| tx.open_table(table));
                request_by_id(&tx.open_table(tables::GENERATION_BY_REQUEST_ID)?, tables, id)?
                    .ok_or_else(|| rules::unknown_request_id_error(id))
            }
            RequestName::Generation(generation) => {
                for table in [tables::INCOMPLETE_REQUESTS, tables::COMPLETE_REQUESTS] {
                    if let Some(request) = get(&tx.open_table(table)?, *generation)? {
                        return Ok(request);
                    }
                }
                let highest = tables::read_highest_generation(&tx.open_table(tables::HIGHEST_GENERATION)?)?;
                Err(if *generation > highest || *generation == Generation(0) {
                    rules::no_such_generation(*generation)
                } else {
                    let sentence = format!("request {generation} was complete and is no longer kept");
                    Error::new(Kind::NotFound, sentence)
                })
            }
        })
    }

    fn requests(&self) -> Result<Vec<Request>> {
        self.database.read(|tx| {
            let mut found = Vec::new();
            for table in [tables::INCOMPLETE_REQUESTS, tables::COMPLETE_REQUESTS] {
                for request in tables::requests_in(tx.open_table(table)?.iter()?) {
                    found.push(request?);
                }
            }
            found.sort_by_key(|request| request.generation);
            Ok(found)
        })
    }

    fn unfinished(&self) -> Result<BTreeMap<Generation, Scope>> {
        self.database.read(|tx| {
            let waiting = tx.open_table(tables::INCOMPLETE_REQUESTS)?;
            tables::requests_in(waiting.iter()?)
                .map(|request| request.map(|r| (r.generation, r.scope)))
                .collect()
        })
    }

    fn highest(&self) -> Result<Generation> {
        self.database.read(|tx| tables::read_highest_generation(&tx.open_table(tables::HIGHEST_GENERATION)?))
    }

    fn forget(&self, storage: Uuid) -> Result<()> {
        self.database.write(|tx| {
            let mut storages = tx.open_table(tables::STORAGES)?;
            let member = Member::require_registered(tables::read_registration(&storages, storage)?, storage)?;
            if member.retired {
                return Ok(WriteOutcome::Unchanged(()));
            }
            let retired = row::to_text(&Member { retired: true, ..member });
            storages.insert(storage.as_u128(), retired.as_str())?;
            let mut requests = RequestTables::open(tx)?;
            for mut request in requests.incomplete_between(Generation(0), Generation(u64::MAX))? {
                if request.waits_for(storage) {
                    request.note_target_retired(storage, now_ms());
                    requests.put(&request)?;
                }
            }
            step!("ledger.forget");
            Ok(WriteOutcome::Changed(()))
        })
    }
}

/// The two tables of requests that are kept in full. A request moves to `complete` when its state becomes complete.
struct RequestTables<'tx> {
    waiting: Table<'tx, u64, &'static str>,
    complete: Table<'tx, u64, &'static str>,
}

impl<'tx> RequestTables<'tx> {
    fn open(tx: &'tx WriteTransaction) -> Result<Self> {
        Ok(RequestTables {
            waiting: tx.open_table(tables::INCOMPLETE_REQUESTS)?,
            complete: tx.open_table(tables::COMPLETE_REQUESTS)?,
        })
    }

    fn get(&self, generation: Generation) -> Result<Option<Request>> {
        match get(&self.waiting, generation)? {
            None => get(&self.complete, generation),
            found => Ok(found),
        }
    }

    fn put(&mut self, request: &Request) -> Result<()> {
        let generation = request.generation.0;
        let text = row::request_to_text(request);
        if request.state == RequestState::Complete {
            self.waiting.remove(generation)?;
            self.complete.insert(generation, text.as_str())?;
        } else {
            self.waiting.insert(generation, text.as_str())?;
        }
        Ok(())
    }

    /// The incomplete requests whose generation is greater than `above` and at most `last`.
    fn incomplete_between(&self, above: Generation, last: Generation) -> Result<Vec<Request>> {
        tables::requests_in(self.waiting.range(above.0.saturating_add(1)..=last.0)?).collect()
    }
}

fn get(table: &impl ReadableTable<u64, &'static str>, generation: Generation) -> Result<Option<Request>> {
    table.get(generation.0)?.map(|text| row::to_request(generation.0, text.value())).transpose()
}

/// Finds the request that was submitted with `id`, in full or in its reduced form.
fn request_by_id<T: ReadableTable<u64, &'static str>>(
    ids: &impl ReadableTable<&'static str, u64>,
    tables: [Result<T, redb::TableError>; 3],
    id: &str,
) -> Result<Option<Request>> {
    let Some(generation) = ids.get(id)?.map(|entry| Generation(entry.value())) else { return Ok(None) };
    for table in tables {
        if let Some(request) = get(&table?, generation)? {
            return Ok(Some(request));
        }
    }
    Err(corrupt_ledger_error(format!("the id {id:?} refers to request {generation}, which is missing")))
}

pub(super) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

fn highest_requested_from_row((physical, logical): (u64, u64)) -> HighestRequested {
    HighestRequested { physical: Generation(physical), logical: Generation(logical) }
}

pub(super) fn raise_requested_generation(
    tx: &WriteTransaction,
    scope: &Scope,
    mode: Mode,
    generation: Generation,
) -> Result<()> {
    let mut floors = tx.open_table(tables::HIGHEST_REQUESTED)?;
    let key = tables::scope_key(scope);
    let mut floor =
        floors.get(key)?.map(|entry| highest_requested_from_row(entry.value())).unwrap_or_default();
    floor.raise(mode, generation);
    floors.insert(key, (floor.physical.0, floor.logical.0))?;
    Ok(())
}

/// Every store that is registered and not retired.
fn active_storages(tx: &WriteTransaction) -> Result<Vec<Uuid>> {
    let mut targets = Vec::new();
    for entry in tx.open_table(tables::STORAGES)?.iter()? {
        let (storage, text) = entry?;
        if !row::from_text::<Member>(text.value())?.retired {
            targets.push(Uuid::from_u128(storage.value()));
        }
    }
    Ok(targets)
}

/// What a store has acknowledged for `scope` and globally. Either acknowledgement can cover a request of `scope`.
fn read_acks_covering_scope(
    watermarks: &impl ReadableTable<(u128, &'static str), u64>,
    storage: Uuid,
    scope: &Scope,
) -> Result<Applied> {
    let mut marks = Applied::default();
    for scope in [&Scope::Global, scope] {
        if let Some(generation) = watermarks.get((storage.as_u128(), tables::scope_key(scope)))? {
            marks.advance(scope, Generation(generation.value()));
        }
    }
    Ok(marks)
}

/// Drops the oldest complete requests, then the oldest ids: a few of each, so that no submission pays for all.
fn drop_oldest_complete_requests(tx: &WriteTransaction, kept: HistoryLimits) -> Result<()> {
    let mut complete = tx.open_table(tables::COMPLETE_REQUESTS)?;
    let mut past = tx.open_table(tables::OLD_REQUESTS_KEPT_FOR_ID)?;
    let mut ids = tx.open_table(tables::GENERATION_BY_REQUEST_ID)?;
    for _ in 0..limits::DROPPED_AT_ONCE {
        let Some(request) = pop_oldest_over_limit(&mut complete, kept.requests)? else { break };
        if request.id.is_some() {
            past.insert(
                request.generation.0,
                row::request_to_text(&request.without_storage_lists()).as_str(),
            )?;
        }
    }
    for _ in 0..limits::DROPPED_AT_ONCE {
        let Some(request) = pop_oldest_over_limit(&mut past, kept.ids)? else { break };
        if let Some(id) = request.id {
            ids.remove(id.as_str())?;
        }
    }
    Ok(())
}

/// Removes and returns the oldest request of a table, if the table has more than `most`.
fn pop_oldest_over_limit(table: &mut Table<u64, &'static str>, most: u64) -> Result<Option<Request>> {
    if table.len()? <= most {
        return Ok(None);
    }
    let oldest = table.pop_first()?;
    oldest.map(|(generation, text)| row::to_request(generation.value(), text.value())).transpose()
}
