//! Thread pools for the operations that may take too long for the event loop.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::shares::FairJobSlots;
use crate::error::Result;
use crate::key::TenantNumber;
use crate::sync::spawn;

/// How long a thread waits for another job before it ends.
const IDLE_THREAD_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// The kinds of job. A pool limits the running jobs of each kind separately, so no kind queues behind another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PoolJobKind {
    /// A look-up, a listing, an open for reading or a short buffered read.
    Lookup,
    /// A long or direct read, which takes a buffer.
    Load,
    /// A change of a name. The kernel locks its directory meanwhile, so the look-ups there wait for it.
    Name,
    /// Work that frees space or makes a value evictable, and never waits for space: a deletion, or the end of a write. Jobs
    /// of the other kinds may occupy all their threads while they wait for it.
    Free,
    /// Everything else, such as a write, a close or an eviction.
    Change,
}

/// A pool that starts a tenant's jobs of one kind in order of arrival. Threads start on demand, and end when idle.
pub(crate) struct Pool {
    name: String,
    /// Whether one thread stays even while the pool is idle.
    has_resident: bool,
    linger: Duration,
    shared: Arc<SharedPool>,
}

tables!(Pool { shared });

struct SharedPool {
    state: Mutex<PoolState>,
    done: Condvar,
}

tables!(SharedPool { state });

#[derive(Default)]
struct PoolState {
    /// The jobs that fit into their tenant's share of the pool, and that wait for a thread.
    waiting: VecDeque<QueuedJob>,
    /// The tenants' shares of the running jobs, for each kind of [`PoolJobKind`].
    shares: Vec<FairJobSlots<QueuedJob>>,
    arrivals: u64,
    /// For each unfinished job's number, the count of its unfinished parts: itself, and the jobs that it submitted.
    unfinished: BTreeMap<u64, usize>,
    threads: usize,
    /// The idle threads. The last one gets the next job, so that the others can end.
    idle: Vec<Arc<Condvar>>,
    ended: bool,
}

tables!(PoolState { waiting, shares, unfinished, idle });

struct QueuedJob {
    number: u64,
    work: PoolJobKind,
    tenant: Option<TenantNumber>,
    job: Job,
}

thread_local! {
    /// The pool and the number of the job that this thread is running.
    static CURRENT_JOB: Cell<Option<(*const SharedPool, u64)>> = const { Cell::new(None) };
}

impl Pool {
    /// Creates a pool that always keeps one thread, so that its jobs never run on the caller's thread.
    pub(crate) fn start(name: &str, most: usize) -> Result<Pool> {
        let mut pool = Pool::with_threads_on_demand(name, most);
        pool.has_resident = true;
        pool.shared.state.lock().threads = 1;
        pool.spawn(1, Duration::MAX)?;
        Ok(pool)
    }

    /// Creates a pool that has no thread while idle. If it cannot start one, the caller of [`Pool::run`] runs the job.
    pub(crate) fn with_threads_on_demand(name: &str, most: usize) -> Pool {
        let state = PoolState {
            shares: [most; PoolJobKind::Change as usize + 1].map(FairJobSlots::new).into(),
            ..PoolState::default()
        };
        let shared = SharedPool { state: Mutex::new(state), done: Condvar::new() };
        Pool {
            name: name.to_owned(),
            has_resident: false,
            linger: IDLE_THREAD_TIMEOUT,
            shared: Arc::new(shared),
        }
    }

    /// Lets a tenant run `depth` jobs of one kind at once, instead of the pool's general limit.
    pub(super) fn with_tenant_job_limit(self, work: PoolJobKind, depth: usize) -> Pool {
        self.shared.state.lock().shares[work as usize] = FairJobSlots::new(depth);
        self
    }

