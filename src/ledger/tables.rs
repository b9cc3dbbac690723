//! The tables of a ledger's file.

use std::collections::BTreeMap;

use redb::{
    Range, ReadTransaction, ReadableTable, ReadableTableMetadata, TableDefinition, TableError,
    WriteTransaction,
};
use uuid::Uuid;

use super::baseline::Baseline;
use super::failure::corrupt_ledger_error;
use super::markers::Applied;
use super::request::Request;
use super::rules::Member;
use super::{row, tables};
use crate::config::limits;
use crate::error::Result;
use crate::key::Tenant;
use crate::scope::{Generation, Scope};

/// Has the keys `format`, `storage` (the identity of the file's owner) and, optionally, [`REPLACEMENT_UUID_KEY`].
pub(super) const IDENTITY: TableDefinition<&str, &str> = TableDefinition::new("identity");
/// The key in [`IDENTITY`] of the new UUID that a store took because a copy of the store was running under its first one.
pub(super) const REPLACEMENT_UUID_KEY: &str = "member";
/// The random tokens with which the store proves its identity when it registers, oldest first.
pub(super) const REGISTRATION_TOKENS: TableDefinition<u64, u128> = TableDefinition::new("tokens");
/// Maps a removal scope (one tenant, or all) to the generation of the latest removal that this store has applied.
pub(super) const HIGHEST_APPLIED: TableDefinition<&str, u64> = TableDefinition::new("applied");

/// The highest generation that was assigned to a request.
pub(super) const HIGHEST_GENERATION: TableDefinition<(), u64> = TableDefinition::new("sequence");
/// Every store that ever registered.
pub(super) const STORAGES: TableDefinition<u128, &str> = TableDefinition::new("storages");
/// Maps a scope to its floor: the highest generations of its physical and of its logical requests.
pub(super) const HIGHEST_REQUESTED: TableDefinition<&str, (u64, u64)> = TableDefinition::new("floors");
/// Maps a store and a scope to the highest generation that the store has acknowledged.
pub(super) const HIGHEST_ACKNOWLEDGED: TableDefinition<(u128, &str), u64> =
    TableDefinition::new("watermarks");
/// The incomplete requests, by generation. They are never dropped.
pub(super) const INCOMPLETE_REQUESTS: TableDefinition<u64, &str> = TableDefinition::new("waiting");
/// The complete requests, by generation. The oldest are dropped.
pub(super) const COMPLETE_REQUESTS: TableDefinition<u64, &str> = TableDefinition::new("complete");
/// Abridged rows of the requests that were dropped from `COMPLETE_REQUESTS`, kept so that their ids can still be found.
pub(super) const OLD_REQUESTS_KEPT_FOR_ID: TableDefinition<u64, &str> = TableDefinition::new("past");
/// Maps a request's id to its generation.
pub(super) const GENERATION_BY_REQUEST_ID: TableDefinition<&str, u64> = TableDefinition::new("ids");

/// The format that this build writes.
const FORMAT: &str = "1";

/// The key of the global scope: no tenant has this name.
pub(super) const GLOBAL_SCOPE_KEY: &str = "*";
/// Sorts after the key of every scope, and so serves as the end of a range.
const SCOPE_KEY_UPPER_BOUND: &str = "\x7f";

pub(super) fn scope_key(scope: &Scope) -> &str {
    scope.tenant().map_or(GLOBAL_SCOPE_KEY, Tenant::as_str)
}

pub(super) fn parse_removal_scope_key(key: &str) -> Result<Scope> {
    match key {
        GLOBAL_SCOPE_KEY => Ok(Scope::Global),
        name => {
            Tenant::new(name.as_bytes()).map(Scope::Tenant).map_err(|e| corrupt_ledger_error(e.to_string()))
        }
    }
}

pub(super) fn create_tables(tx: &WriteTransaction, storage: Uuid) -> Result<()> {
    let mut identity = tx.open_table(IDENTITY)?;
    identity.insert("format", FORMAT)?;
    identity.insert("storage", storage.to_string().as_str())?;
    tx.open_table(HIGHEST_GENERATION)?.insert((), 0)?;
    tx.open_table(REGISTRATION_TOKENS)?;
    tx.open_table(HIGHEST_APPLIED)?;
    tx.open_table(STORAGES)?;
    tx.open_table(HIGHEST_REQUESTED)?;
    tx.open_table(HIGHEST_ACKNOWLEDGED)?;
    tx.open_table(INCOMPLETE_REQUESTS)?;
    tx.open_table(COMPLETE_REQUESTS)?;
    tx.open_table(OLD_REQUESTS_KEPT_FOR_ID)?;
    tx.open_table(GENERATION_BY_REQUEST_ID)?;
    Ok(())
}

