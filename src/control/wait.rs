//! Serves `remove-all ... wait=TIME`: polls the ledger for the removal's state, and decides when the wait ends.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Map, Value};

use super::removals::Removals;
use super::{leftovers, report};
use crate::error::{Error, Kind, Result};
use crate::ledger::{Request, RequestName, RequestState};
use crate::scope::Audience;

/// The bounds of the pause between two queries of the ledger. The pause grows with the time waited.
const MIN_LEDGER_POLL_PAUSE: Duration = Duration::from_millis(2);
const MAX_LEDGER_POLL_PAUSE: Duration = Duration::from_millis(500);

/// The JSON members of the reply to `query`, and of the reply that ends a wait for a removal.
pub(super) fn removal_state_reply(
    removals: &Removals,
    request: &Request,
    audience: &Audience,
) -> Result<Map<String, Value>> {
    let mut reply = report::named(removals, std::slice::from_ref(request))?.remove(0);
    let is_covered = audience.covers(&request.scope);
    if is_covered {
        reply.extend(removals.done_here(request));
    }
    let viewer = audience.own_tenant();
    if is_covered || viewer.is_some() {
        reply.extend(leftovers::undeleted_files_reply_fields(removals, request, viewer)?);
    }
    Ok(reply)
}

/// A caller's wait for one accepted removal.
pub(crate) struct RemovalWait {
    /// The request as it was when the wait began.
    accepted: Request,
    began: Instant,
    limit: Duration,
    latest: Mutex<LatestLedgerAnswer>,
}

/// The ledger's latest answer about the request.
struct LatestLedgerAnswer {
    request: Request,
    members: Map<String, Value>,
    /// Why the last query of the ledger failed.
    trouble: Option<Error>,
    /// When the next query is due. It is `None` while one is under way.
    due: Option<Instant>,
}

impl RemovalWait {
    pub(super) fn new(
        removals: &Removals,
        accepted: Request,
        began: Instant,
        limit: Duration,
    ) -> RemovalWait {
        let mut members = report::request(&accepted);
        members.extend(removals.done_here(&accepted));
        // Even a request that is already complete needs one query, which tells which files it has left in quarantine.
        let request = Request { state: RequestState::Pending, ..accepted.clone() };
        let latest = LatestLedgerAnswer { request, members, trouble: None, due: Some(began) };
        RemovalWait { accepted, began, limit, latest: Mutex::new(latest) }
    }

    /// The pause between the ledger's answer and the next query.
    pub(crate) fn pause_before_next_query(&self) -> Duration {
        (self.began.elapsed() / 4).clamp(MIN_LEDGER_POLL_PAUSE, MAX_LEDGER_POLL_PAUSE)
    }

    /// Returns true if a query of the ledger is due. The caller must then call [`RemovalWait::query_ledger`].
    pub(crate) fn claim_due_ledger_query(&self) -> bool {
        self.latest.lock().due.take_if(|due| *due <= Instant::now()).is_some()
    }

    /// Asks the ledger about the request. This is the only method that can block.
    pub(crate) fn query_ledger(&self, removals: &Removals) {
        let request = removals.request(&RequestName::Generation(self.accepted.generation));
        let answer = request
            .and_then(|request| Ok((removal_state_reply(removals, &request, &Audience::Store)?, request)));
        let due = Some(Instant::now() + self.pause_before_next_query());
        let mut latest = self.latest.lock();
        match answer {
            Ok((members, request)) => *latest = LatestLedgerAnswer { request, members, trouble: None, due },
            Err(e) => {
                latest.trouble = Some(e);
                latest.due = due;
            }
        }
    }

    /// How the wait ends, or `None` if it goes on.
    pub(crate) fn outcome(&self) -> Option<Result<()>> {
        let latest = self.latest.lock();
        let request = &latest.request;
        if request.state == RequestState::Complete {
            return Some(Ok(()));
        }
        // An error from before the wait does not count, since its cause may have been repaired.
        let is_new_error =
            self.accepted.last_error.is_none() || request.failed_attempts > self.accepted.failed_attempts;
        if let Some(why) = request.last_error.as_ref().filter(|_| is_new_error) {
            return Some(
                Err(self.incomplete_removal_error(libc::EIO, &format!("an attempt failed ({why})"))),
            );
        }
        if self.began.elapsed() < self.limit {
            return None;
        }
        if self.accepted.state == RequestState::Complete {
            return Some(Ok(()));
        }
        let trouble = latest.trouble.as_ref().map_or(String::new(), |e| format!(" ({e})"));
        let why = format!("the removal is not complete after {:?}{trouble}", self.limit);
        Some(Err(self.incomplete_removal_error(libc::ETIMEDOUT, &why)))
    }

    /// The error of a wait that ends before the removal is complete.
    pub(crate) fn incomplete_removal_error(&self, errno: i32, why: &str) -> Error {
        let generation = self.accepted.generation;
        let message = format!(
            "{why}; request {generation} is durable and continues, and query generation={generation} shows its state"
        );
        // `Kind::Io` would count as an error of this host's disk.
        Error::new(Kind::Coordinator(errno), message)
    }

    pub(super) fn latest_reply_fields(&self) -> Map<String, Value> {
        self.latest.lock().members.clone()
    }
}
