//! fencefs: a filesystem for KV-cache tiers over a managed store.
//!
//! The crate serves only the project's own programs. Other programs use the mount, or the client library.
//!
//! # Layers
//!
//! A module imports only from the layers below its own, which `tidy` checks.
//!
//! | layer | modules | idea |
//! |---|---|---|
//! | 7 | `fuzz`, `internal` | (tests) everything that takes bytes from outside; what the benchmarks use |
//! | 6 | `cli` | commands for people; the only layer that prints |
//! | 5 | `supervision` | the supervisor and the guard, reloads and take-overs |
//! | 4 | `fuse` | the mount: close-to-open over the store, virtual files |
//! | 3 | `control` | the control file's language, and the thread that carries removals out |
//! | 2 | `store`, `workers`, `channels` | the engine: records, index, quota, eviction, fence, removal, recovery; thread pools and the timer; what the processes of a mount tell each other |
//! | 1 | `os`, `format`, `ledger` | confined system calls; the bytes on disk; the removal protocol |
//! | 0 | `key`, `scope`, `error`, `config`, `step`, `sync`, `at_once`, `printable`, `percent`, `random`, `tables`, `long_step` | values that can only be made valid; named steps; locks; tables that grow in small steps; progress of long work; what may not wait; text for terminals; choices of tests |
//!
//! ARCHITECTURE.md has the data flow and the invariants.

#[macro_use]
mod step;
#[macro_use]
mod tables;

mod at_once;
mod channels;
pub mod cli;
mod config;
mod control;
mod error;
mod format;
mod fuse;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
#[doc(hidden)]
pub mod internal;
mod key;
mod ledger;
mod long_step;
mod os;
mod percent;
mod printable;
#[cfg(test)]
mod random;
mod scope;
mod store;
mod supervision;
mod sync;
#[cfg(test)]
mod tidy;
mod workers;

pub use os::name_service::use_built_in_services;
