//! The values of the ledger's keys in etcd, and how a request's state is derived from them.
//!
//! A request's targets and acknowledgements are not stored with it. They follow from when each store joined and left, and
//! from its highest acknowledged generations, one small key each. So a request is no larger in a fleet of ten thousand.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::failure::corrupt;
use super::keys;
use super::wire::{KeyValue, RangeResponse};
use crate::error::Result;
use crate::ledger::Token;
use crate::ledger::markers::Applied;
use crate::ledger::request::{Request, RequestState};
use crate::ledger::row;
use crate::ledger::rules::{HighestRequested, Member};
use crate::scope::{Generation, Mode, Scope};

/// The value of `storage/{id}`: a member's registration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StorageRow {
    pub(super) token: Token,
    /// The ledger's highest generation when the store joined the fleet. The store must apply all later removals.
    pub(super) first: Generation,
    pub(super) host: String,
    pub(super) registered_ms: u64,
    /// The generation that the last `fencefs bump` had moved the ledger to when the store registered.
    #[serde(default)]
    pub(super) bumped: Generation,
    /// The store's directory on its host. Daemons up to 0.5.0 do not write it.
    pub(super) path: Option<String>,
    /// Whether the store's last daemon copes with etcd dropping deleted tenants' rows. Daemons up to 0.7.0 omit this field.
    #[serde(default)]
    pub(super) follows_baseline: bool,
}

/// The value of `baseline/g`: the lowest epoch of every tenant name for which etcd has no key of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BaselineRow {
    pub(super) generation: Generation,
    pub(super) mark: Uuid,
}

/// The fields that `StorageRow` and `RetiredRow` share, which describe the store's last registration.
#[derive(Debug, Deserialize)]
pub(super) struct Registration {
    pub(super) token: Token,
    pub(super) first: Generation,
    pub(super) host: String,
    /// The etcd revision at which the registration was written.
    #[serde(skip)]
    pub(super) revision: super::wire::Int,
}

/// The value of `retired/{id}`: a store that an operator has retired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RetiredRow {
    pub(super) token: Token,
    pub(super) first: Generation,
    /// The highest generation when the store was retired. It is not a target of later requests.
    pub(super) last: Generation,
    pub(super) host: String,
    #[serde(default)]
    pub(super) registered_ms: u64,
    /// When its daemon was last known to run.
    #[serde(default)]
    pub(super) seen_ms: u64,
    pub(super) retired_ms: u64,
}

/// The value of the etcd key `bump`, written when an operator accepts a rolled-back ledger with `fencefs bump`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AcceptedLedgerRollbackRow {
    /// The ledger's highest generation before the bump.
    pub(super) from: Generation,
    /// The ledger's highest generation after the bump.
    pub(super) to: Generation,
    pub(super) host: String,
    pub(super) bumped_ms: u64,
}

/// The value of `session/{id}`: a member's running daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SessionRow {
    pub(super) token: Token,
    pub(super) host: String,
    pub(super) since_ms: u64,
    /// Identifies the store's ledger file, which the daemon has locked. Daemons up to 0.5.0 do not write it.
    pub(super) lock: Option<String>,
}

/// The value of `req/{gen}` or `past/{gen}`: a request as it was submitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RequestRow {
    pub(super) scope: String,
    pub(super) tenant: Option<String>,
    pub(super) mode: Mode,
    pub(super) id: Option<String>,
    /// The request's mark: a random ID by which its submitter finds it if the reply is lost.
    pub(super) nonce: Uuid,
    pub(super) submitted_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) completed_ms: Option<u64>,
}

/// The value of `done/{gen}`, which records that a request is complete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DoneRow {
    pub(super) completed_ms: u64,
}

/// The value of `fail/{gen}`: the failed attempts to apply a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FailedRemovalAttemptsRow {
    pub(super) attempts: u64,
    /// The host of the last failed attempt.
    #[serde(default)]
    pub(super) host: String,
    /// The store of the last failed attempt. The failure is no longer reported once that store has acknowledged.
    #[serde(default)]
    pub(super) storage: Option<Uuid>,
    #[serde(default)]
    pub(super) failed_ms: Option<u64>,
    pub(super) error: String,
}

