//! A drive's state, derived from its system calls: which have not returned, and which have failed.
//!
//! Time is counted in the watchdog's ticks, so that a pause of this process is not blamed on a drive.
//!
//! If a disk has failed but its daemon still answers without a stand-in, its keys are plain misses until puts
//! to that drive fail.

use std::collections::BTreeMap;
use std::io::{Error, Result};

use parking_lot::Mutex;

use crate::error::{is_disconnect, is_disk_error};

pub(crate) const TICKS_PER_TIMEOUT: u32 = 8;
/// This many disk errors in a row make a drive `Failing`.
const FAILING_STREAK: u32 = 3;

/// The kinds of system calls. Each is watched separately, because caches answer some kinds while the disk hangs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    Metadata,
    Read,
    Write,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Condition {
    Ready,
    /// A call has not returned within the timeout. The drive gets no work until it does.
    Stalled,
    /// The daemon is dead, the mount is gone, or a stand-in serves. Calls are still tried, since they fail at once.
    Unreachable,
    /// The disk gives errors. Other drives are preferred for one timeout.
    Failing,
}

impl Condition {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Condition::Ready => "ready",
            Condition::Stalled => "stalled",
            Condition::Unreachable => "unreachable",
            Condition::Failing => "failing",
        }
    }
}

#[derive(Default)]
pub(crate) struct Health(Mutex<HealthState>);

#[derive(Default)]
struct HealthState {
    now: u64,
    running: [RunningCalls; 3],
    is_unreachable: bool,
    disk_errors: u32,
    last_disk_error: u64,
    last_error: Option<String>,
}

#[derive(Default)]
struct RunningCalls {
    /// How many of the running calls began in each tick.
    begun: BTreeMap<u64, usize>,
    /// The tick in which a transfer last ended. A transfer may take any time as long as others keep ending.
    progress: u64,
}

impl Health {
    pub(crate) fn tick(&self) {
        self.0.lock().now += 1;
    }

    /// Runs system calls on the drive, and records them as running, so that a hang is noticed.
    pub(crate) fn watch<T>(&self, call: CallKind, run: impl FnOnce() -> Result<T>) -> Result<T> {
        let mut state = self.0.lock();
        let begun = state.now;
        *state.running[call as usize].begun.entry(begun).or_default() += 1;
        drop(state);
        let result = run();
        let mut state = self.0.lock();
        let now = state.now;
        let running = &mut state.running[call as usize];
        running.begun.entry(begun).and_modify(|count| *count -= 1);
        running.begun.retain(|_, count| *count > 0);
        if call != CallKind::Metadata {
            running.progress = now;
        }
        result
    }

    /// Runs a call that only a live mount answers. Its result decides whether the drive is unreachable.
    pub(crate) fn probe<T>(&self, run: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = self.watch(CallKind::Metadata, run);
        let mut state = self.0.lock();
        state.is_unreachable = result.is_err();
        if let Err(e) = &result {
            state.last_error = Some(e.to_string());
        }
        result
    }

    /// Runs an ioctl that a live mount may refuse too. A success marks the drive reachable, and a failure changes nothing.
    pub(crate) fn ask<T>(&self, run: impl FnOnce() -> Result<T>) -> Result<T> {
        self.watch(CallKind::Metadata, run).inspect(|_| self.0.lock().is_unreachable = false)
    }

    pub(crate) fn transferred(&self) {
        let mut state = self.0.lock();
        (state.is_unreachable, state.disk_errors) = (false, 0);
    }

    pub(crate) fn failed(&self, error: &Error) {
        let mut state = self.0.lock();
        state.is_unreachable |= is_disconnect(error);
        if is_disk_error(error) {
            (state.disk_errors, state.last_disk_error) = (state.disk_errors.saturating_add(1), state.now);
        }
        state.last_error = Some(error.to_string());
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        self.0.lock().last_error.clone()
    }

    pub(crate) fn condition(&self) -> Condition {
        let state = self.0.lock();
        let is_old = |tick: u64| state.now - tick > u64::from(TICKS_PER_TIMEOUT);
        let is_stuck = |calls: &RunningCalls| {
            calls.begun.keys().next().is_some_and(|&tick| is_old(tick.max(calls.progress)))
        };
        if state.running.iter().any(is_stuck) {
            Condition::Stalled
        } else if state.is_unreachable {
            Condition::Unreachable
        } else if state.disk_errors >= FAILING_STREAK && !is_old(state.last_disk_error) {
            Condition::Failing
        } else {
            Condition::Ready
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The condition after a call has hung for a timeout, while calls of the kind `others` went on.
    fn after_hang(hung: CallKind, others: CallKind) -> Condition {
        let health = Health::default();
        let during = health.watch(hung, || {
            for _ in 0..=TICKS_PER_TIMEOUT {
                assert_eq!(health.condition(), Condition::Ready);
                health.tick();
                health.watch(others, || Ok(()))?;
            }
            Ok(health.condition())
        });
        assert_eq!(health.condition(), Condition::Ready);
        during.unwrap()
    }

    #[test]
    fn only_transfers_of_the_same_kind_excuse_a_slow_call() {
        assert_eq!(after_hang(CallKind::Read, CallKind::Metadata), Condition::Stalled);
        assert_eq!(after_hang(CallKind::Read, CallKind::Write), Condition::Stalled);
        assert_eq!(after_hang(CallKind::Metadata, CallKind::Metadata), Condition::Stalled);
        assert_eq!(after_hang(CallKind::Read, CallKind::Read), Condition::Ready);
    }

    #[test]
    fn a_failing_drive_is_tried_again_after_a_timeout() {
        let health = Health::default();
        (0..FAILING_STREAK).for_each(|_| health.failed(&rustix::io::Errno::IO.into()));
        assert_eq!(health.condition(), Condition::Failing);
        (0..=TICKS_PER_TIMEOUT).for_each(|_| health.tick());
        assert_eq!(health.condition(), Condition::Ready);
    }
}
