//! Predicts whether the next operation of some kind will have to wait for the disk.
//!
//! Nothing tells in advance whether a read or write will block. But files that were created together lie together, and a
//! busy disk stays busy for a while, so the last operations predict the next one.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

/// After this many operations in a row without a wait, the next is expected not to wait.
const WAITLESS_OPS_TO_PREDICT_NO_WAIT: u32 = 16;
/// After this many brief operations in a row, only the clock is read, which saves the calls of getrusage(2).
const QUICK_OPS_BEFORE_SKIPPING_RUSAGE: u32 = 16;
/// When getrusage(2) is skipped, an operation counts as having blocked if it took this many times `Pace::brief`.
const DURATION_FACTOR_IMPLYING_WAIT: u32 = 8;

/// The recent history of one kind of operation, which predicts whether the next will wait.
#[derive(Debug)]
pub struct Pace {
    brief: Duration,
    /// How many more operations are expected to wait.
    slow: AtomicU32,
    /// How many more operations are checked with getrusage(2), to tell those that slept from those that only ran long.
    watched: AtomicU32,
}

fn count_down(counter: &AtomicU32) {
    let _at_zero = counter.try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1));
}

impl Pace {
    /// An operation that ends within `brief` does not count as a wait, even if it slept on a lock.
    pub fn new(brief: Duration) -> Pace {
        Pace { brief, slow: AtomicU32::new(0), watched: AtomicU32::new(QUICK_OPS_BEFORE_SKIPPING_RUSAGE) }
    }

    /// Whether the next operation is likely to finish without a wait.
    pub fn is_quick(&self) -> bool {
        self.slow.load(Ordering::Relaxed) == 0
    }

    /// Records that an operation has waited, or is still waiting.
    pub fn note_wait(&self) {
        self.slow.store(WAITLESS_OPS_TO_PREDICT_NO_WAIT, Ordering::Relaxed);
    }

    /// Runs one operation, and records whether it had to wait.
    pub fn of<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = (self.watched.load(Ordering::Relaxed) > 0).then(voluntary_switches);
        let begun = Instant::now();
        let done = work();
        let took = begun.elapsed();
        let is_long = took > self.brief;
        if is_long {
            self.watched.store(QUICK_OPS_BEFORE_SKIPPING_RUSAGE, Ordering::Relaxed);
        } else {
            count_down(&self.watched);
        }
        let has_waited = || match before {
            Some(before) => voluntary_switches() != before,
            None => took / DURATION_FACTOR_IMPLYING_WAIT > self.brief,
        };
        if is_long && has_waited() {
            self.note_wait();
        } else {
            count_down(&self.slow);
        }
        done
    }
}

/// The calling thread's voluntary context switches: how often it has waited for a disk, a lock or another thread.
#[expect(unsafe_code, reason = "rustix does not have this call")]
fn voluntary_switches() -> i64 {
    // SAFETY: `rusage` consists of integers, so zeros are a valid value. The call writes nothing but that structure.
    let (done, usage) = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        (libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage), usage)
    };
    if done == 0 { usage.ru_nvcsw } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait() {
        std::thread::sleep(Duration::from_millis(1));
    }

    #[test]
    fn a_brief_wait_does_not_count() {
        let pace = Pace::new(Duration::MAX);
        pace.of(wait);
        assert!(pace.is_quick());
    }

    #[test]
    fn the_first_wait_after_a_long_calm_counts() {
        let mut pace = Pace::new(Duration::MAX);
        (0..QUICK_OPS_BEFORE_SKIPPING_RUSAGE).for_each(|_| pace.of(|| ()));
        assert_eq!(*pace.watched.get_mut(), 0);
        pace.brief = Duration::ZERO;
        pace.of(wait);
        assert!(!pace.is_quick());
    }

    #[test]
    fn work_that_had_to_wait_is_expected_to_wait_for_a_while() {
        let pace = Pace::new(Duration::ZERO);
        pace.of(|| ());
        assert!(pace.is_quick());
        pace.of(wait);
        for _ in 0..WAITLESS_OPS_TO_PREDICT_NO_WAIT {
            assert!(!pace.is_quick());
            pace.of(|| ());
        }
        assert!(pace.is_quick());
    }
}
