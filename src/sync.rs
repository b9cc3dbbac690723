//! Locks, an atomic, and the start of threads. In production these are the types of `parking_lot` and `std`. In unit tests
//! a scheduler may switch threads at each use of them and at each named step, to explore rare interleavings
//! (`store::tests::schedules`).

#[cfg(test)]
pub(crate) mod scheduled;

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::error::{Error, Result};

#[cfg(not(test))]
pub use parking_lot::{Condvar, Mutex, MutexGuard};
#[cfg(test)]
pub use scheduled::{AtomicU8, Condvar, Mutex, MutexGuard, scheduled_thread_id};
#[cfg(not(test))]
pub use std::sync::atomic::AtomicU8;

/// Identifies the thread under a test's scheduler, where all share one system thread. Always 0 in production.
#[cfg(not(test))]
pub fn scheduled_thread_id() -> usize {
    0
}

thread_local! {
    static CATCHES_PANICS: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` and catches its panic. Any other panic ends a daemon.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> std::thread::Result<T> {
    let outer = CATCHES_PANICS.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    CATCHES_PANICS.set(outer);
    result
}

/// Returns whether this thread is inside [`catch_panic`].
pub(crate) fn is_inside_catch_panic() -> bool {
    CATCHES_PANICS.get()
}

/// Starts a detached thread.
pub(crate) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<()> {
    let failed = |e| Error::os(format!("cannot start the thread {name}"), e);
    #[cfg(test)]
    scheduled::refuse_spawn_under_scheduler().map_err(failed)?;
    std::thread::Builder::new().name(name.into()).spawn(run).map(drop).map_err(failed)
}
