//! Tests against the real binary and a real mount: what a user sees, nothing of the inside.
//!
//! Each test makes its own store and mount below the temporary directory and removes both. Where mounting is not
//! possible (see `machine.rs`) a test says so and returns. Mounts have the shipped options, and the leg without passthrough
//! has the program's defaults. `FENCEFS_TEST_PASSTHROUGH` (`on`, `off`, `both`)
//! picks how values travel; `FENCEFS_TEST_CHECKSUM` (`on`) mounts all stores with checksums; `FENCEFS_TEST_ROUNDS` sets how often the crash test kills the daemon,
//! `FENCEFS_TEST_STORM_KILLS` how often the storm does, `FENCEFS_TEST_LEADER_KILLS` how often the leader of etcd is; `FENCEFS_TEST_SEED` repeats one storm.
//! With the feature `failpoints` the removal is stopped, stalled and made to fail at each of its steps.
//!
//! `FENCEFS_TEST_PROGRAM` has another program tested than the one that is built, by its whole path. What the tests find in an older one:
//!
//! ```sh
//! FENCEFS_TEST_PROGRAM=/PATH/fencefs cargo test --no-fail-fast --test mount -- files::together files::access removal::boundary
//! ```
//!
//! The file has to be called `fencefs`: by that name the tests know their daemons.
#![allow(clippy::unwrap_used, reason = "a test that meets the unexpected must fail where it stands")]

#[cfg(feature = "failpoints")]
mod age;
mod answers;
#[cfg(feature = "failpoints")]
mod barrier;
mod cases;
mod cli;
mod daemon;
mod engines;
mod files;
mod fleet;
mod harness;
mod host;
mod legacy;
mod machine;
mod many;
mod operators;
mod peer;
mod privacy;
mod quickstart;
mod readme;
mod recipe;
mod removal;
#[cfg(feature = "failpoints")]
mod rest;
mod shell;
mod shipped;
mod space;
mod storm;
mod threats;
