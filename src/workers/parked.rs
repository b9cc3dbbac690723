//! Requests that wait without holding a thread (*parked* jobs): for a removal to end, or for a line on a control file.
//!
//! A parked job is run again whenever something has changed, and a last time at its deadline. Each run starts afresh,
//! because the file that it concerns may be gone by then. The jobs have a pool of their own, so that thousands of them can
//! wake together without delaying other requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::pool::Pool;
use super::request::RequestContext;
use super::timer::{Timer, TimerTaskKey};

/// A job that returns whether it is done. Its argument is `true` at the last attempt, in which it must finish.
pub(crate) type ParkedJob = Box<dyn FnMut(bool) -> bool + Send>;

#[derive(Default)]
struct ParkedJobsState {
    /// The parked jobs, by deadline and then by order of arrival.
    waiting: BTreeMap<(Instant, u64), ParkedJob>,
    arrivals: u64,
    /// Whether something has changed since the jobs last ran, so that all of them must run again.
    changed: bool,
    /// The timer's next wake-up for this queue.
    alarm: Option<TimerTaskKey>,
    ended: bool,
    /// Whether parked jobs are leaked instead of dropped, because dropping a job answers its request with an error.
    abandoned: bool,
}

tables!(ParkedJobsState { waiting });

struct SharedParkedJobs {
    state: Mutex<ParkedJobsState>,
    changes: AtomicU64,
    timer: Arc<Timer>,
    pool: Pool,
}

tables!(SharedParkedJobs { state, pool } except { timer });

/// A queue of jobs that wait without holding a thread, and are retried after each reported change and at their deadline.
pub(crate) struct ParkedJobQueue(Arc<SharedParkedJobs>);

tables!(ParkedJobQueue { 0 });

impl ParkedJobQueue {
    /// Creates a queue whose jobs `timer` wakes up. They run on up to `threads` threads called `name`.
    pub(crate) fn new(name: &str, threads: usize, timer: &Arc<Timer>) -> ParkedJobQueue {
        ParkedJobQueue(Arc::new(SharedParkedJobs {
            state: Mutex::default(),
            changes: AtomicU64::new(0),
            timer: Arc::clone(timer),
            pool: Pool::with_threads_on_demand(name, threads),
        }))
    }

    /// The number of calls of [`ParkedJobQueue::notify_change`] so far. Read it before an attempt, and pass it to
    /// [`ParkedJobQueue::park`] if the attempt fails, so that no change in between is missed.
    pub(crate) fn change_notification_count(&self) -> u64 {
        self.0.changes.load(Ordering::Acquire)
    }

    /// Reports that something has changed, so that all parked jobs run again.
    pub(crate) fn notify_change(&self) {
        self.0.changes.fetch_add(1, Ordering::AcqRel);
        let mut state = self.0.state.lock();
        state.changed = !state.waiting.is_empty();
        self.0.set_alarm(&mut state);
    }

    /// Queues a failed job for a retry. `seen` is [`ParkedJobQueue::change_notification_count`] from before the failed attempt.
    pub(crate) fn park(&self, seen: u64, deadline: Instant, mut attempt: ParkedJob) {
        let context = RequestContext::current();
        let timed = move |is_last| {
            let _request = context.clone().enter();
            attempt(is_last)
        };
        self.0.park(seen, deadline, Box::new(timed));
    }

    /// Like [`ParkedJobQueue::park`], for a job that answers no request. The caller's request is not timed until the job ends.
    pub(crate) fn park_background_job(&self, deadline: Instant, attempt: ParkedJob) {
        self.0.park(self.change_notification_count(), deadline, attempt);
    }

    /// Leaves all parked requests unanswered, for the next daemon to serve. Waits at most `wait` for the running jobs.
    pub(crate) fn leave_unanswered_for_next_daemon(&self, wait: Duration) {
        let mut state = self.0.state.lock();
        (state.ended, state.abandoned) = (true, true);
        std::mem::forget(std::mem::take(&mut state.waiting));
        drop(state);
        self.0.pool.wait_for_submitted_jobs(wait);
    }