/// Decodes the entries of the tables, so that damage is found at the open and not during a removal. A start decodes
/// `asked` and `coordinator` anyway, and only redb's own check covers `deleted`.
pub(super) fn check_tables_decode(tx: &ReadTransaction, storage: Uuid) -> Result<()> {
    check_identity(tx, storage)?;
    read_reassigned_store_uuid(tx)?;
    read_epoch_baseline(tx)?;
    for entry in tx.open_table(REGISTRATION_TOKENS)?.iter()? {
        entry?;
    }
    read_applied_markers(&tx.open_table(HIGHEST_APPLIED)?)?;
    let highest = read_highest_generation(&tx.open_table(HIGHEST_GENERATION)?)?;
    for entry in tx.open_table(STORAGES)?.iter()? {
        row::from_text::<Member>(entry?.1.value())?;
    }
    for entry in tx.open_table(HIGHEST_REQUESTED)?.iter()? {
        let (scope, floor) = entry?;
        let (physical, logical) = floor.value();
        if physical.max(logical) > highest.0 {
            return Err(corrupt_ledger_error(format!(
                "a request for {} is newer than the latest generation, {highest}",
                parse_removal_scope_key(scope.value())?
            )));
        }
    }
    for entry in tx.open_table(HIGHEST_ACKNOWLEDGED)?.iter()? {
        parse_removal_scope_key(entry?.0.value().1)?;
    }
    for table in [INCOMPLETE_REQUESTS, COMPLETE_REQUESTS, OLD_REQUESTS_KEPT_FOR_ID] {
        requests_in(tx.open_table(table)?.iter()?).try_for_each(|request| request.map(drop))?;
    }
    for entry in tx.open_table(GENERATION_BY_REQUEST_ID)?.iter()? {
        entry?;
    }
    Ok(())
}

/// The UUID that the store took because a copy of it was running under its first one, if that has happened.
pub(super) fn read_reassigned_store_uuid(tx: &ReadTransaction) -> Result<Option<Uuid>> {
    let identity = tx.open_table(IDENTITY)?;
    let Some(entry) = identity.get(REPLACEMENT_UUID_KEY)? else { return Ok(None) };
    let text = entry.value();
    Uuid::parse_str(text)
        .map(Some)
        .map_err(|_| corrupt_ledger_error(format!("its member ID {text:?} is invalid")))
}

/// Fails unless the ledger belongs to this store, and has a known format.
pub(super) fn check_identity(tx: &ReadTransaction, storage: Uuid) -> Result<()> {
    let identity = tx.open_table(IDENTITY)?;
    let text = |name: &str| -> Result<String> {
        let entry = identity.get(name)?.ok_or_else(|| corrupt_ledger_error(format!("it has no {name}")))?;
        Ok(entry.value().to_owned())
    };
    let format = text("format")?;
    let owner = text("storage")?;
    if format != FORMAT {
        return Err(corrupt_ledger_error(format!(
            "it has format {format}, written by a newer fencefs; this one supports {FORMAT}"
        )));
    }
    if owner != storage.to_string() {
        return Err(corrupt_ledger_error(format!("it belongs to storage {owner}, not to {storage}")));
    }
    Ok(())
}

pub(super) fn read_highest_generation(table: &impl ReadableTable<(), u64>) -> Result<Generation> {
    let entry = table.get(())?.ok_or_else(|| corrupt_ledger_error("it has no generation counter"))?;
    Ok(Generation(entry.value()))
}

/// Reads from [`HIGHEST_APPLIED`] the last removal of each scope that the store has applied.
pub(super) fn read_applied_markers(table: &impl ReadableTable<&'static str, u64>) -> Result<Applied> {
    let mut applied = Applied::default();
    for entry in table.iter()? {
        let (scope, generation) = entry?;
        applied.advance(&parse_removal_scope_key(scope.value())?, Generation(generation.value()));
    }
    Ok(applied)
}

/// The highest generation that was applied or requested for each scope.
pub(super) fn latest_removals(tx: &ReadTransaction) -> Result<Applied> {
    let mut removed = read_applied_markers(&tx.open_table(HIGHEST_APPLIED)?)?;
    for entry in tx.open_table(HIGHEST_REQUESTED)?.iter()? {
        let (scope, floor) = entry?;
        let (physical, logical) = floor.value();
        removed.advance(&parse_removal_scope_key(scope.value())?, Generation(physical.max(logical)));
    }
    Ok(removed)
}

