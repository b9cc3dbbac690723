//! The types that describe a removal request and its state.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::scope::{Generation, Mode, Scope};

/// The state of a removal request. Only the local daemon knows `Remover` and `Applied`; a ledger stores the others.
/// Programs get a state's number from the ioctls, so the numbers never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RequestState {
    /// Not begun, or waiting for its next attempt.
    Pending = 0,
    /// An attempt is under way.
    Removing = 1,
    /// This store has applied the request, but it or another target has yet to acknowledge it.
    Applied = 2,
    /// Acknowledged by every target that was not retired.
    Complete = 3,
    /// The last attempt failed; it will be tried again.
    Failed = 4,
}

impl RequestState {
    /// The word that listings and metrics print.
    pub fn as_str(self) -> &'static str {
        match self {
            RequestState::Pending => "pending",
            RequestState::Removing => "removing",
            RequestState::Applied => "applied",
            RequestState::Complete => "complete",
            RequestState::Failed => "failed",
        }
    }
}

/// A removal request. Its scope, mode and generation never change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The request's number in the ledger's sequence.
    pub generation: Generation,
    /// The tenant to clear, or all tenants.
    pub scope: Scope,
    /// Whether the files must be deleted before the request is acknowledged (physical), or only hidden (logical).
    pub mode: Mode,
    /// The id that the caller gave, so that a repeated submission finds this request.
    pub id: Option<String>,
    /// The stores that must apply it.
    pub targets: Vec<Uuid>,
    /// The targets that have acknowledged the request.
    pub acked: Vec<Uuid>,
    /// The targets that an operator retired before they acknowledged the request.
    pub retired: Vec<Uuid>,
    /// How far the removal has got.
    pub state: RequestState,
    /// Why the last attempt failed, until one succeeds.
    pub last_error: Option<String>,
    /// When the last attempt failed, in milliseconds since 1970.
    pub failed_ms: Option<u64>,
    /// The number of failed attempts.
    pub failed_attempts: u64,
    /// When the request was submitted, in milliseconds since 1970.
    pub submitted_ms: u64,
    /// When the request became complete, in milliseconds since 1970.
    pub completed_ms: Option<u64>,
}

/// The key by which a request is looked up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestName {
    /// By its generation.
    Generation(Generation),
    /// By the id that its caller gave.
    Id(String),
}

/// A removal that a store has yet to acknowledge. It merges all unacknowledged requests with the same `scope`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    /// The tenant to clear, or all tenants.
    pub scope: Scope,
    /// The highest generation requested of this scope.
    pub generation: Generation,
    /// Whether keys are deleted (physical) or only hidden. Physical if any unacknowledged request covered here is.
    pub mode: Mode,
}

impl Pending {
    /// The removal that carries out just this request.
    pub fn of(request: &Request) -> Pending {
        Pending { scope: request.scope.clone(), generation: request.generation, mode: request.mode }
    }
}

/// The answer to a submission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Submitted {
    /// The new request, or the earlier one that has the same id.
    pub request: Request,
    /// Whether this submission created the request.
    pub fresh: bool,
}
