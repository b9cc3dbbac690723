//! Keeps the list of unfinished jobs, and fails the keys of a drive that answers nothing for too long.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::drive::Drive;
use crate::job::Job;

/// How often the drives are checked within one timeout.
const CHECKS_PER_TIMEOUT: u32 = 8;

pub(crate) struct Watchdog<B> {
    state: Mutex<State<B>>,
    idle: Condvar,
    stopped: Condvar,
}

struct State<B> {
    jobs: HashMap<u64, Arc<Job<B>>>,
    is_closed: bool,
}

impl<B> Watchdog<B> {
    pub(crate) fn new() -> Self {
        let state = Mutex::new(State { jobs: HashMap::new(), is_closed: false });
        Watchdog { state, idle: Condvar::new(), stopped: Condvar::new() }
    }

    pub(crate) fn add(&self, id: u64, job: &Arc<Job<B>>) {
        self.state.lock().jobs.insert(id, Arc::clone(job));
    }

    pub(crate) fn remove(&self, id: u64) {
        let mut state = self.state.lock();
        state.jobs.remove(&id);
        if state.jobs.is_empty() {
            self.idle.notify_all();
        }
    }

    pub(crate) fn wait_until_idle(&self) {
        self.idle.wait_while(&mut self.state.lock(), |state| !state.jobs.is_empty());
    }

    /// Waits for the jobs, and ends `watch`.
    pub(crate) fn close(&self) {
        self.wait_until_idle();
        self.state.lock().is_closed = true;
        self.stopped.notify_all();
    }

    pub(crate) fn watch(&self, drives: &[Arc<Drive>], timeout: Duration) {
        // Checks are counted rather than timed, so that a pause of this process is not blamed on a drive.
        let mut seen = vec![(0, 0); drives.len()];
        while let Some(jobs) = self.jobs_after(timeout / CHECKS_PER_TIMEOUT) {
            for (index, (drive, (last_progress, idle_checks))) in drives.iter().zip(&mut seen).enumerate() {
                let progress = drive.progress();
                if progress != *last_progress
                    || !drive.is_stalled() && !jobs.iter().any(|job| job.waits_for(index))
                {
                    (*last_progress, *idle_checks) = (progress, 0);
                } else if *idle_checks < CHECKS_PER_TIMEOUT {
                    *idle_checks += 1;
                } else {
                    drive.mark_stalled(progress);
                    jobs.iter().for_each(|job| job.abandon(index, drive.directory.no_answer()));
                }
            }
        }
    }

    fn jobs_after(&self, pause: Duration) -> Option<Vec<Arc<Job<B>>>> {
        let mut state = self.state.lock();
        self.stopped.wait_while_for(&mut state, |state| !state.is_closed, pause);
        (!state.is_closed).then(|| state.jobs.values().cloned().collect())
    }
}
