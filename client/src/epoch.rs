//! Learns the tenant's epoch when a put is submitted. The daemon refuses the put if a removal has changed it since.
//!
//! Another thread asks the daemon, so that a submitter never waits long. If the answer is late, the put gets the last known
//! epoch. That is safe: an epoch that is too old can only make the daemon refuse the put.

use std::io::{Error, Result};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::directory::Directory;
use crate::pool::Pool;

pub(crate) struct EpochReader {
    shared: Arc<Shared>,
    thread: Pool,
}

struct Shared {
    directory: Arc<Directory>,
    state: Mutex<State>,
    answered: Condvar,
}

struct State {
    /// `None` for a plain directory.
    last_known: Result<Option<u64>>,
    /// Questions are numbered. One read answers all that were asked before it began.
    asked: u64,
    answered: u64,
    /// When the read in progress was requested.
    reading_since: Option<Instant>,
}

fn read(directory: &Directory) -> Result<Option<u64>> {
    directory.tenant()?.map(|tenant| Ok(tenant.status()?.1)).transpose()
}

impl EpochReader {
    pub(crate) fn new(directory: Arc<Directory>) -> Result<EpochReader> {
        let state =
            State { last_known: Err(directory.no_answer()), asked: 0, answered: 0, reading_since: None };
        let shared = Arc::new(Shared { directory, state: Mutex::new(state), answered: Condvar::new() });
        Ok(EpochReader { shared, thread: Pool::new("fencefs-epoch", 1)? })
    }

    /// Starts a read, and returns the number to pass to `wait`.
    pub(crate) fn ask(&self) -> u64 {
        let mut state = self.shared.state.lock();
        state.asked += 1;
        if state.reading_since.is_none() {
            state.reading_since = Some(Instant::now());
            let shared = Arc::clone(&self.shared);
            self.thread.run(move || shared.answer_all());
        }
        state.asked
    }

    /// The answer, or the last known epoch once a read has taken longer than `patience`.
    pub(crate) fn wait(&self, question: u64, patience: Duration) -> Result<Option<u64>> {
        let mut state = self.shared.state.lock();
        while state.answered < question
            && let Some(since) = state.reading_since
            && !self
                .shared
                .answered
                .wait_for(&mut state, patience.saturating_sub(since.elapsed()))
                .timed_out()
        {}
        state.last_known.as_ref().copied().map_err(|e| Error::new(e.kind(), e.to_string()))
    }
}

impl Shared {
    fn answer_all(&self) {
        let mut state = self.state.lock();
        while state.answered < state.asked {
            let question = state.asked;
            state.last_known = parking_lot::MutexGuard::unlocked(&mut state, || read(&self.directory));
            state.answered = question;
            state.reading_since = (question < state.asked).then(Instant::now);
            self.answered.notify_all();
        }
    }
}
