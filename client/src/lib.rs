//! Batched, parallel puts and gets of cache values on a fencefs mount.
//!
//! The library uses only file calls on the mount, so it needs no privileges. A failure of a mount or disk is a miss or a
//! refused put, never an error of the call.
//!
//! ```no_run
//! use fencefs_client::{Cache, Operation, Options};
//!
//! let cache = Cache::open(&["/mnt/cache/team-a"], &Options::default())?;
//! cache.execute(&["block"], Operation::Put(vec![vec![7u8; 4096]]))?;
//! let loaded = cache.execute(&["block"], Operation::Get(vec![vec![0u8; 4096]]))?.completion;
//! assert!(loaded.results[0] && loaded.buffers[0][0] == 7);
//! cache.clear(std::time::Duration::from_secs(60))?;
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! [`Cache::start`] begins a job without waiting for it. A [`Mailbox`] brings its report to an event loop.
//!
//! A cache has one directory on each drive. A call becomes a job, which asks the drives about its keys in rounds. On each
//! drive one thread opens the keys of gets and one publishes those of puts. Both keep the caller's order, from which the
//! daemon learns where a prompt ends. Pools of threads look names up and move the data. They take a job's keys in batches,
//! and where the daemon supports it, one request serves a whole batch.

mod borrow;
mod budget;
mod buffer;
mod cache;
mod checksum;
mod corruption;
mod damage;
mod directory;
mod drive;
mod drives;
mod error;
mod facts;
mod feed;
mod find;
mod health;
mod job;
mod load;
mod lookup;
mod mailbox;
mod name;
mod options;
mod placement;
mod plan;
mod pool;
mod put;
mod removal;
mod request;
mod retain;
mod staging;
mod stats;
mod status;
mod sweep;
mod touch;
mod unnamed;
mod warnings;
mod watchdog;

pub use buffer::Buffer;
pub use cache::Cache;
pub use feed::Event;
pub use job::{Completion, Report};
pub use mailbox::Mailbox;
pub use options::Options;
pub use removal::ClearOptions;
pub use request::Operation;
