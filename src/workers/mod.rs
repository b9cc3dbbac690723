//! Threads beside an event loop, and requests that wait. Nothing here knows FUSE or the store.

pub(crate) mod busy_poll;
mod cpu_latency;
pub(crate) mod parked;
pub(crate) mod pool;
mod priority;
pub(crate) mod proc_task;
pub(crate) mod timer;
pub(crate) mod timing;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Result;
use crate::os::Pace;
use busy_poll::BusyPoll;
use cpu_latency::Awake;
use parked::Parked;
use pool::Pool;
use timer::Timer;

/// Most threads for requests whose fence has opened: they come in thousands.
const FENCE_THREADS: usize = 2;
/// A few times what a change takes that finds everything in memory.
const BRIEF_CHANGE: Duration = Duration::from_micros(250);

/// Where a request runs or waits when the event loop cannot finish it. At rest this has two threads: the timer and one worker.
pub(crate) struct Workers {
    timer: Arc<Timer>,
    pool: Pool,
    waiters: Pool,
    fences: Parked,
    pace: Pace,
    /// Has one more reference for each slow change under way.
    slow_changes: Arc<()>,
    awake: Awake,
    busy_poll: BusyPoll,
}

impl Workers {
    pub(crate) fn start(keep_awake: bool) -> Result<Workers> {
        let timer = Timer::start()?;
        Ok(Workers {
            pool: Pool::start("fencefs-work", pool::MOST)?,
            waiters: Pool::on_demand("fencefs-close", pool::MOST),
            fences: Parked::new("fencefs-fence", FENCE_THREADS, &timer),
            pace: Pace::new(BRIEF_CHANGE),
            slow_changes: Arc::default(),
            awake: Awake::new(keep_awake),
            busy_poll: BusyPoll::default(),
            timer,
        })
    }

    /// Runs a job that may wait for the disk.
    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) {
        self.pool.run(timing::carry(job));
    }

    /// Runs a job that waits for another request, apart from the threads which that request may need.
    pub(crate) fn run_waiting(&self, job: impl FnOnce() + Send + 'static) {
        self.waiters.run(timing::carry(job));
    }

    /// Requests that wait for a fence to open.
    pub(crate) fn fences(&self) -> &Parked {
        &self.fences
    }

    /// Whether changes had to wait for the disk lately.
    pub(crate) fn pace(&self) -> &Pace {
        &self.pace
    }

    /// Whether the event loop may run a change itself: the last ones did not wait, and no slow one holds a lock that it may need.
    pub(crate) fn is_quick(&self) -> bool {
        self.pace.is_quick() && Arc::strong_count(&self.slow_changes) == 1
    }

    /// Keeps changes off the event loop until the result is dropped.
    pub(crate) fn begin_slow_change(&self) -> Arc<()> {
        Arc::clone(&self.slow_changes)
    }

    pub(crate) fn timer(&self) -> &Arc<Timer> {
        &self.timer
    }

    /// Counts a request that a client waits for. An event loop's first one raises its priority.
    pub(crate) fn count_request(&self) {
        priority::raise_event_loop();
        if self.awake.count() {
            self.awake.keep(&self.timer);
        }
    }

    /// Called by the event loop after a request of a put or a get: the next one may be about to come.
    pub(crate) fn expect_request(&self) {
        self.busy_poll.spin(|| self.pool.is_idle());
    }

    /// Has [`Workers::expect_request`] poll this device from now on.
    pub(crate) fn poll_for_requests(&self, device: &Arc<OwnedFd>) {
        self.busy_poll.enable(Arc::downgrade(device));
    }

    /// How many requests were counted.
    pub(crate) fn requests(&self) -> u64 {
        self.awake.served_until_now()
    }

    /// Waits for the jobs that [`Workers::run`] was given until now, at most `wait`.
    pub(crate) fn settle_pool(&self, wait: Duration) {
        self.pool.settle(wait);
    }

    /// The same of all jobs, and of those that a waiting job hands on.
    pub(crate) fn settle(&self, wait: Duration) {
        self.waiters.settle(wait);
        self.pool.settle(wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Barrier, mpsc};

    #[test]
    fn waiting_jobs_leave_a_thread_for_the_job_that_they_wait_for() {
        let workers = Workers::start(false).unwrap();
        let (meeting, (sender, receiver)) = (Arc::new(Barrier::new(pool::MOST + 1)), mpsc::channel());
        let meet = move || sender.send(meeting.wait()).unwrap();
        (0..pool::MOST).for_each(|_| workers.run_waiting(meet.clone()));
        workers.run(meet);
        workers.settle(Duration::from_secs(60));
        assert_eq!(receiver.try_iter().count(), pool::MOST + 1);
    }
}
