//! fencefs: a filesystem for KV-cache tiers over a managed store.
//!
//! This example puts a value into a store, gets it, and clears its tenant:
//!
//! ```
//! use std::io::Write;
//!
//! use fencefs::config::{Coordinator, StoreSettings};
//! use fencefs::control::removals::Removals;
//! use fencefs::key::{RecordKind, Tenant};
//! use fencefs::ledger::{RequestName, RequestState};
//! use fencefs::scope::{Mode, Scope};
//! use fencefs::store::Owner;
//!
//! let directory = tempfile::tempdir()?;
//! let settings = StoreSettings::default();
//! let removals = Removals::open(directory.path(), &settings, &Coordinator::Local, &mut |_, _| {})?;
//! let store = removals.store();
//! let tenant = Tenant::default_tenant();
//! let top = store.tenant_node(&tenant)?;
//!
//! // A put stages the value, and nobody finds it before it is published.
//! let uid = rustix::process::geteuid().as_raw();
//! let gid = rustix::process::getegid().as_raw();
//! let mut staged = store.stage(top, b"key", RecordKind::File, Owner { mode: 0o600, uid, gid })?;
//! staged.file().as_ref().write_all(b"hello")?;
//! assert_eq!(store.child(top, b"key"), None);
//! store.publish(&mut staged, false)?;
//!
//! // A get can miss at either step, since the key may be evicted at any time.
//! let key = store.child(top, b"key").ok_or("a miss")?;
//! let value = store.open_value(key, None)?.ok_or("a miss")?;
//! assert_eq!(std::io::read_to_string(value.file)?, "hello");
//!
//! // A removal hides the keys at once, and is complete when their files are deleted.
//! let outcomes = removals.outcomes();
//! removals.submit(&Scope::Tenant(tenant), Mode::Physical, None)?;
//! assert_eq!(store.child(top, b"key"), None);
//! let ended = RequestName::Generation(outcomes.recv()?);
//! assert_eq!(removals.request(&ended)?.state, RequestState::Complete);
//! removals.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Only one process can have a store open, and these calls check no permissions. So use the mount instead if
//! several processes or users share the cache, if an engine expects a directory, or if an operator needs the
//! command `fencefs`.
//!
//! # Layers
//!
//! A module imports only from the layers below its own, which `tidy` checks.
//!
//! | layer | modules | idea |
//! |---|---|---|
//! | 7 | `fuzz` | (tests) everything that takes bytes from outside |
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
#[cfg(test)]
mod tidy;
mod workers;

pub use error::{Error, Kind, Result};