/// The requests in a range of [`INCOMPLETE_REQUESTS`], [`COMPLETE_REQUESTS`] or [`OLD_REQUESTS_KEPT_FOR_ID`].
pub(super) fn requests_in(range: Range<'_, u64, &'static str>) -> impl Iterator<Item = Result<Request>> {
    range.map(|entry| {
        let (generation, text) = entry?;
        row::to_request(generation.value(), text.value())
    })
}

/// The highest generation that a store has acknowledged, for each scope.
pub(super) fn read_acknowledged_generations(
    table: &impl ReadableTable<(u128, &'static str), u64>,
    storage: Uuid,
) -> Result<Applied> {
    let storage = storage.as_u128();
    let mut marks = Applied::default();
    for entry in table.range((storage, "")..(storage, SCOPE_KEY_UPPER_BOUND))? {
        let (key, generation) = entry?;
        marks.advance(&parse_removal_scope_key(key.value().1)?, Generation(generation.value()));
    }
    Ok(marks)
}

pub(super) fn read_registration(
    table: &impl ReadableTable<u128, &'static str>,
    storage: Uuid,
) -> Result<Option<Member>> {
    table.get(storage.as_u128())?.map(|text| row::from_text(text.value())).transpose()
}

/// Maps a scope to the generation and the mark (random ID) of the fleet's last request. Unused with a local ledger.
pub(super) const LAST_REQUEST_BY_SCOPE: TableDefinition<&str, (u64, u128)> = TableDefinition::new("asked");

/// The generation and the mark (random ID) of the fleet's last request for each scope.
pub(super) type LastRequests = BTreeMap<Scope, (Generation, Uuid)>;

pub(super) fn last_requests(tx: &ReadTransaction) -> Result<LastRequests> {
    let table = match tx.open_table(LAST_REQUEST_BY_SCOPE) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(LastRequests::new()),
        opened => opened?,
    };
    let mut asked = LastRequests::new();
    for entry in table.iter()? {
        let (scope, request) = entry?;
        let (generation, mark) = request.value();
        asked.insert(
            tables::parse_removal_scope_key(scope.value())?,
            (Generation(generation), Uuid::from_u128(mark)),
        );
    }
    Ok(asked)
}

/// Maps an applied removal's generation to its scope and its count of deleted records. The first removal creates it.
pub(super) const RECORDS_DELETED_BY_REMOVAL: TableDefinition<u64, (&str, u64)> =
    TableDefinition::new("deleted");

/// Records how many records a removal has deleted, and drops the oldest counts beyond the limit.
pub(super) fn record_deleted_count(
    tx: &WriteTransaction,
    scope: &Scope,
    generation: Generation,
    records: u64,
) -> Result<()> {
    let mut table = tx.open_table(RECORDS_DELETED_BY_REMOVAL)?;
    table.insert(generation.0, (tables::scope_key(scope), records))?;
    while table.len()? > limits::KEPT_REQUESTS {
        table.pop_first()?;
    }
    Ok(())
}

/// Maps a tenant's name, or `*` for all other names, to its lowest epoch. Missing until a deleted tenant is first dropped.
const LOWEST_EPOCH_BY_TENANT: TableDefinition<&str, u64> = TableDefinition::new("baseline");

pub(super) fn read_epoch_baseline(tx: &ReadTransaction) -> Result<Baseline> {
    let table = match tx.open_table(LOWEST_EPOCH_BY_TENANT) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(Baseline::default()),
        opened => opened?,
    };
    let mut rows = BTreeMap::new();
    for entry in table.iter()? {
        let (name, generation) = entry?;
        rows.insert(name.value().to_owned(), generation.value());
    }
    Ok(rows.into())
}

pub(super) fn replace_epoch_baseline(tx: &WriteTransaction, baseline: &Baseline) -> Result<()> {
    let mut rows = BTreeMap::from(baseline.clone());
    let mut table = tx.open_table(LOWEST_EPOCH_BY_TENANT)?;
    table.retain(|name, _| rows.contains_key(name))?;
    for entry in table.iter()? {
        let (name, generation) = entry?;
        if rows.get(name.value()) == Some(&generation.value()) {
            rows.remove(name.value());
        }
    }
    for (name, generation) in &rows {
        table.insert(name.as_str(), generation)?;
    }
    Ok(())
}