    /// Drops all parked jobs and any that come later, because nobody waits for their answers any more.
    pub(crate) fn close_and_drop_jobs(&self) {
        let mut state = self.0.state.lock();
        state.ended = true;
        let dropped = std::mem::take(&mut state.waiting);
        drop(state);
        drop(dropped);
    }
}

impl Drop for ParkedJobQueue {
    fn drop(&mut self) {
        self.close_and_drop_jobs();
    }
}

impl SharedParkedJobs {
    fn park(self: &Arc<Self>, seen: u64, deadline: Instant, attempt: ParkedJob) {
        let mut state = self.state.lock();
        if state.ended {
            if state.abandoned {
                std::mem::forget(attempt);
            }
            return;
        }
        state.arrivals += 1;
        let at = (deadline, state.arrivals);
        state.waiting.insert(at, attempt);
        state.changed |= seen != self.changes.load(Ordering::Acquire);
        self.set_alarm(&mut state);
    }

    /// Sets the timer to wake the queue at once after a change, and otherwise at the first deadline.
    fn set_alarm(self: &Arc<Self>, state: &mut ParkedJobsState) {
        let Some(((deadline, _), _)) = state.waiting.first_key_value() else { return };
        let due = if state.changed { Instant::now() } else { *deadline };
        if state.alarm.is_some_and(|alarm| alarm.due() <= due) {
            return;
        }
        let queue = Arc::downgrade(self);
        let alarm = self
            .timer
            .once(due, move || queue.upgrade().iter().for_each(SharedParkedJobs::dispatch_due_jobs));
        if let Some(later) = state.alarm.replace(alarm) {
            self.timer.cancel(later);
        }
    }

    /// Hands the jobs that are due to the pool.
    fn dispatch_due_jobs(self: &Arc<Self>) {
        let mut state = self.state.lock();
        let due = if std::mem::take(&mut state.changed) {
            std::mem::take(&mut state.waiting)
        } else {
            let later = state.waiting.split_off(&(Instant::now(), u64::MAX));
            std::mem::replace(&mut state.waiting, later)
        };
        state.alarm = None;
        self.set_alarm(&mut state);
        drop(state);
        for ((deadline, _), attempt) in due {
            let queue = Arc::clone(self);
            self.pool.run(move || queue.retry_or_park_again(deadline, attempt));
        }
    }

