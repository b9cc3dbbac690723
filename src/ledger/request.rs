//! A request and what becomes of it. Plain values.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::scope::{Generation, Mode, Scope};

/// What has become of a request. `Removing` and `Applied` are what the storage at hand knows of itself; a ledger
/// keeps the others. Programs get a state's number from the ioctls, so the numbers never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RequestState {
    /// Not begun, or waiting for its next attempt.
    Pending = 0,
    /// An attempt is under way.
    Removing = 1,
    /// Done here; not acknowledged yet, or not by every target.
    Applied = 2,
    /// Acknowledged by every target that was not retired.
    Complete = 3,
    /// The last attempt failed; it will be tried again.
    Failed = 4,
}

impl RequestState {
    /// As listings and metrics spell it.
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
    /// Its number.
    pub generation: Generation,
    /// What goes.
    pub scope: Scope,
    /// How.
    pub mode: Mode,
    /// The name that its caller gave it.
    pub id: Option<String>,
    /// The storages that must apply it.
    pub targets: Vec<Uuid>,
    /// Those of them that did.
    pub acked: Vec<Uuid>,
    /// Those of them that never will: retired by an operator.
    pub retired: Vec<Uuid>,
    /// What has become of it.
    pub state: RequestState,
    /// Why the last attempt failed, until one succeeds.
    pub last_error: Option<String>,
    /// When that was: milliseconds since 1970.
    pub failed_ms: Option<u64>,
    /// Attempts that failed.
    pub failed_attempts: u64,
    /// When it was made: milliseconds since 1970.
    pub submitted_ms: u64,
    /// When it was complete.
    pub completed_ms: Option<u64>,
}

/// Names a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestName {
    /// By its generation.
    Generation(Generation),
    /// By the id that its caller gave.
    Id(String),
}

/// What a storage has yet to apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pending {
    /// What goes.
    pub scope: Scope,
    /// The highest generation requested of this scope.
    pub generation: Generation,
    /// Physical, if any request of this scope that is not acknowledged is.
    pub mode: Mode,
}

impl Pending {
    /// A request alone.
    pub fn of(request: &Request) -> Pending {
        Pending { scope: request.scope.clone(), generation: request.generation, mode: request.mode }
    }
}

/// The answer to a submission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Submitted {
    /// The request.
    pub request: Request,
    /// Whether it was made just now.
    pub fresh: bool,
}
