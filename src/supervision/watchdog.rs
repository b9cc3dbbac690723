//! The supervisor's check that its daemon answers, for `--watchdog` and for a service manager's watchdog.
//!
//! One thread asks the mount and may block in the kernel. Another measures how long that takes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags};

use super::service::ServiceNotifier;
use crate::error::Result;
use crate::sync::spawn;

/// The longest pause between two checks for a frozen daemon.
const MAX_FREEZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks how long the daemon has neither answered a request nor reported progress.
pub(super) struct Watchdog {
    limit: Option<Duration>,
    times: Mutex<DaemonSilenceClock>,
}

/// What the watchdog expects of the daemon.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WatchdogExpectation {
    Nothing,
    /// The daemon must report progress. The limit doubles with each failed start in a row, so a slow start can finish.
    Progress {
        failed_starts: u32,
    },
    Answers,
}

struct DaemonSilenceClock {
    expected: WatchdogExpectation,
    /// When the expectation began, or the daemon last made progress.
    since: Instant,
    asked_at: Option<Instant>,
}

impl Watchdog {
    /// Calls `on_frozen` repeatedly while a daemon has been silent for `limit`. Without a limit and without a service manager's
    /// watchdog it starts no thread, so an idle mount stays idle.
    pub(super) fn start(
        mountpoint: PathBuf,
        limit: Option<Duration>,
        service: Arc<ServiceNotifier>,
        on_frozen: impl Fn() + Send + 'static,
    ) -> Result<Arc<Watchdog>> {
        let times = DaemonSilenceClock {
            expected: WatchdogExpectation::Nothing,
            since: Instant::now(),
            asked_at: None,
        };
        let watchdog = Arc::new(Watchdog { limit, times: Mutex::new(times) });
        let ping_interval = service.watchdog_ping_interval();
        let pauses = [ping_interval, limit.map(|limit| limit / 4)];
        let Some(pause) = pauses.into_iter().flatten().min() else { return Ok(watchdog) };
        spawn_periodic_thread("watchdog-ask", pause.min(MAX_PROBE_INTERVAL), &watchdog, move |asker| {
            if asker.expects_answers() {
                asker.times.lock().asked_at = Some(Instant::now());
                // Any reply shows that the daemon is alive, even an error.
                let answer =
                    rustix::fs::statx(CWD, &mountpoint, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
                asker.times.lock().asked_at = None;
                log::debug!("the mount answers the watchdog: {:?}", answer.err());
            }
        })?;
        let tick = pause.min(MAX_FREEZE_CHECK_INTERVAL);
        spawn_periodic_thread("watchdog", tick, &watchdog, move |timer| {
            // A restart by systemd ends the mount, so stop pinging it only if we would not replace a hung daemon.
            let needs_manager =
                limit.is_none() && timer.expects_answers() && timer.silence_duration() >= tick;
            if ping_interval.is_some() && !needs_manager {
                service.ping_watchdog();
            }
            if timer.is_frozen() {
                on_frozen();
            }
        })?;
        Ok(watchdog)
    }

    pub(super) fn timeout(&self) -> Option<Duration> {
        self.limit
    }

    pub(super) fn set_expectation(&self, expected: WatchdogExpectation) {
        let mut times = self.times.lock();
        (times.expected, times.since) = (expected, Instant::now());
    }

    fn expects_answers(&self) -> bool {
        self.times.lock().expected == WatchdogExpectation::Answers
    }

    /// Restarts the time for which the daemon has been silent.
    pub(super) fn note_progress(&self) {
        self.times.lock().since = Instant::now();
    }

    /// Whether the daemon has neither answered nor made progress for as long as the watchdog allows.
    pub(super) fn is_frozen(&self) -> bool {
        let factor = match self.times.lock().expected {
            WatchdogExpectation::Progress { failed_starts } => 2_u32.saturating_pow(failed_starts),
            WatchdogExpectation::Nothing | WatchdogExpectation::Answers => 1,
        };
        self.limit.is_some_and(|limit| self.silence_duration() >= limit.saturating_mul(factor))
    }

    /// How long the daemon has not answered or made progress. A probe's wait counts only since this daemon began serving.
    pub(super) fn silence_duration(&self) -> Duration {
        let times = self.times.lock();
        match (times.expected, times.asked_at) {
            (WatchdogExpectation::Progress { .. }, _) => times.since.elapsed(),
            (WatchdogExpectation::Answers, Some(asked)) => times.since.max(asked).elapsed(),
            _ => Duration::ZERO,
        }
    }
}

/// Runs `work` on a thread of its own until the watchdog is dropped.
fn spawn_periodic_thread(
    name: &str,
    pause: Duration,
    watchdog: &Arc<Watchdog>,
    work: impl Fn(&Watchdog) + Send + 'static,
) -> Result<()> {
    let watchdog = Arc::downgrade(watchdog);
    spawn(name, move || {
        while watchdog.upgrade().map(|watchdog| work(&watchdog)).is_some() {
            std::thread::sleep(pause);
        }
    })
}
