//! Errors are gRPC statuses: the code tells the caller whether to retry.

use std::collections::HashSet;
use std::fmt::Display;
use std::io;

use rustix::io::Errno;
use tonic::{Code, Status};

pub(crate) type Result<T> = std::result::Result<T, Status>;

/// Converts the error of a failed system call to a gRPC status.
pub(crate) fn os_error(action: impl Display, error: impl Into<io::Error>) -> Status {
    let error = error.into();
    let code = match Errno::from_io_error(&error) {
        // The daemon died or was replaced, or its coordinator is away.
        Some(Errno::NOTCONN | Errno::CONNABORTED | Errno::STALE | Errno::HOSTUNREACH) => Code::Unavailable,
        Some(Errno::BUSY) => Code::Aborted,
        Some(Errno::NOSPC | Errno::DQUOT) => Code::ResourceExhausted,
        _ => Code::Internal,
    };
    Status::new(code, format!("{action}: {error}"))
}

pub(crate) fn missing_field_error(field: &str) -> Status {
    Status::invalid_argument(format!("{field} is required"))
}

/// Returns a string field's value, or `INVALID_ARGUMENT` if it is empty.
pub(crate) fn require_nonempty_field<'a>(field: &str, value: &'a str) -> Result<&'a str> {
    if value.is_empty() { Err(missing_field_error(field)) } else { Ok(value) }
}

pub(crate) fn no_such_volume(id: impl Display) -> Status {
    Status::not_found(format!("there is no volume {id} on this node"))
}

/// The failures of a background job's last round, kept so that a lasting failure is logged only once.
#[derive(Default)]
pub(crate) struct FailureLogDeduplicator(HashSet<String>);

impl FailureLogDeduplicator {
    pub(crate) fn log(&mut self, what: &str, results: impl IntoIterator<Item = Result<()>>) {
        let failures: HashSet<_> =
            results.into_iter().filter_map(|done| Some(done.err()?.message().to_owned())).collect();
        failures.difference(&self.0).for_each(|failure| log::warn!("{what}: {failure}"));
        self.0 = failures;
    }
}