impl RequestRow {
    pub(super) fn new(scope: &Scope, mode: Mode, id: Option<&str>, nonce: Uuid, now_ms: u64) -> RequestRow {
        RequestRow {
            scope: scope.word().to_owned(),
            tenant: scope.tenant().map(ToString::to_string),
            mode,
            id: id.map(ToOwned::to_owned),
            nonce,
            submitted_ms: now_ms,
            completed_ms: None,
        }
    }

    pub(super) fn removal_scope(&self) -> Result<Scope> {
        Scope::from_words(&self.scope, self.tenant.as_deref()).ok_or_else(|| {
            corrupt(format!("a request has an invalid scope: {} {:?}", self.scope, self.tenant))
        })
    }

    /// Converts the row to a request without targets, which is complete only if the row has `completed_ms`.
    pub(super) fn request(&self, generation: Generation) -> Result<Request> {
        let scope = self.removal_scope()?;
        let id = self.id.clone();
        let made = Request::new(generation, scope, self.mode, id, Vec::new(), self.submitted_ms);
        let state = if self.completed_ms.is_some() { RequestState::Complete } else { RequestState::Pending };
        Ok(Request { state, completed_ms: self.completed_ms, ..made })
    }
}

/// Parses a key's value as JSON.
pub(super) fn parse_row<T: serde::de::DeserializeOwned>(entry: &KeyValue) -> Result<T> {
    // Replace the error, since `from_text` returns one that would blame the store's disk.
    row::from_text(&value_text(entry)?).map_err(|e| corrupt(format!("{}: {e}", key_name(entry))))
}

fn value_text(entry: &KeyValue) -> Result<String> {
    String::from_utf8(entry.value.0.clone())
        .map_err(|_| corrupt(format!("{} is not UTF-8 text", key_name(entry))))
}

fn key_name(entry: &KeyValue) -> String {
    String::from_utf8_lossy(&entry.key.0).into_owned()
}

/// Parses a key's value as a generation. A missing key counts as 0.
pub(super) fn parse_generation_or_zero(found: &RangeResponse) -> Result<Generation> {
    found.first_entry().map_or(Ok(Generation(0)), |entry| {
        keys::decode_generation(&entry.value.0)
            .ok_or_else(|| corrupt(format!("{} does not hold a number", key_name(entry))))
    })
}

/// Parses a key's value as a time in milliseconds since 1970.
pub(super) fn parse_timestamp_ms(entry: &KeyValue) -> Result<u64> {
    value_text(entry)?.parse().map_err(|_| corrupt(format!("{} does not hold a timestamp", key_name(entry))))
}

/// The generation that the last bump moved the ledger to, from the key `bump`. It is 0 if there was no bump.
pub(super) fn parse_bump_generation(found: &RangeResponse) -> Result<Generation> {
    found
        .first_entry()
        .map_or(Ok(Generation(0)), |entry| Ok(parse_row::<AcceptedLedgerRollbackRow>(entry)?.to))
}

/// Parses the key `baseline/g`, the lowest epoch of unknown tenant names, if the fleet has that key.
pub(super) fn parse_epoch_baseline_row(found: &RangeResponse) -> Result<Option<BaselineRow>> {
    found.first_entry().map(parse_row).transpose()
}

/// Encodes, for etcd, the generations of a scope's last physical and last logical removal, and the later one's nonce.
pub(super) fn encode_highest_requested(floor: HighestRequested, mark: Uuid) -> String {
    format!("{} {} {mark}", keys::encode_generation(floor.physical), keys::encode_generation(floor.logical))
}

pub(super) fn parse_highest_requested(entry: &KeyValue) -> Result<(HighestRequested, Uuid)> {
    let text = value_text(entry)?;
    let mut parts = text.split(' ');
    let mut part = || parts.next();
    let floor = (|| {
        let physical = keys::decode_generation(part()?.as_bytes())?;
        let logical = keys::decode_generation(part()?.as_bytes())?;
        let mark = Uuid::parse_str(part()?).ok()?;
        part().is_none().then_some((HighestRequested { physical, logical }, mark))
    })();
    floor.ok_or_else(|| corrupt(format!("{} does not hold two numbers and a UUID", key_name(entry))))
}

