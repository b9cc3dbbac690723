//! The threads beside the event loop: pools for operations that may take long.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::error::Result;
use crate::sync::spawn;

/// Most threads that wait for the disk. Each program that does holds one.
pub(crate) const MOST: usize = 64;

/// How long a thread waits for another job before it ends.
const LINGER: Duration = Duration::from_secs(10);

/// Something to run on the pool.
pub(crate) type Job = Box<dyn FnOnce() + Send>;

/// Threads that begin jobs in order of arrival: as many as were needed at once lately, up to a number.
pub(crate) struct Pool {
    name: String,
    /// One thread stays at rest.
    has_resident: bool,
    most: usize,
    linger: Duration,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    given: Condvar,
    done: Condvar,
}

#[derive(Default)]
struct State {
    /// By order of arrival.
    waiting: VecDeque<Given>,
    shares: BTreeMap<u32, Share>,
    arrivals: u64,
    /// Those that wait or run, with what they have given away.
    unfinished: BTreeMap<u64, usize>,
    threads: usize,
    idle: usize,
    ended: bool,
}

struct Given {
    number: u64,
    owner: Option<u32>,
    job: Job,
}

/// The jobs of one owner.
#[derive(Default)]
struct Share {
    /// How many run, or wait for a thread.
    admitted: usize,
    /// Those beyond the owner's share.
    held: VecDeque<Given>,
}

impl State {
    /// Passes the place of a finished job to its owner's next one, which queues behind those of other owners.
    fn pass_on(&mut self, owner: u32) {
        let Some(share) = self.shares.get_mut(&owner) else { return };
        match share.held.pop_front() {
            Some(next) => self.waiting.push_back(next),
            None if share.admitted > 1 => share.admitted -= 1,
            None => _ = self.shares.remove(&owner),
        }
    }
}

thread_local! {
    /// What this thread is at: which pool's job, and its number.
    static AT: Cell<Option<(*const Shared, u64)>> = const { Cell::new(None) };
}

impl Pool {
    /// A pool that keeps one thread, so that its jobs never run on the caller's.
    pub(crate) fn start(name: &str, most: usize) -> Result<Pool> {
        let mut pool = Pool::on_demand(name, most);
        pool.has_resident = true;
        pool.shared.state.lock().threads = 1;
        pool.spawn(1, Duration::MAX)?;
        Ok(pool)
    }

    /// A pool without a thread at rest. If it cannot start one, the caller of [`Pool::run`] runs the job.
    pub(crate) fn on_demand(name: &str, most: usize) -> Pool {
        Pool { name: name.to_owned(), has_resident: false, most, linger: LINGER, shared: Arc::default() }
    }

    /// Starts a thread that is counted already.
    fn spawn(&self, number: usize, linger: Duration) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        spawn(&format!("{}-{number}", self.name), move || shared.work(linger))
    }

    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) {
        self.run_for(None, job);
    }

    /// Runs a job. The jobs of one owner get at most half of the threads.
    pub(crate) fn run_for(&self, owner: Option<u32>, job: impl FnOnce() + Send + 'static) {
        let mut state = self.shared.state.lock();
        // What a job of this pool gives away is a part of it.
        let above = AT.get().filter(|(pool, _)| *pool == Arc::as_ptr(&self.shared)).map(|(_, number)| number);
        let number = above.unwrap_or_else(|| {
            state.arrivals += 1;
            state.arrivals
        });
        *state.unfinished.entry(number).or_default() += 1;
        let given = Given { number, owner, job: Box::new(job) };
        if let Some(share) = owner.map(|owner| state.shares.entry(owner).or_default()) {
            if share.admitted >= self.most.div_ceil(2) {
                return share.held.push_back(given);
            }
            share.admitted += 1;
        }
        state.waiting.push_back(given);
        let is_short = state.waiting.len() > state.idle && state.threads < self.most;
        state.threads += usize::from(is_short);
        let threads = state.threads;
        drop(state);
        self.shared.given.notify_one();
        if is_short && let Err(e) = self.spawn(threads, self.linger) {
            log::warn!("cannot start another worker thread, so requests are queued: {e}");
            if self.has_resident {
                self.shared.state.lock().threads -= 1;
            } else {
                self.shared.work(Duration::ZERO);
            }
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.shared.state.lock().unfinished.is_empty()
    }

    /// Waits until every job of before is done, at most `wait`.
    pub(crate) fn settle(&self, wait: Duration) {
        let mut state = self.shared.state.lock();
        let last = state.arrivals;
        let is_unsettled =
            |state: &mut State| state.unfinished.first_key_value().is_some_and(|(first, _)| *first <= last);
        if self.shared.done.wait_while_for(&mut state, is_unsettled, wait).timed_out() {
            log::warn!("gave up after {wait:?} on requests that are still running");
        }
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        self.shared.state.lock().ended = true;
        self.shared.given.notify_all();
    }
}

