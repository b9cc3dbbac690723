//! A drive's state, derived from its system calls: which have not returned, and which have failed.
//!
//! Time is counted in the watchdog's ticks, so that a pause of this process is not blamed on a drive.
//!
//! If a disk has failed but its daemon still serves the store, and has not switched to a stand-in store, the disk's keys are
//! plain misses until puts to that drive fail.

use std::collections::BTreeMap;
use std::io::{Error, Result};

use parking_lot::Mutex;

use crate::error::{is_disconnect, is_disk_error};

pub(crate) const WATCHDOG_TICKS_PER_TIMEOUT: u32 = 8;
/// This many disk errors in a row make a drive `Failing`.
const DISK_ERRORS_UNTIL_FAILING: u32 = 3;

/// The kinds of system calls. Each is watched separately, because caches answer some kinds while the disk hangs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyscallKind {
    Metadata,
    Read,
    Write,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DriveCondition {
    Ready,
    /// A call has not returned within the timeout. The drive gets no work until it does.
    Stalled,
    /// The daemon is dead, the mount is gone, or a stand-in store serves. Calls are still tried, since they fail at once.
    Unreachable,
    /// The disk gives errors. Other drives are preferred for one timeout.
    Failing,
}

impl DriveCondition {
    pub(crate) fn name(self) -> &'static str {
        match self {
            DriveCondition::Ready => "ready",
            DriveCondition::Stalled => "stalled",
            DriveCondition::Unreachable => "unreachable",
            DriveCondition::Failing => "failing",
        }
    }
}

#[derive(Default)]
pub(crate) struct DriveHealth(Mutex<DriveHealthState>);

#[derive(Default)]
struct DriveHealthState {
    now: u64,
    running: [RunningCalls; 3],
    is_unreachable: bool,
    disk_errors: u32,
    last_disk_error: u64,
    last_error: Option<String>,
}

#[derive(Default)]
struct RunningCalls {
    /// For each tick of the watchdog's clock, how many of the running calls began in it.
    begun: BTreeMap<u64, usize>,
    /// The watchdog's tick in which a transfer last ended. A transfer may take any time as long as others keep ending.
    progress: u64,
}

impl DriveHealth {
    pub(crate) fn advance_clock(&self) {
        self.0.lock().now += 1;
    }

    /// Runs system calls on the drive, and records them as running, so that a hang is noticed.
    pub(crate) fn run_with_hang_detection<T>(
        &self,
        call: SyscallKind,
        run: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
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
        if call != SyscallKind::Metadata {
            running.progress = now;
        }
        result
    }

    /// Runs a call that only a live mount answers. Its result decides whether the drive is unreachable.
    pub(crate) fn run_as_reachability_probe<T>(&self, run: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = self.run_with_hang_detection(SyscallKind::Metadata, run);
        let mut state = self.0.lock();
        state.is_unreachable = result.is_err();
        if let Err(e) = &result {
            state.last_error = Some(e.to_string());
        }
        result
    }

    /// Runs an ioctl that a live mount may refuse too. A success marks the drive reachable, and a failure changes nothing.
    pub(crate) fn run_refusable_ioctl<T>(&self, run: impl FnOnce() -> Result<T>) -> Result<T> {
        self.run_with_hang_detection(SyscallKind::Metadata, run)
            .inspect(|_| self.0.lock().is_unreachable = false)
    }

    pub(crate) fn note_successful_transfer(&self) {
        let mut state = self.0.lock();
        (state.is_unreachable, state.disk_errors) = (false, 0);
    }

    pub(crate) fn note_failure(&self, error: &Error) {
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

    pub(crate) fn condition(&self) -> DriveCondition {
        let state = self.0.lock();
        let is_old = |tick: u64| state.now - tick > u64::from(WATCHDOG_TICKS_PER_TIMEOUT);
        let is_stuck = |calls: &RunningCalls| {
            calls.begun.keys().next().is_some_and(|&tick| is_old(tick.max(calls.progress)))
        };
        if state.running.iter().any(is_stuck) {
            DriveCondition::Stalled
        } else if state.is_unreachable {
            DriveCondition::Unreachable
        } else if state.disk_errors >= DISK_ERRORS_UNTIL_FAILING && !is_old(state.last_disk_error) {
            DriveCondition::Failing
        } else {
            DriveCondition::Ready
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the drive's health after a `hung` call has blocked for a whole timeout while `others` calls kept succeeding.
    fn after_hang(hung: SyscallKind, others: SyscallKind) -> DriveCondition {
        let health = DriveHealth::default();
        let during = health.run_with_hang_detection(hung, || {
            for _ in 0..=WATCHDOG_TICKS_PER_TIMEOUT {
                assert_eq!(health.condition(), DriveCondition::Ready);
                health.advance_clock();
                health.run_with_hang_detection(others, || Ok(()))?;
            }
            Ok(health.condition())
        });
        assert_eq!(health.condition(), DriveCondition::Ready);
        during.unwrap()
    }

    #[test]
    fn only_transfers_of_the_same_kind_excuse_a_slow_call() {
        assert_eq!(after_hang(SyscallKind::Read, SyscallKind::Metadata), DriveCondition::Stalled);
        assert_eq!(after_hang(SyscallKind::Read, SyscallKind::Write), DriveCondition::Stalled);
        assert_eq!(after_hang(SyscallKind::Metadata, SyscallKind::Metadata), DriveCondition::Stalled);
        assert_eq!(after_hang(SyscallKind::Read, SyscallKind::Read), DriveCondition::Ready);
    }

    #[test]
    fn a_failing_drive_is_tried_again_after_a_timeout() {
        let health = DriveHealth::default();
        (0..DISK_ERRORS_UNTIL_FAILING).for_each(|_| health.note_failure(&rustix::io::Errno::IO.into()));
        assert_eq!(health.condition(), DriveCondition::Failing);
        (0..=WATCHDOG_TICKS_PER_TIMEOUT).for_each(|_| health.advance_clock());
        assert_eq!(health.condition(), DriveCondition::Ready);
    }
}
