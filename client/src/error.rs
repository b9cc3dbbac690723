//! Errors with a sentence for people.

use std::io::{Error, ErrorKind};
use std::path::Path;

/// A wrong argument.
pub(crate) fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message.into())
}

/// Adds the action and its path to an error.
pub(crate) fn cannot(action: &str, path: &Path, error: impl Into<Error>) -> Error {
    let error = error.into();
    Error::new(error.kind(), format!("cannot {action} {path:?}: {error}"))
}
