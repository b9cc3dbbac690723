//! Builds errors with readable messages, and classifies errors by what they say about a drive.

use std::fmt;
use std::io::{Error, ErrorKind};
use std::path::Path;

use rustix::io::Errno;

/// An error message that keeps the errno of its cause.
#[derive(Debug)]
struct ExplainedError(String, Option<Errno>);

impl fmt::Display for ExplainedError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for ExplainedError {}

pub(crate) fn invalid_input_error(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidInput, message.into())
}

/// Adds the action and its path to an error, and the usual cause of its errno.
pub(crate) fn failed_action_error(action: &str, path: &Path, error: impl Into<Error>) -> Error {
    let error = error.into();
    let cause = match Errno::from_io_error(&error) {
        Some(Errno::NOTCONN | Errno::CONNABORTED) => "; the mount's daemon is not running",
        Some(Errno::NOSPC) => "; the store or its disk has no room for the value",
        Some(Errno::DQUOT) => "; the tenant's quota has no room for the value",
        Some(Errno::MFILE) => "; raise this process's limit of open files, or lower depth",
        _ => "",
    };
    Error::new(
        error.kind(),
        ExplainedError(format!("cannot {action} {path:?}: {error}{cause}"), errno(&error)),
    )
}

pub(crate) fn clone_error(error: &Error) -> Error {
    Error::new(error.kind(), ExplainedError(error.to_string(), errno(error)))
}

pub(crate) fn errno(error: &Error) -> Option<Errno> {
    Errno::from_io_error(error).or_else(|| error.get_ref()?.downcast_ref::<ExplainedError>()?.1)
}

pub(crate) fn is_disconnect(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NotConnected | ErrorKind::ConnectionAborted)
}

/// Whether a directory is unusable because its drive is not mounted or has failed, rather than because it is the wrong one.
pub(crate) fn is_missing_drive(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound
        || is_disk_error(error)
        || matches!(errno(error), Some(Errno::NODEV | Errno::NXIO | Errno::ROFS))
}

/// Whether an error has an errno of the block layer for a failed request, or of a filesystem for corruption.
pub(crate) fn is_disk_error(error: &Error) -> bool {
    matches!(errno(error), Some(Errno::IO | Errno::NODATA | Errno::ILSEQ | Errno::BADMSG | Errno::UCLEAN))
}
