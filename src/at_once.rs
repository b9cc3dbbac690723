//! Keeps blocking work off the event loop, which serves every tenant.
//!
//! The loop runs a request with some blocking work forbidden. Such work fails with [`Kind::WouldWait`] before any change,
//! and the request runs again on a thread that may block. In a test build, blocking on an event loop aborts the daemon.

use std::cell::RefCell;

use crate::error::{Error, Kind, Result};
use crate::sync::scheduled_thread_id;

/// The prefix of the names that the FUSE library, fuser, gives its event loop threads.
pub(crate) const EVENT_LOOP_THREAD_PREFIX: &str = "fuser-";

#[derive(Clone, Copy, PartialEq, Eq)]
enum BlockingLimit {
    /// Forbids all work that reads the disk or waits for a lock.
    InMemory,
    /// Allows single changes of metadata, which the kernel writes back later. Forbids evictions, syncs and copies.
    Brief,
}

thread_local! {
    /// The limits on blocking that are in force, each with its thread's ID, as a test's threads may share a system thread.
    static LIMITS: RefCell<Vec<(usize, BlockingLimit)>> = const { RefCell::new(Vec::new()) };
}

fn run_with_blocking_limit<T>(limit: BlockingLimit, run: impl FnOnce() -> Result<T>) -> Result<T> {
    let entry = (scheduled_thread_id(), limit);
    LIMITS.with_borrow_mut(|limits| limits.push(entry));
    let done = run();
    LIMITS.with_borrow_mut(|limits| {
        limits.iter().rposition(|other| *other == entry).map(|at| limits.remove(at))
    });
    done
}

fn is_blocking_limit_active(limit: BlockingLimit) -> bool {
    LIMITS.with_borrow(|limits| limits.contains(&(scheduled_thread_id(), limit)))
}

/// Runs `run`, which fails with [`Kind::WouldWait`] if it would have to read the disk or wait for a lock.
pub fn run_without_blocking<T>(run: impl FnOnce() -> Result<T>) -> Result<T> {
    run_with_blocking_limit(BlockingLimit::InMemory, run)
}

/// Runs a change of metadata, which fails with [`Kind::WouldWait`] if it would need an eviction, a sync or a copy.
pub(crate) fn run_without_slow_work<T>(run: impl FnOnce() -> Result<T>) -> Result<T> {
    run_with_blocking_limit(BlockingLimit::Brief, run)
}

/// Whether this thread is inside [`run_without_blocking`], and so must neither read the disk nor wait for a lock.
pub fn is_blocking_forbidden() -> bool {
    is_blocking_limit_active(BlockingLimit::InMemory)
}

/// Call before a read of the disk or a wait for a lock. Fails inside [`run_without_blocking`].
pub fn require_waiting_allowed() -> Result<()> {
    if is_blocking_forbidden() { Err(Error::new(Kind::WouldWait, "it is not in memory")) } else { Ok(()) }
}

/// Call before a sync, copy or eviction, while the request can still be rerun. Fails where such work is forbidden.
pub(crate) fn require_blocking_allowed(work: &'static str) -> Result<()> {
    if is_blocking_forbidden() || is_blocking_limit_active(BlockingLimit::Brief) {
        return Err(Error::new(Kind::WouldWait, work));
    }
    assert_off_event_loop(work);
    Ok(())
}

/// Marks blocking work. In a test build it aborts the daemon if this thread is an event loop.
pub(crate) fn assert_off_event_loop(work: &str) {
    if cfg!(feature = "failpoints")
        && std::thread::current().name().is_some_and(|name| name.starts_with(EVENT_LOOP_THREAD_PREFIX))
    {
        log::error!(
            "blocking work on the event loop: {work}\n{}",
            std::backtrace::Backtrace::force_capture()
        );
        std::process::abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_refused(done: Result<()>) -> bool {
        done.is_err_and(|e| e.kind() == Kind::WouldWait)
    }

    #[test]
    fn each_limit_refuses_its_own_work_on_its_own_thread() {
        assert!(
            is_refused(run_without_blocking(require_waiting_allowed))
                && is_refused(run_without_blocking(|| require_blocking_allowed("sync")))
        );
        assert!(
            run_without_slow_work(require_waiting_allowed).is_ok()
                && is_refused(run_without_slow_work(|| require_blocking_allowed("sync")))
        );
        assert!(is_refused(run_without_slow_work(
            || run_without_blocking(|| Ok(())).and_then(|()| require_blocking_allowed("sync"))
        )));
        assert!(run_without_blocking(|| std::thread::spawn(require_waiting_allowed).join().unwrap()).is_ok());
        assert!(require_waiting_allowed().is_ok() && require_blocking_allowed("sync").is_ok());
    }
}
