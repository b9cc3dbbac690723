//! The processes around a daemon: the supervisor that replaces it, the guard that cleans up after it, and the ways to reach both.
//!
//! This layer knows no command and prints nothing. [`crate::channels`] defines what its processes tell each other.

mod child;
mod give_back;
pub(crate) mod guard;
#[cfg(test)]
mod model;
pub(crate) mod place;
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
