//! Lists the unfinished jobs, fails their keys on a drive that has stalled, and warns when a drive's state changes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::drive::Drive;
use crate::health::{DriveCondition, WATCHDOG_TICKS_PER_TIMEOUT};
use crate::job::Job;
use crate::plan::DriveAnswer;

pub(crate) struct JobWatchdog<B> {
    state: Mutex<WatchdogState<B>>,
    idle: Condvar,
    stopped: Condvar,
}

struct WatchdogState<B> {
    jobs: HashMap<u64, Arc<Job<B>>>,
    is_closed: bool,
}

impl<B> JobWatchdog<B> {
    pub(crate) fn new() -> Self {
        let state = Mutex::new(WatchdogState { jobs: HashMap::new(), is_closed: false });
        JobWatchdog { state, idle: Condvar::new(), stopped: Condvar::new() }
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

    pub(crate) fn monitor_jobs_and_drives(&self, drives: &[Arc<Drive>], timeout: Duration) {
        while let Some(jobs) = self.sleep_then_list_jobs(timeout / WATCHDOG_TICKS_PER_TIMEOUT) {
            for (index, drive) in drives.iter().enumerate() {
                drive.health.advance_clock();
                match drive.condition() {
                    DriveCondition::Stalled => {
                        jobs.iter().for_each(|job| {
                            job.abandon_keys_on_drive(
                                index,
                                DriveAnswer::Failed,
                                drive.directory.no_answer_error(),
                            )
                        });
                    }
                    // Keep reading the status, which succeeds once the mount is back.
                    DriveCondition::Unreachable => drive.status.request_read(),
                    DriveCondition::Ready | DriveCondition::Failing => {}
                }
            }
        }
    }

    fn sleep_then_list_jobs(&self, pause: Duration) -> Option<Vec<Arc<Job<B>>>> {
        let mut state = self.state.lock();
        self.stopped.wait_while_for(&mut state, |state| !state.is_closed, pause);
        (!state.is_closed).then(|| state.jobs.values().cloned().collect())
    }
}
