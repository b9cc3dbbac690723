//! Encodes the ledger's rows as JSON objects.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::failure::corrupt_ledger_error;
use super::request::{Request, RequestState};
use crate::error::{Error, Result};
use crate::scope::{Generation, Mode, Scope};

/// The stored form of a request. It lacks the generation, which is the row's key.
#[derive(Debug, Serialize, Deserialize)]
struct RequestRow {
    scope: String,
    tenant: Option<String>,
    mode: Mode,
    id: Option<String>,
    targets: Vec<Uuid>,
    acked: Vec<Uuid>,
    retired: Vec<Uuid>,
    state: RequestState,
    last_error: Option<String>,
    #[serde(default)]
    failed_ms: Option<u64>,
    failed_attempts: u64,
    submitted_ms: u64,
    completed_ms: Option<u64>,
}

pub(super) fn request_to_text(request: &Request) -> String {
    let request = request.clone();
    to_text(&RequestRow {
        scope: request.scope.word().to_owned(),
        tenant: request.scope.tenant().map(ToString::to_string),
        mode: request.mode,
        id: request.id,
        targets: request.targets,
        acked: request.acked,
        retired: request.retired,
        state: request.state,
        last_error: request.last_error,
        failed_ms: request.failed_ms,
        failed_attempts: request.failed_attempts,
        submitted_ms: request.submitted_ms,
        completed_ms: request.completed_ms,
    })
}

pub(super) fn to_request(generation: u64, text: &str) -> Result<Request> {
    let row: RequestRow = from_text(text)?;
    let scope = Scope::from_words(&row.scope, row.tenant.as_deref())
        .ok_or_else(|| corrupt_ledger_error(format!("request {generation} has an invalid scope: {text}")))?;
    Ok(Request {
        generation: Generation(generation),
        scope,
        mode: row.mode,
        id: row.id,
        targets: row.targets,
        acked: row.acked,
        retired: row.retired,
        state: row.state,
        last_error: row.last_error,
        failed_ms: row.failed_ms,
        failed_attempts: row.failed_attempts,
        submitted_ms: row.submitted_ms,
        completed_ms: row.completed_ms,
    })
}

pub(super) fn to_text(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("plain fields have a text")
}

pub(super) fn from_text<T: DeserializeOwned>(text: &str) -> Result<T> {
    serde_json::from_str(text)
        .map_err(|e| -> Error { corrupt_ledger_error(format!("a record is not readable ({e}): {text}")) })
}
