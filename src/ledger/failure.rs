//! Converts redb's errors and panics into this crate's errors.

use std::any::Any;
use std::io;

use crate::error::{Error, Kind, Result};

/// The error for a ledger whose content is invalid.
pub(super) fn corrupt_ledger_error(what: impl Into<String>) -> Error {
    Error::new(Kind::Corrupt, what.into())
}

/// The message that all other transactions fail with after one has had an I/O error.
const EARLIER_IO_ERROR: &str =
    "the ledger's file had an I/O error a moment ago, and is reopened at its next use";

/// Whether a transaction has failed only because another transaction had an I/O error.
pub(super) fn is_caused_by_earlier_error(e: &Error) -> bool {
    e.to_string().contains(EARLIER_IO_ERROR)
}

fn from_redb_error(error: redb::Error) -> Error {
    match error {
        redb::Error::Io(e) if e.raw_os_error().is_some() => Error::os("cannot use the ledger's file", e),
        redb::Error::PreviousIo | redb::Error::DatabaseClosed | redb::Error::TransactionPoisoned => {
            Error::os(EARLIER_IO_ERROR, io::Error::from_raw_os_error(libc::EIO))
        }
        redb::Error::DatabaseAlreadyOpen | redb::Error::LockProtocolMismatch => {
            Error::new(Kind::Locked, "the ledger's file is in use by another process")
        }
        // This includes I/O errors without an errno, which redb uses for a truncated file and a wrong magic number.
        other => corrupt_ledger_error(other.to_string()),
    }
}

macro_rules! from_redb {
    ($($error:ident),*) => {$(
        impl From<redb::$error> for Error {
            fn from(error: redb::$error) -> Self {
                from_redb_error(error.into())
            }
        }
    )*};
}

from_redb!(StorageError, TableError, TransactionError, CommitError, DatabaseError, SetDurabilityError);

/// Runs `work`, and turns a panic into [`Kind::Corrupt`], because redb panics on some damaged files.
pub(super) fn catching_redb_panic<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    crate::sync::catch_panic(work).unwrap_or_else(|panic| Err(corrupt_ledger_error(panic_message(&*panic))))
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("it cannot be read").to_owned()
}
