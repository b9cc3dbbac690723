//! Keeps a small machine's processors from sleeping while requests come.
//!
//! A client and the event loop take turns, so on two processors each wakes the other at every request. A sleeping processor
//! takes longer to wake than most requests take to answer, in a virtual machine ten times as long. Linux lets a program
//! limit that latency while it keeps `/dev/cpu_dma_latency` open. The daemon does so while requests come quickly, and all
//! idle processors spin meanwhile. On a large machine that would cost the busy processors their highest frequencies, so
//! there only the event loop spins (`busy_poll.rs`).
//!
//! # Processor sleep and priority (docs/reference/cli.md)
//!
//! While it is busy, a daemon that runs as root on at most 8 processors keeps all of them
//! [awake](../cli.md#processor-sleep) through `/dev/cpu_dma_latency`, if the kernel has a cpuidle driver.
//! The threads that take requests run at nice -15 if they may, unless you start the daemon with another
//! priority or scheduling policy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::timer::Timer;
use crate::os;

/// Processors are kept awake once this many requests come within [`BURST_WINDOW`].
const BURST_REQUESTS: u64 = 16;
const BURST_WINDOW: Duration = Duration::from_millis(20);

/// Which processors stay awake between requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CpusKeptAwake {
    All,
    EventLoop,
    /// No processor is kept awake. A command also reads a newer daemon's unknown word as this.
    #[serde(other)]
    None,
}

impl CpusKeptAwake {
    pub(super) fn choose(is_wanted: bool, least_loops: usize) -> CpusKeptAwake {
        use os::process::{has_few_processors, has_idle_driver, keep_processors_awake};
        let has_processors = std::thread::available_parallelism().is_ok_and(|n| n.get() > 1);
        // Without a cpuidle driver, as in many virtual machines, an idle processor halts whatever latency is asked for.
        if is_wanted && has_few_processors() && has_idle_driver() && keep_processors_awake().is_ok() {
            CpusKeptAwake::All
        } else if is_wanted && has_processors && least_loops == 1 {
            CpusKeptAwake::EventLoop
        } else {
            CpusKeptAwake::None
        }
    }
}

/// Counts requests, and keeps processors awake while they come quickly.
pub(super) struct CpuSleepInhibitor {
    created_at: Instant,
    /// When the last group of [`BURST_REQUESTS`] requests was complete, in microseconds since this value was created.
    burst_ended: AtomicU64,
    served: AtomicU64,
    /// True if keeping the processors awake is allowed, and is not in force now.
    may_begin: AtomicBool,
}

impl CpuSleepInhibitor {
    pub(super) fn new(wanted: bool) -> CpuSleepInhibitor {
        let (burst_ended, served) = Default::default();
        CpuSleepInhibitor {
            created_at: Instant::now(),
            burst_ended,
            served,
            may_begin: AtomicBool::new(wanted),
        }
    }

    /// Counts a request. Returns whether the caller must now call [`CpuSleepInhibitor::keep_awake_during_burst`].
    pub(super) fn count_request(&self) -> bool {
        let served = self.served.fetch_add(1, Ordering::Relaxed) + 1;
        served.is_multiple_of(BURST_REQUESTS)
            && self.may_begin.load(Ordering::Relaxed)
            && self.end_request_group_and_detect_burst(self.created_at.elapsed())
            && self.may_begin.swap(false, Ordering::Relaxed)
    }

    /// Keeps processors awake until requests slow down. If the kernel refuses, this is never tried again.
    pub(super) fn keep_awake_during_burst(self: &Arc<Self>, timer: &Timer) {
        let awake = Arc::clone(self);
        let mut kept_open = None;
        let mut before = 0;
        timer.repeat(move || {
            let served = awake.served.load(Ordering::Relaxed);
            if kept_open.is_none() {
                let latency_file = os::process::keep_processors_awake();
                kept_open = Some(
                    latency_file
                        .inspect_err(|e| {
                            log::info!(
                                "cannot keep processors out of deep sleep, so requests may be slower: {e}"
                            )
                        })
                        .ok()?,
                );
            } else if served - before < BURST_REQUESTS {
                awake.may_begin.store(true, Ordering::Relaxed);
                return None;
            }
            before = served;
            Some(BURST_WINDOW)
        });
    }

    pub(super) fn request_count(&self) -> u64 {
        self.served.load(Ordering::Relaxed)
    }

    /// Notes that a group of requests is complete at `now`, and returns whether it took less than [`BURST_WINDOW`].
    fn end_request_group_and_detect_burst(&self, now: Duration) -> bool {
        let now = now.as_micros() as u64;
        let before = self.burst_ended.swap(now, Ordering::Relaxed);
        now.saturating_sub(before) < BURST_WINDOW.as_micros() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quick_requests_are_told_of_and_slow_ones_are_not() {
        let awake = CpuSleepInhibitor {
            created_at: Instant::now() - Duration::from_secs(60),
            ..CpuSleepInhibitor::new(true)
        };
        assert!(!(0..BURST_REQUESTS).any(|_| awake.count_request()), "they came within a minute");
        awake.burst_ended.store(u64::MAX, Ordering::Relaxed);
        assert!(!(1..BURST_REQUESTS).any(|_| awake.count_request()), "there are too few");
        assert!(awake.count_request());
        assert!(!(0..BURST_REQUESTS).any(|_| awake.count_request()), "it is known");
    }

    #[test]
    fn a_burst_is_quick_or_slow() {
        let awake = CpuSleepInhibitor::new(false);
        let at = Duration::from_millis;
        let quick: Vec<bool> =
            [100, 119, 140, 159].map(|ms| awake.end_request_group_and_detect_burst(at(ms))).into();
        assert_eq!(quick, [false, true, false, true]);
    }
}
