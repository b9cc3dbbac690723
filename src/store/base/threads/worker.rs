//! Starts the store's background threads, and wakes or stops them between their rounds.

use std::time::{Duration, Instant};

use crate::error::Result;
use crate::sync::{self, Condvar, Mutex};

/// Starts a named background thread. Does nothing in a test that runs the store on one thread.
pub(in crate::store) fn start_thread(name: &str, run: impl FnOnce() + Send + 'static) -> Result<()> {
    if crate::step::is_single_threaded() {
        return Ok(());
    }
    sync::spawn(name, run)
}

/// Wakes or stops one background thread that sleeps between its rounds.
#[derive(Default)]
pub(in crate::store) struct WakeSignal {
    requests: Mutex<WakeRequests>,
    waiting: Condvar,
}

#[derive(Default)]
struct WakeRequests {
    wake: bool,
    stop: bool,
}

impl WakeSignal {
    pub(in crate::store) fn wake(&self) {
        self.requests.lock().wake = true;
        self.waiting.notify_one();
    }

    /// Makes the current and every later [`WakeSignal::wait`] return false, which ends the thread.
    pub(in crate::store) fn stop(&self) {
        self.requests.lock().stop = true;
        self.waiting.notify_one();
    }

    pub(in crate::store) fn is_stopped(&self) -> bool {
        self.requests.lock().stop
    }

    /// Sleeps for `time`, or until stopped. A wake-up meanwhile is kept for the next [`WakeSignal::wait`].
    pub(in crate::store) fn sleep_ignoring_wakeups(&self, time: Duration) {
        let until = Instant::now() + time;
        let mut requests = self.requests.lock();
        while !requests.stop
            && let Some(left) = until.checked_duration_since(Instant::now())
        {
            self.waiting.wait_for(&mut requests, left);
        }
    }

    /// Sleeps until woken or stopped, or for `most`. Returns whether the thread should continue.
    pub(in crate::store) fn wait(&self, most: Duration) -> bool {
        let mut requests = self.requests.lock();
        if !requests.wake && !requests.stop {
            self.waiting.wait_for(&mut requests, most);
        }
        requests.wake = false;
        !requests.stop
    }
}
