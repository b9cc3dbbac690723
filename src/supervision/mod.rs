//! The processes around a daemon: the supervisor that replaces it, the guard that cleans up after it, and the ways to reach both.
//!
//! This layer knows no command and prints nothing. [`crate::channels`] defines what its processes tell each other.
//!
//! A panic in any of the daemon's threads ends the whole daemon. After failed starts, the supervisor alternates between the
//! installed program and its own, since the installed one may be a broken upgrade.
//!
//! # The supervisor (docs/reference/operations.md)
//!
//! The supervisor makes a new mount in these cases, and calls on the old one fail with ENOTCONN:
//!
//! - Somebody has aborted the FUSE connection.
//! - The daemon died while its disk hung, and the mount lacks `--serve-without-drive`.
//! - A request has exceeded the sysctl `fs.fuse.default_request_timeout` or `fs.fuse.max_request_timeout`.
//!
//! After two to four failed starts in a row, calls fail with ENOTCONN unless the mount has `--serve-without-drive`.
//! The supervisor keeps trying, with pauses of up to 10 seconds, which SIGUSR1 ends.
//!
//! SIGTERM to the daemon alone unmounts, but if a container or a bind mount uses the mount, a new daemon takes over.
//! `fencefs mount -f` exits with 0 only after a clean stop.
//! A reload does not change where the supervisor logs.
//!
//! # Take-overs (docs/reference/operations.md)
//!
//! If the daemon of a `--take-over` does not start, the command fails and the old supervisor serves on.
//! Otherwise the old supervisor exits, unless it was itself started with `--foreground --take-over`.
//! It then stays idle, and takes the mount back if the new supervisor is stopped, as in a rollback.
//!
//! With `--probation`, the old supervisor gets the mount back if the new daemon or supervisor dies, or that supervisor is
//! stopped, within that time.
//! A reload, a returning drive, a further take-over or the old supervisor's end cuts the probation short.
//! Without `--foreground`, only the log reports a failed probation.
//! `/metrics?after-probation` answers with the status 503 until the daemon has served for about that time.

mod child;
mod give_back;
pub(crate) mod guard;
#[cfg(test)]
mod model;
pub(crate) mod place;
pub(crate) mod probation;
pub(crate) mod reload;
pub(crate) mod running_daemon;
pub(crate) mod service;
pub(crate) mod serving;
pub(crate) mod setup;
pub(crate) mod state;
pub(crate) mod supervised;
pub(crate) mod supervisor;
mod trial;
mod watchdog;
