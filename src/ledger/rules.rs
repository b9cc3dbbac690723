//! The rules of the removal protocol that the local ledger and the ledger in etcd share.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::markers::Applied;
use super::request::{Pending, Request, RequestState};
use super::{Submitted, Token};
use crate::config::limits;
use crate::error::{Error, Kind, Result, invalid};
use crate::printable;
use crate::scope::{Generation, Mode, Scope};

/// A store's registration in a ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) token: Token,
    pub(super) retired: bool,
}

impl Member {
    /// Registers a store again with the identity token `next`. Fails if it is retired, or its last token is not in `known`.
    pub(super) fn after_registration(before: Option<Member>, known: &[Token], next: Token) -> Result<Member> {
        match before {
            Some(member) if member.retired => Err(Error::new(
                Kind::Stale,
                "this store was permanently retired from the ledger: start with an empty store",
            )),
            Some(member) if !known.contains(&member.token) => Err(Error::new(
                Kind::Stale,
                "this store is a copy, or an older state, of the one that registered last: use that one, \
                 or start with an empty store",
            )),
            _ => Ok(Member { token: next, retired: false }),
        }
    }

    /// Returns the registration, or an error if the store never registered or is retired.
    pub(super) fn require_active(member: Option<Member>, storage: Uuid) -> Result<Member> {
        let member = Member::require_registered(member, storage)?;
        if member.retired {
            return Err(Error::new(
                Kind::Stale,
                format!("storage {storage} was permanently retired from the ledger"),
            ));
        }
        Ok(member)
    }

    /// Returns the registration, or an error if the store never registered.
    pub(super) fn require_registered(member: Option<Member>, storage: Uuid) -> Result<Member> {
        member.ok_or_else(|| {
            let why = format!(
                "storage {storage} never registered (fencefs status shows the IDs of those that did)"
            );
            Error::new(Kind::NotFound, why)
        })
    }
}

/// The highest generation requested for one scope, in each mode. The modes are kept apart so that a logical request cannot
/// hide an earlier physical one, whose files must still be deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct HighestRequested {
    pub(super) physical: Generation,
    pub(super) logical: Generation,
}

impl HighestRequested {
    pub(super) fn raise(&mut self, mode: Mode, generation: Generation) {
        match mode {
            Mode::Physical => self.physical = generation.max(self.physical),
            Mode::Logical => self.logical = generation.max(self.logical),
        }
    }

    /// The highest generation of either mode.
    pub(super) fn highest(self) -> Generation {
        self.physical.max(self.logical)
    }
}

/// A store's pending removals, in order of generation: each scope's latest request (`floors`) that its acknowledgements
/// (`marks`) do not cover.
///
/// A tenant's request before a pending global one is listed too. Applying both in order is harmless, and the tenant's
/// removal may succeed while another tenant blocks the global one. Acknowledging a global request acknowledges every
/// earlier request, so the global removal is physical if any physical one is pending. Otherwise a logical global request
/// would report a tenant's files as deleted.
pub(super) fn pending_removals(floors: &[(Scope, HighestRequested)], marks: &Applied) -> Vec<Pending> {
    let open = |scope: &Scope, generation| !marks.covers(scope, generation);
    let any_physical = floors.iter().any(|(scope, floor)| open(scope, floor.physical));
    let mut found: Vec<Pending> = floors
        .iter()
        .filter(|(scope, floor)| open(scope, floor.highest()))
        .map(|(scope, floor)| {
            let physical = open(scope, floor.physical) || (*scope == Scope::Global && any_physical);
            let mode = if physical { Mode::Physical } else { Mode::Logical };
            Pending { scope: scope.clone(), generation: floor.highest(), mode }
        })
        .collect();
    found.sort_by_key(|p| p.generation);
    found
}

/// Whether an acknowledgement goes beyond the store's earlier ones (`marks`). Fails if it is invalid. `kept` is the
/// request of that generation, or `None` if it was dropped, which happens only after all its targets have acknowledged it.
pub(super) fn check_ack_is_new(
    scope: &Scope,
    generation: Generation,
    highest: Generation,
    kept: Option<&Request>,
    marks: &Applied,
) -> Result<bool> {
    if generation == Generation(0) || generation > highest {
        return Err(no_such_generation(generation));
    }
    let covered = marks.covers(scope, generation);
    if kept.map_or(!covered, |request| request.scope != *scope) {
        let of = kept.map_or_else(|| "another scope".to_owned(), |request| request.scope.to_string());
        return Err(invalid(format!("generation {generation} is a removal of {of}, not of {scope}")));
    }
    if generation < marks.of(scope) {
        return Err(Error::new(
            Kind::StaleGeneration,
            format!(
                "generation {generation} of {scope} is older than {}, which is already acknowledged",
                marks.of(scope)
            ),
        ));
    }
    Ok(!covered)
}