    /// Starts a thread that the caller has already counted in `threads`.
    fn spawn(&self, number: usize, linger: Duration) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        spawn(&format!("{}-{number}", self.name), move || shared.run_jobs_until_idle(linger))
    }

    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) {
        self.run_for_tenant(None, PoolJobKind::Change, job);
    }

    /// Runs a job within its tenant's share of the threads.
    pub(crate) fn run_for_tenant(
        &self,
        tenant: Option<TenantNumber>,
        work: PoolJobKind,
        job: impl FnOnce() + Send + 'static,
    ) {
        let mut state = self.shared.state.lock();
        // A job that another job of this pool submits gets that job's number, so `wait_for_submitted_jobs` waits for both.
        let above = CURRENT_JOB
            .get()
            .filter(|(pool, _)| *pool == Arc::as_ptr(&self.shared))
            .map(|(_, number)| number);
        let number = above.unwrap_or_else(|| {
            state.arrivals += 1;
            state.arrivals
        });
        *state.unfinished.entry(number).or_default() += 1;
        let given = QueuedJob { number, work, tenant, job: Box::new(job) };
        let Some(given) = state.shares[work as usize].admit_or_queue(tenant, given) else { return };
        state.waiting.push_back(given);
        let places = state.shares.iter().map(FairJobSlots::taken_slot_count).sum();
        let is_short = state.threads < places;
        state.threads += usize::from(is_short);
        let threads = state.threads;
        let idle = state.idle.pop();
        drop(state);
        if let Some(idle) = idle {
            idle.notify_one();
        }
        if is_short && let Err(e) = self.spawn(threads, self.linger) {
            log::warn!("cannot start another worker thread, so requests are queued: {e}");
            if self.has_resident {
                self.shared.state.lock().threads -= 1;
            } else {
                self.shared.run_jobs_until_idle(Duration::ZERO);
            }
        }
    }

    pub(super) fn running_job_count(&self, work: PoolJobKind) -> usize {
        self.shared.state.lock().shares[work as usize].taken_slot_count()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.shared.state.lock().unfinished.is_empty()
    }

    /// Waits at most `wait` until all jobs that were submitted before this call are done.
    pub(crate) fn wait_for_submitted_jobs(&self, wait: Duration) {
        let mut state = self.shared.state.lock();
        let last = state.arrivals;
        let is_unsettled = |state: &mut PoolState| {
            state.unfinished.first_key_value().is_some_and(|(first, _)| *first <= last)
        };
        if self.shared.done.wait_while_for(&mut state, is_unsettled, wait).timed_out() {
            log::warn!("gave up after {wait:?} on requests that are still running");
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        let mut state = self.shared.state.lock();
        state.ended = true;
        for idle in &state.idle {
            idle.notify_one();
        }
    }
}

