//! The supervisor's check that its daemon answers, for `--watchdog` and for a service manager's watchdog.
//!
//! One thread asks the mount and may block in the kernel. Another measures how long that takes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags};

use super::sd_notify::Service;
use crate::error::{Error, Result};

/// The longest pause between two checks under `--watchdog`.
const LONGEST_TICK: Duration = Duration::from_secs(1);

/// Tracks how long the serving daemon has left a request unanswered.
pub(super) struct Watchdog {
    limit: Option<Duration>,
    times: Mutex<Times>,
}

#[derive(Default)]
struct Times {
    serving_since: Option<Instant>,
    asked_at: Option<Instant>,
}

impl Watchdog {
    /// Calls `on_frozen` repeatedly while a daemon has been silent for `limit`. Without a limit and without a service manager's
    /// watchdog it starts no thread, so an idle mount stays idle.
    pub(super) fn start(
        mountpoint: PathBuf,
        limit: Option<Duration>,
        service: Arc<Service>,
        on_frozen: impl Fn() + Send + 'static,
    ) -> Result<Arc<Watchdog>> {
        let watchdog = Arc::new(Watchdog { limit, times: Mutex::default() });
        let ping_interval = service.watchdog();
        let ticks = [ping_interval, limit.map(|limit| (limit / 4).min(LONGEST_TICK))];
        let Some(tick) = ticks.into_iter().flatten().min() else { return Ok(watchdog) };
        repeat("watchdog-ask", tick, &watchdog, move |asker| {
            if asker.times.lock().serving_since.is_some() {
                asker.times.lock().asked_at = Some(Instant::now());
                // An error is an answer too.
                let answer =
                    rustix::fs::statx(CWD, &mountpoint, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
                asker.times.lock().asked_at = None;
                log::debug!("the mount answers the watchdog: {:?}", answer.err());
            }
        })?;
        repeat("watchdog", tick, &watchdog, move |timer| {
            // Between two daemons there is no silence: the supervisor is at work, and the manager must not restart it.
            if ping_interval.is_some_and(|interval| timer.silence() < interval) {
                service.well();
            }
            if timer.is_frozen() {
                on_frozen();
            }
        })?;
        Ok(watchdog)
    }

    /// Notes whether a daemon is expected to answer.
    pub(super) fn set_serving(&self, is_serving: bool) {
        self.times.lock().serving_since = is_serving.then(Instant::now);
    }

    /// Whether the serving daemon has been silent for the limit.
    pub(super) fn is_frozen(&self) -> bool {
        self.limit.is_some_and(|limit| self.silence() >= limit)
    }

    /// A request that waited for this daemon's start counts from that start.
    pub(super) fn silence(&self) -> Duration {
        let times = self.times.lock();
        let since = times.serving_since.zip(times.asked_at);
        since.map_or(Duration::ZERO, |(serving, asked)| serving.max(asked).elapsed())
    }
}

/// Runs `work` on a thread of its own until the watchdog is dropped.
fn repeat(
    name: &str,
    pause: Duration,
    watchdog: &Arc<Watchdog>,
    work: impl Fn(&Watchdog) + Send + 'static,
) -> Result<()> {
    let watchdog = Arc::downgrade(watchdog);
    let run = move || {
        while watchdog.upgrade().map(|watchdog| work(&watchdog)).is_some() {
            std::thread::sleep(pause);
        }
    };
    let spawned = std::thread::Builder::new().name(name.into()).spawn(run);
    spawned.map(drop).map_err(|e| Error::os("cannot start the watchdog thread", e))
}
