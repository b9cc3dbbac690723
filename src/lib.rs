//! fencefs: a filesystem for KV-cache tiers over a managed store.
//!
//! Layers; a module imports only from those below it (`tidy` keeps this):
//!
//! | layer | modules | idea |
//! |---|---|---|
//! | 7 | `fuzz` | (tests) everything that takes bytes from outside |
//! | 6 | `cli` | commands for people; the only layer that prints |
//! | 5 | `supervision` | the supervisor and the guard, reloads and take-overs |
//! | 4 | `fuse` | the mount: close-to-open over the store, virtual files |
//! | 3 | `control` | the control file's language, and the agent that carries removals out |
//! | 2 | `store`, `workers`, `channels` | the engine: records, index, quota, eviction, fence, removal, recovery; thread pools and the timer; what the processes of a mount tell each other |
//! | 1 | `os`, `format`, `ledger` | confined system calls; the bytes on disk; the removal protocol |
//! | 0 | `key`, `scope`, `error`, `config`, `step`, `sync`, `at_once`, `printable`, `percent`, `random`, `tables`, `long_step` | values that can only be made valid; named steps; locks; tables that grow in small steps; progress of long work; what may not wait; text for terminals; choices of tests |
//!
//! ARCHITECTURE.md has the data flow and the invariants.

#[macro_use]
mod step;

mod at_once;
mod channels;
pub mod cli;
pub mod config;
pub mod control;
pub mod error;
pub mod format;
pub mod fuse;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
pub mod key;
pub mod ledger;
mod long_step;
pub mod os;
pub mod percent;
pub mod printable;
#[cfg(test)]
mod random;
pub mod scope;
pub mod store;
mod supervision;
mod sync;
mod tables;
#[cfg(test)]
mod tidy;
mod workers;

pub use error::{Error, Kind, Result};