/// A store's registration, from its `storage` and `retired` keys.
pub(super) fn parse_registration(storage: &RangeResponse, retired: &RangeResponse) -> Result<Option<Member>> {
    if let Some(entry) = retired.first_entry() {
        let token = parse_row::<RetiredRow>(entry)?.token;
        return Ok(Some(Member { token, retired: true }));
    }
    let Some(entry) = storage.first_entry() else { return Ok(None) };
    Ok(Some(Member { token: parse_row::<StorageRow>(entry)?.token, retired: false }))
}

/// The ledger's highest generation when a store joined, and when it was retired.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct JoinAndRetireGenerations {
    first: Generation,
    last: Option<Generation>,
}

/// Every current or retired store, with the generations that it is a target of.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Members(BTreeMap<Uuid, JoinAndRetireGenerations>);

impl Members {
    pub(super) fn from_rows(
        storages: &RangeResponse,
        retired: &RangeResponse,
        name: impl Fn(&str, &KeyValue) -> Option<Uuid>,
    ) -> Result<Members> {
        let mut members = BTreeMap::new();
        for (id, entry) in storages.kvs.iter().filter_map(|entry| Some((name("storage", entry)?, entry))) {
            members.insert(
                id,
                JoinAndRetireGenerations { first: parse_row::<StorageRow>(entry)?.first, last: None },
            );
        }
        for (id, entry) in retired.kvs.iter().filter_map(|entry| Some((name("retired", entry)?, entry))) {
            let RetiredRow { first, last, .. } = parse_row(entry)?;
            members.insert(id, JoinAndRetireGenerations { first, last: Some(last) });
        }
        Ok(Members(members))
    }

    /// The stores that must apply the request of this generation, in order of their identity.
    pub(super) fn stores_that_must_apply_removal(&self, generation: Generation) -> Vec<Uuid> {
        let is_target = |stay: &JoinAndRetireGenerations| {
            stay.first < generation && stay.last.is_none_or(|last| generation <= last)
        };
        self.0.iter().filter(|(_, stay)| is_target(stay)).map(|(id, _)| *id).collect()
    }

    pub(super) fn is_retired(&self, id: Uuid) -> bool {
        self.0.get(&id).is_none_or(|stay| stay.last.is_some())
    }
}

/// The stored parts of a request: the values of its `req`, `done` and `fail` keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredRequest {
    pub(super) generation: Generation,
    pub(super) row: RequestRow,
    pub(super) done: Option<DoneRow>,
    pub(super) failed: Option<FailedRemovalAttemptsRow>,
}

/// Derives which stores must apply a removal, and its state. Once it is complete, `marks` needs only retired stores' acks.
pub(super) fn derive_request_state(
    made: StoredRequest,
    members: &Members,
    marks: &BTreeMap<Uuid, Applied>,
) -> Result<Request> {
    let StoredRequest { generation, row, done, failed } = made;
    let mut request = row.request(generation)?;
    let has_done = |id: &Uuid| {
        (done.is_some() && !members.is_retired(*id))
            || marks.get(id).is_some_and(|marks| marks.covers(&request.scope, generation))
    };
    let targets = members.stores_that_must_apply_removal(generation);
    let (acked, others): (Vec<Uuid>, Vec<Uuid>) = targets.iter().partition(|id| has_done(id));
    let (retired, waited): (Vec<Uuid>, Vec<Uuid>) =
        others.into_iter().partition(|id| members.is_retired(*id));
    (request.targets, request.acked, request.retired) = (targets, acked, retired);
    request.failed_attempts = failed.as_ref().map_or(0, |f| f.attempts);
    if done.is_some() || waited.is_empty() {
        request.state = RequestState::Complete;
        request.completed_ms = done.map(|d| d.completed_ms);
    } else if let Some(failed) = failed.filter(|f| f.storage.is_none_or(|id| waited.contains(&id))) {
        request.state = RequestState::Failed;
        request.failed_ms = failed.failed_ms;
        request.last_error = Some(match failed.host.as_str() {
            "" => failed.error,
            host => format!("at {host}: {}", failed.error),
        });
    }
    Ok(request)
}

#[cfg(test)]
mod tests {
    use super::super::failure::INVALID_DATA_ERROR_KIND;
    use super::super::wire::{Bytes, Int};
    use super::*;