impl SharedPool {
    /// Runs jobs until none has come for `linger`.
    fn run_jobs_until_idle(&self, linger: Duration) {
        let given = Arc::new(Condvar::new());
        let mut state = self.state.lock();
        loop {
            if let Some(QueuedJob { number, work, tenant, job }) = state.waiting.pop_front() {
                drop(state);
                let outer = CURRENT_JOB.replace(Some((self, number)));
                job();
                CURRENT_JOB.set(outer);
                state = self.state.lock();
                let next = state.shares[work as usize].release_and_admit_next(tenant);
                state.waiting.extend(next);
                let parts = state.unfinished.entry(number).or_insert(1);
                *parts -= 1;
                if *parts == 0 {
                    state.unfinished.remove(&number);
                    self.done.notify_all();
                }
            } else if state.ended {
                return;
            } else {
                state.idle.push(Arc::clone(&given));
                let timed_out = given.wait_for(&mut state, linger).timed_out();
                state.idle.retain(|idle| !Arc::ptr_eq(idle, &given));
                if timed_out && state.waiting.is_empty() {
                    state.threads -= 1;
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Barrier, mpsc};

    const MOST: usize = 64;
    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn idle_threads_end_and_no_job_is_lost_to_that() {
        let mut pool = Pool::with_threads_on_demand("test", 1);
        pool.linger = Duration::ZERO;
        let (sender, receiver) = mpsc::channel();
        for n in 0..200 {
            let sender = sender.clone();
            pool.run(move || sender.send(n).unwrap());
            assert_eq!(receiver.recv_timeout(LONG), Ok(n));
        }
        let begun = std::time::Instant::now();
        while pool.shared.state.lock().threads > 0 {
            assert!(begun.elapsed() < LONG, "a thread stays");
            std::thread::yield_now();
        }
    }

    #[test]
    fn as_many_jobs_run_at_once_as_there_are() {
        let pool = Pool::start("test", MOST).unwrap();
        let meeting = Arc::new(Barrier::new(MOST));
        let (tell, told) = mpsc::channel();
        for _ in 0..2 * MOST {
            let meeting = Arc::clone(&meeting);
            let tell = tell.clone();
            pool.run(move || tell.send(meeting.wait().is_leader()).unwrap());
        }
        let led = (0..2 * MOST).filter(|_| told.recv_timeout(LONG).unwrap()).count();
        assert_eq!(led, 2, "each half had met");
        assert_eq!(pool.shared.state.lock().threads, MOST, "and no more are started than that");
    }

    #[test]
    fn single_jobs_keep_only_one_thread_from_ending() {
        let pool = Pool::start("test", MOST).unwrap();
        let meeting = Arc::new(Barrier::new(4));
        for _ in 0..4 {
            let meeting = Arc::clone(&meeting);
            pool.run(move || _ = meeting.wait());
        }
        let next_thread = || {
            pool.wait_for_submitted_jobs(LONG);
            let (tell, told) = mpsc::channel();
            pool.run(move || tell.send(std::thread::current().id()).unwrap());
            told.recv_timeout(LONG).unwrap()
        };
        assert_eq!(next_thread(), next_thread());
    }

    #[test]
    fn a_job_queues_only_behind_its_own_tenants_jobs_of_its_kind() {
        let pool = Pool::start("test", 1).unwrap();
        let (open, gate) = mpsc::channel::<()>();
        let (tell, told) = mpsc::channel();
        let run = |tenant, work, name| {
            let tell = tell.clone();
            pool.run_for_tenant(Some(tenant), work, move || tell.send(name).unwrap());
        };
        pool.run_for_tenant(Some(TenantNumber(1)), PoolJobKind::Change, move || _ = gate.recv());
        run(TenantNumber(1), PoolJobKind::Change, "second");
        run(TenantNumber(1), PoolJobKind::Change, "third");
        for (tenant, work) in [
            (2, PoolJobKind::Change),
            (1, PoolJobKind::Load),
            (1, PoolJobKind::Lookup),
            (1, PoolJobKind::Name),
        ] {
            run(TenantNumber(tenant), work, "other");
            assert_eq!(told.recv_timeout(LONG), Ok("other"));
        }
        drop(open);
        pool.wait_for_submitted_jobs(LONG);
        assert_eq!(Vec::from_iter(told.try_iter()), ["second", "third"]);
        assert_eq!(pool.running_job_count(PoolJobKind::Change), 0);
    }

    #[test]
    fn what_was_given_before_is_done_once_it_is_settled() {
        let pool = Pool::start("test", MOST).unwrap();
        let (open, gate) = mpsc::channel::<()>();
        pool.run(move || assert!(gate.recv().is_err()));
        pool.wait_for_submitted_jobs(Duration::from_millis(1));
        assert_eq!(pool.shared.state.lock().unfinished.len(), 1, "it is cut off, and goes on");
        let (finish, last) = mpsc::channel::<()>();
        drop(open);
        pool.wait_for_submitted_jobs(LONG);
        pool.run(move || assert!(last.recv().is_err()));
        assert_eq!(pool.shared.state.lock().unfinished.len(), 1, "nobody waits for what comes later");
        drop(finish);
    }

    #[test]
    fn what_a_job_gives_away_is_settled_with_it() {
        let pool = Arc::new(Pool::start("test", MOST).unwrap());
        let (tell, told) = mpsc::channel();
        let (finish, last) = mpsc::channel::<()>();
        let again = Arc::clone(&pool);
        pool.run(move || {
            again.run(move || assert!(last.recv().is_err()));
            tell.send(()).unwrap();
        });
        told.recv_timeout(LONG).unwrap();
        assert_eq!(pool.shared.state.lock().arrivals, 1, "it is a part of the first");
        pool.wait_for_submitted_jobs(Duration::from_millis(1));
        assert!(!pool.shared.state.lock().unfinished.is_empty());
        drop(finish);
        pool.wait_for_submitted_jobs(LONG);
        assert!(pool.shared.state.lock().unfinished.is_empty());
    }
}
