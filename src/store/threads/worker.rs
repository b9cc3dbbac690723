//! Threads that go their rounds beside the store's operations, and the bell that each waits at in between.

use std::time::Duration;

use crate::error::{Error, Result};
use crate::sync::{self, Condvar, Mutex};

/// Starts such a thread.
pub(in crate::store) fn start_thread(name: &str, run: impl FnOnce() + Send + 'static) -> Result<()> {
    if crate::step::is_single_threaded() {
        return Ok(());
    }
    sync::spawn(name, run).map_err(|e| Error::os(format!("cannot start the thread {name}"), e))
}

/// One bell, one thread that waits at it.
#[derive(Default)]
pub(in crate::store) struct WakeSignal {
    requests: Mutex<Requests>,
    waiting: Condvar,
}

#[derive(Default)]
struct Requests {
    wake: bool,
    stop: bool,
}

impl WakeSignal {
    pub(in crate::store) fn wake(&self) {
        self.requests.lock().wake = true;
        self.waiting.notify_one();
    }

    /// The thread ends its rounds.
    pub(in crate::store) fn stop(&self) {
        self.requests.lock().stop = true;
        self.waiting.notify_one();
    }

    /// Until somebody wakes, or so long; whether to go on.
    pub(in crate::store) fn wait(&self, most: Duration) -> bool {
        let mut requests = self.requests.lock();
        if !requests.wake && !requests.stop {
            self.waiting.wait_for(&mut requests, most);
        }
        requests.wake = false;
        !requests.stop
    }
}
