//! Threads beside an event loop, and requests that wait. Nothing here knows FUSE or the store.

pub(crate) mod busy_poll;
mod cpu_latency;
pub(crate) mod parked;
pub(crate) mod pool;
mod priority;
pub(crate) mod proc_task;
pub(crate) mod standby;
pub(crate) mod timer;
pub(crate) mod timing;

use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::error::Result;
use crate::os::{Pace, process};
use busy_poll::{BusyPoll, has_unread_request};
use cpu_latency::Awake;
pub(crate) use cpu_latency::KeepAwake;
use parked::Parked;
use pool::Pool;
use standby::{Checks, Standby};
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
    pace: Arc<Pace>,
    /// Has one more reference for each slow change under way.
    slow_changes: Arc<()>,
    awake: Arc<Awake>,
    keep_awake: KeepAwake,
    busy_poll: BusyPoll,
    standby: Arc<Standby>,
    /// Weak: whoever holds the device open keeps the connection alive.
    device: OnceLock<Weak<OwnedFd>>,
}

impl Workers {
    /// `least_loops` never stand by.
    pub(crate) fn start(keep_awake: bool, least_loops: usize) -> Result<Workers> {
        let timer = Timer::start()?;
        Ok(Workers {
            pool: Pool::start("fencefs-work", pool::MOST)?,
            waiters: Pool::on_demand("fencefs-close", pool::MOST),
            fences: Parked::new("fencefs-fence", FENCE_THREADS, &timer),
            pace: Arc::new(Pace::new(BRIEF_CHANGE)),
            slow_changes: Arc::default(),
            awake: Arc::new(Awake::new(keep_awake && process::is_small_machine())),
            keep_awake: KeepAwake::choose(keep_awake, least_loops),
            busy_poll: BusyPoll::default(),
            standby: Arc::new(Standby::new(least_loops)),
            device: OnceLock::new(),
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

    /// Called by an event loop that has read a request.
    pub(crate) fn begin_request(&self) {
        if self.standby.begin_request() {
            self.start_checks();
        }
    }

    /// Called by an event loop after its request. Returns when the loop should read the next one, which `may_follow` at once.
    pub(crate) fn end_request(&self, may_follow: bool) {
        if self.standby.end_request() {
            return self.standby.stand_by(|| self.start_checks());
        }
        // Of several loops, the kernel would wake one that sleeps.
        if may_follow
            && self.keep_awake == KeepAwake::EventLoop
            && self.standby.is_alone()
            && let Some(device) = self.device.get().and_then(Weak::upgrade)
            && self.pool.is_idle()
        {
            self.busy_poll.spin(&device);
        }
    }

    fn start_checks(&self) {
        let (mut checks, pace) = (Checks::new(&self.standby), Arc::clone(&self.pace));
        let device = self.device.get().cloned().unwrap_or_default();
        self.timer.repeat(move || {
            // After a stall the pool takes the changes, or the next one would hold the loop that is called.
            checks.run(
                || device.upgrade().is_some_and(|device| has_unread_request(&device)),
                || pace.note_wait(),
            )
        });
    }

    /// Names the connection that the event loops read.
    pub(crate) fn connect(&self, device: &Arc<OwnedFd>) {
        self.device.get_or_init(|| Arc::downgrade(device));
    }

    pub(crate) fn standby(&self) -> &Arc<Standby> {
        &self.standby
    }

    /// What keeps processors from sleeping between requests.
    pub(crate) fn keep_awake(&self) -> KeepAwake {
        self.keep_awake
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
        let workers = Workers::start(false, 1).unwrap();
        let (meeting, (sender, receiver)) = (Arc::new(Barrier::new(pool::MOST + 1)), mpsc::channel());
        let meet = move || sender.send(meeting.wait()).unwrap();
        (0..pool::MOST).for_each(|_| workers.run_waiting(meet.clone()));
        workers.run(meet);
        workers.settle(Duration::from_secs(60));
        assert_eq!(receiver.try_iter().count(), pool::MOST + 1);
    }
}