pub(super) fn no_such_generation(generation: Generation) -> Error {
    let why = format!("no request has generation {generation} (fencefs requests lists them)");
    Error::new(Kind::NotFound, why)
}

pub(super) fn unknown_request_id_error(id: &str) -> Error {
    let why = format!("no request has the id {id:?} (fencefs requests lists those that are kept)");
    Error::new(Kind::NotFound, why)
}

/// Refuses a request id that is empty or too long, or has an invisible character.
pub(super) fn check_id(id: Option<&str>) -> Result<()> {
    if id.is_some_and(|id| id.contains(is_invisible)) {
        return Err(invalid(
            "an id must not contain spaces, control characters or invisible formatting characters",
        ));
    }
    match id.map(str::len) {
        None | Some(1..=limits::REQUEST_ID_BYTES) => Ok(()),
        Some(length) => Err(invalid(format!(
            "an id of {length} bytes is invalid: it must be 1 to {} bytes long",
            limits::REQUEST_ID_BYTES
        ))),
    }
}

/// Whether `c` is whitespace, a control character or an invisible formatting character. With these, two different ids could
/// look alike, and an id could forge the output of a listing.
fn is_invisible(c: char) -> bool {
    c.is_whitespace() || printable::is_hidden(c)
}

/// Answers a submission whose id belongs to an existing `request`. Fails if the scope or the mode differs.
pub(super) fn answer_repeated_submission(request: Request, scope: &Scope, mode: Mode) -> Result<Submitted> {
    if request.scope != *scope || request.mode != mode {
        return Err(invalid(format!(
            "this id was already used for generation {}, a {} removal of {}; use another id",
            request.generation,
            request.mode.word(),
            request.scope
        )));
    }
    Ok(Submitted { request, fresh: false })
}

impl Request {
    /// Creates a request. It is complete at once if it has no targets.
    pub(super) fn new(
        generation: Generation,
        scope: Scope,
        mode: Mode,
        id: Option<String>,
        targets: Vec<Uuid>,
        now_ms: u64,
    ) -> Request {
        let mut request = Request {
            generation,
            scope,
            mode,
            id,
            targets,
            acked: Vec::new(),
            retired: Vec::new(),
            state: RequestState::Pending,
            last_error: None,
            failed_ms: None,
            failed_attempts: 0,
            submitted_ms: now_ms,
            completed_ms: None,
        };
        request.complete_if_no_target_pending(now_ms);
        request
    }

    /// Records that the target `storage` has applied this request, which may complete it.
    pub(super) fn acknowledge(&mut self, storage: Uuid, now_ms: u64) {
        if self.waits_for(storage) {
            self.acked.push(storage);
            self.complete_if_no_target_pending(now_ms);
        }
    }

    /// Records that the target `storage` was retired and will never apply this request, which may complete it.
    pub(super) fn note_target_retired(&mut self, storage: Uuid, now_ms: u64) {
        if self.waits_for(storage) {
            self.retired.push(storage);
            self.complete_if_no_target_pending(now_ms);
        }
    }

    /// Records a failed attempt to apply this request.
    pub(super) fn record_failure(&mut self, error: &str, now_ms: u64) {
        self.state = RequestState::Failed;
        (self.last_error, self.failed_ms) = (Some(error.to_owned()), Some(now_ms));
        self.failed_attempts += 1;
    }

    /// The request without its lists of stores, which is enough to answer a repeated submission of its id.
    pub(super) fn without_storage_lists(self) -> Request {
        Request { targets: Vec::new(), acked: Vec::new(), retired: Vec::new(), ..self }
    }

    /// The targets that have yet to acknowledge this request. Empty once the request is complete.
    pub fn awaited(&self) -> Vec<Uuid> {
        let open = self.targets.iter().filter(|_| self.state != RequestState::Complete);
        open.copied().filter(|target| self.waits_for(*target)).collect()
    }

    /// Whether `storage` is a target that has neither acknowledged this request nor been retired.
    pub(super) fn waits_for(&self, storage: Uuid) -> bool {
        self.targets.contains(&storage) && !self.acked.contains(&storage) && !self.retired.contains(&storage)
    }

    fn complete_if_no_target_pending(&mut self, now_ms: u64) {
        if !self.targets.iter().any(|target| self.waits_for(*target)) {
            self.state = RequestState::Complete;
            (self.last_error, self.failed_ms) = (None, None);
            self.completed_ms = Some(now_ms);
        }
    }
}