    fn retry_or_park_again(self: &Arc<Self>, deadline: Instant, mut attempt: ParkedJob) {
        let seen = self.changes.load(Ordering::Acquire);
        if !attempt(Instant::now() >= deadline) {
            self.park(seen, deadline, attempt);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const LONG: Duration = Duration::from_secs(60);

    /// A job that reports each attempt to `tell`, and is done once `is_done` returns true or at its last attempt.
    fn job(tell: mpsc::Sender<bool>, is_done: impl Fn() -> bool + Send + 'static) -> ParkedJob {
        Box::new(move |last| {
            let done = last || is_done();
            tell.send(last).unwrap();
            done
        })
    }

    #[test]
    fn a_job_is_run_again_when_something_changes_and_not_once_it_is_done() {
        let parked = ParkedJobQueue::new("test", 1, &Timer::start().unwrap());
        let (sender, receiver) = mpsc::channel();
        let open = Arc::new(AtomicU64::new(0));
        let opened = Arc::clone(&open);
        let attempt = job(sender, move || opened.load(Ordering::SeqCst) == 1);
        parked.park(parked.change_notification_count(), Instant::now() + LONG, attempt);
        assert_eq!(receiver.try_recv(), Err(std::sync::mpsc::TryRecvError::Empty));
        parked.notify_change();
        assert!(!receiver.recv().unwrap());
        open.store(1, Ordering::SeqCst);
        parked.notify_change();
        assert!(!receiver.recv().unwrap());
        parked.notify_change();
        assert!(receiver.recv().is_err(), "the job and its channel are gone");
    }

    #[test]
    fn a_request_lasts_as_long_as_its_parked_job_but_not_as_long_as_a_background_job() {
        struct Timed {
            _alive: Arc<()>,
        }
        impl crate::workers::request::Request for Timed {
            fn tenant(&self) -> Option<crate::key::TenantNumber> {
                None
            }
        }
        let parked = ParkedJobQueue::new("test", 1, &Timer::start().unwrap());
        let outlives_its_handler = |handler: &dyn Fn(Instant, ParkedJob)| {
            let alive = Arc::new(());
            let request = RequestContext::begin(Timed { _alive: Arc::clone(&alive) }).enter();
            handler(Instant::now() + LONG, Box::new(|is_last| is_last));
            drop(request);
            Arc::strong_count(&alive) > 1
        };
        assert!(outlives_its_handler(&|deadline, job| parked.park(
            parked.change_notification_count(),
            deadline,
            job
        )));
        assert!(!outlives_its_handler(&|deadline, job| parked.park_background_job(deadline, job)));
    }

    #[test]
    fn a_change_between_an_attempt_and_its_parking_is_not_missed() {
        let parked = ParkedJobQueue::new("test", 1, &Timer::start().unwrap());
        let (sender, receiver) = mpsc::channel();
        let seen = parked.change_notification_count();
        parked.notify_change();
        // Let the queue finish handling the notification first. The job that is parked later must still be retried.
        std::thread::sleep(Duration::from_millis(20));
        parked.park(seen, Instant::now() + LONG, job(sender, || true));
        assert!(!receiver.recv_timeout(LONG).unwrap());
    }

    #[test]
    fn the_last_attempt_is_at_the_deadline() {
        let parked = ParkedJobQueue::new("test", 2, &Timer::start().unwrap());
        let (sender, receiver) = mpsc::channel();
        let begun = Instant::now();
        for ms in [60, 20] {
            let attempt = job(sender.clone(), || false);
            parked.park(parked.change_notification_count(), begun + Duration::from_millis(ms), attempt);
        }
        assert!(receiver.recv_timeout(LONG).unwrap());
        assert!(begun.elapsed() >= Duration::from_millis(20));
        assert!(receiver.recv_timeout(LONG).unwrap());
        assert!(begun.elapsed() >= Duration::from_millis(60));
    }

    #[test]
    fn thousands_wait_on_no_thread_and_all_come_back() {
        let parked = ParkedJobQueue::new("test", 2, &Timer::start().unwrap());
        let (sender, receiver) = mpsc::channel();
        let threads = || std::fs::read_dir("/proc/self/task").unwrap().count();
        let before = threads();
        let seen = parked.change_notification_count();
        for _ in 0..5000 {
            parked.park(seen, Instant::now() + LONG, job(sender.clone(), || true));
        }
        assert!(threads() < before + 200, "other tests have threads of their own, but not thousands");
        parked.notify_change();
        drop(sender);
        assert_eq!(receiver.iter().count(), 5000);
    }

    #[test]
    fn the_end_drops_what_waits_and_what_comes_later() {
        let parked = ParkedJobQueue::new("test", 1, &Timer::start().unwrap());
        let (sender, receiver) = mpsc::channel();
        parked.park(parked.change_notification_count(), Instant::now() + LONG, job(sender.clone(), || true));
        parked.close_and_drop_jobs();
        parked.park(parked.change_notification_count(), Instant::now(), job(sender, || true));
        assert!(receiver.recv_timeout(LONG).is_err_and(|e| e == mpsc::RecvTimeoutError::Disconnected));
    }

    #[test]
    fn what_is_abandoned_is_neither_tried_nor_dropped() {
        let parked = ParkedJobQueue::new("test", 1, &Timer::start().unwrap());
        let (sender, receiver) = mpsc::channel();
        parked.park(parked.change_notification_count(), Instant::now() + LONG, job(sender.clone(), || true));
        parked.leave_unanswered_for_next_daemon(LONG);
        parked.park(parked.change_notification_count(), Instant::now(), job(sender, || true));
        parked.close_and_drop_jobs();
        assert_eq!(receiver.recv_timeout(Duration::from_millis(20)), Err(mpsc::RecvTimeoutError::Timeout));
    }
}