impl Shared {
    /// Runs jobs until none has come for `linger`.
    fn work(&self, linger: Duration) {
        let mut state = self.state.lock();
        loop {
            if let Some(Given { number, owner, job }) = state.waiting.pop_front() {
                drop(state);
                let outer = AT.replace(Some((self, number)));
                job();
                AT.set(outer);
                state = self.state.lock();
                if let Some(owner) = owner {
                    state.pass_on(owner);
                }
                let parts = state.unfinished.entry(number).or_insert(1);
                *parts -= 1;
                if *parts == 0 {
                    state.unfinished.remove(&number);
                    self.done.notify_all();
                }
            } else if state.ended {
                return;
            } else {
                state.idle += 1;
                let timed_out = self.given.wait_for(&mut state, linger).timed_out();
                state.idle -= 1;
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

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn idle_threads_end_and_no_job_is_lost_to_that() {
        let mut pool = Pool::on_demand("test", 1);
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
        let (meeting, (tell, told)) = (Arc::new(Barrier::new(MOST)), mpsc::channel());
        for _ in 0..2 * MOST {
            let (meeting, tell) = (Arc::clone(&meeting), tell.clone());
            pool.run(move || tell.send(meeting.wait().is_leader()).unwrap());
        }
        let led = (0..2 * MOST).filter(|_| told.recv_timeout(LONG).unwrap()).count();
        assert_eq!(led, 2, "each half had met");
        assert_eq!(pool.shared.state.lock().threads, MOST, "and no more are started than that");
    }

    #[test]
    fn an_owner_gets_half_of_the_threads_and_its_other_jobs_follow_in_order() {
        let pool = Pool::start("test", 2).unwrap();
        let (open, gate) = mpsc::channel::<()>();
        let (tell, told) = mpsc::channel();
        pool.run_for(Some(1), move || _ = gate.recv());
        for (owner, name) in [(1, "second"), (1, "third"), (2, "other")] {
            let tell = tell.clone();
            pool.run_for(Some(owner), move || tell.send(name).unwrap());
        }
        assert_eq!(told.recv_timeout(LONG), Ok("other"));
        drop(open);
        pool.settle(LONG);
        assert_eq!(Vec::from_iter(told.try_iter()), ["second", "third"]);
        assert!(pool.shared.state.lock().shares.is_empty());
    }

    #[test]
    fn what_was_given_before_is_done_once_it_is_settled() {
        let pool = Pool::start("test", MOST).unwrap();
        let (open, gate) = mpsc::channel::<()>();
        pool.run(move || assert!(gate.recv().is_err()));
        pool.settle(Duration::from_millis(1));
        assert_eq!(pool.shared.state.lock().unfinished.len(), 1, "it is cut off, and goes on");
        let (finish, last) = mpsc::channel::<()>();
        drop(open);
        pool.settle(LONG);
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
        pool.settle(Duration::from_millis(1));
        assert!(!pool.shared.state.lock().unfinished.is_empty());
        drop(finish);
        pool.settle(LONG);
        assert!(pool.shared.state.lock().unfinished.is_empty());
    }
}
