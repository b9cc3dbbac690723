//! Errors of calls on a descriptor. Their messages give the file's path, which also shows the disk concerned.

use std::fmt::Display;
use std::os::fd::{AsFd, AsRawFd};

use rustix::io::Errno;

use crate::error::Error;

/// The current path of a descriptor, from /proc. It is read only after an error, so open files need not store their names.
pub(super) fn path_of(open: impl AsFd) -> String {
    let link = format!("/proc/self/fd/{}", open.as_fd().as_raw_fd());
    std::fs::read_link(link).map_or_else(|_| "an open file".to_owned(), |path| path.display().to_string())
}

/// The error of the action `what` on a descriptor, with the file's path.
pub(super) fn error_with_path(what: impl Display, open: impl AsFd, e: Errno) -> Error {
    Error::os(format!("{what} {}", path_of(open)), e)
}