    fn stay(first: u64, last: Option<u64>) -> JoinAndRetireGenerations {
        JoinAndRetireGenerations { first: Generation(first), last: last.map(Generation) }
    }

    fn id(n: u128) -> Uuid {
        Uuid::from_u128(n)
    }

    #[test]
    fn targets_are_those_who_were_there() {
        let members =
            Members([(id(1), stay(0, None)), (id(2), stay(3, None)), (id(3), stay(0, Some(3)))].into());
        assert_eq!(members.stores_that_must_apply_removal(Generation(1)), [id(1), id(3)]);
        assert_eq!(members.stores_that_must_apply_removal(Generation(3)), [id(1), id(3)]);
        assert_eq!(members.stores_that_must_apply_removal(Generation(4)), [id(1), id(2)]);
    }

    #[test]
    fn a_request_is_what_its_targets_have_done() {
        let members =
            Members([(id(1), stay(0, None)), (id(2), stay(0, None)), (id(3), stay(0, Some(9)))].into());
        let row = RequestRow::new(&Scope::Global, Mode::Physical, None, id(7), 5);
        let mark = |global| Applied { global: Generation(global), ..Applied::default() };
        let failed = Some(FailedRemovalAttemptsRow {
            attempts: 2,
            host: "h".into(),
            storage: Some(id(2)),
            failed_ms: Some(6),
            error: "no".into(),
        });
        let made = StoredRequest { generation: Generation(4), row, done: None, failed: failed.clone() };
        let mut marks: BTreeMap<Uuid, Applied> = [(id(1), mark(4)), (id(2), mark(3))].into();
        let half = derive_request_state(made.clone(), &members, &marks).unwrap();
        assert_eq!((half.state, half.acked, half.retired), (RequestState::Failed, vec![id(1)], vec![id(3)]));
        assert_eq!((half.last_error.as_deref(), half.failed_attempts), (Some("at h: no"), 2));
        assert_eq!(half.failed_ms, Some(6));
        let of_another = failed.clone().map(|f| FailedRemovalAttemptsRow { storage: Some(id(1)), ..f });
        let over =
            derive_request_state(StoredRequest { failed: of_another, ..made.clone() }, &members, &marks)
                .unwrap();
        assert_eq!(
            (over.state, over.last_error),
            (RequestState::Pending, None),
            "who failed has done it since"
        );
        marks.insert(id(2), mark(5));
        let whole = derive_request_state(made.clone(), &members, &marks).unwrap();
        assert_eq!((whole.state, whole.last_error, whole.failed_attempts), (RequestState::Complete, None, 2));
        // A complete request needs only the acknowledgements of the retired stores.
        let made = StoredRequest { done: Some(DoneRow { completed_ms: 9 }), ..made };
        let whole = derive_request_state(made, &members, &[(id(3), mark(4))].into()).unwrap();
        assert_eq!((whole.acked, whole.retired), (vec![id(1), id(2), id(3)], vec![]));
    }

    #[test]
    fn values_that_are_none_are_refused() {
        let holding = |value: &[u8]| RangeResponse {
            kvs: vec![KeyValue {
                key: Bytes(b"k".to_vec()),
                value: Bytes(value.to_vec()),
                mod_revision: Int(1),
                lease: Int(0),
            }],
            count: Int(1),
        };
        for bad in [&b""[..], b"7", b"\xff", b"{}"] {
            let found = holding(bad);
            let entry = found.first_entry().unwrap();
            assert_eq!(parse_generation_or_zero(&found).unwrap_err().kind(), INVALID_DATA_ERROR_KIND);
            assert_eq!(parse_highest_requested(entry).unwrap_err().kind(), INVALID_DATA_ERROR_KIND);
            assert_eq!(parse_row::<StorageRow>(entry).unwrap_err().kind(), INVALID_DATA_ERROR_KIND);
        }
        let floor = HighestRequested { physical: Generation(3), logical: Generation(u64::MAX) };
        let kept = holding(encode_highest_requested(floor, id(7)).as_bytes());
        assert_eq!(parse_highest_requested(kept.first_entry().unwrap()).unwrap(), (floor, id(7)));
    }
}
