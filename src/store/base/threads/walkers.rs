//! Shares the jobs of a long walk over the store among threads that yield to clients.
//!
//! Each thread yields the processor between steps. In a walk that deletes, one thread always runs, and the others run
//! only while no client uses the store. The reason is the filesystem's journal: two threads that delete at once delay
//! every other change, while a single thread does not. The threads keep their normal priority, because with a lower one a
//! walk takes four times as long as `rm -rf` on a busy machine, and no request gets faster.
//!
//! The threads often wait for each other in the filesystem, so processors are kept from sleeping during the walk. Without
//! that, a removal took 50 % longer on machines that wake a processor slowly.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{OnceLock, mpsc};

use super::yielder::RateLimitedCpuYielder;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::os;
use crate::store::counters::Counters;

/// The settings of a walk over the store: its threads, and how they yield to clients.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct ParallelWalkSettings<'a> {
    /// The most threads to use.
    threads: usize,
    /// Set to stop the walk early.
    stop: &'a AtomicBool,
    /// If set, all threads but one pause while these counters show that clients are using the store.
    foreground: Option<&'a Counters>,
    /// The threads do not yield the processor between steps.
    never_yields: bool,
    /// Whether the CPUs are kept out of their sleep states while the parallel walk runs.
    awake: bool,
}

/// One thread of a walk.
#[derive(Debug)]
pub(in crate::store) struct WalkThread<'a> {
    stop: &'a AtomicBool,
    foreground: Option<&'a Counters>,
    uses: u64,
    /// `None` if the thread never yields the processor.
    yielder: Option<RateLimitedCpuYielder>,
    /// Set when an error has ended the whole walk.
    has_failed: &'a AtomicBool,
    /// Carries the counts of found items to the thread that reports progress.
    counts: mpsc::Sender<u64>,
}

impl<'a> ParallelWalkSettings<'a> {
    /// Creates a walk with up to `most` threads that do not pause for clients.
    pub(in crate::store) fn without_pausing_for_clients(
        most: usize,
        stop: &'a AtomicBool,
    ) -> ParallelWalkSettings<'a> {
        ParallelWalkSettings {
            threads: thread_count_capped_by_cpus(most),
            stop,
            foreground: None,
            never_yields: false,
            awake: false,
        }
    }

    /// Creates a walk of `jobs` short jobs that mostly wait for the disk, so it has more threads than there are processors.
    pub(in crate::store) fn for_disk_bound_jobs(
        jobs: usize,
        stop: &'a AtomicBool,
    ) -> ParallelWalkSettings<'a> {
        ParallelWalkSettings {
            threads: jobs.min(limits::MAX_DISK_BOUND_WALK_THREADS),
            ..ParallelWalkSettings::without_pausing_for_clients(1, stop)
        }
    }

    /// Makes all threads but one pause while `counters` show that clients use the store.
    pub(in crate::store) fn pausing_for_clients(self, counters: &'a Counters) -> ParallelWalkSettings<'a> {
        ParallelWalkSettings { foreground: Some(counters), ..self }
    }

    /// Sets whether the processors are kept from sleeping during the walk.
    pub(in crate::store) fn keeping_processors_awake(self, awake: bool) -> ParallelWalkSettings<'a> {
        ParallelWalkSettings { awake, ..self }
    }

    /// Limits the walk to `threads` threads, and at least one.
    pub(in crate::store) fn with_max_threads(self, threads: usize) -> ParallelWalkSettings<'a> {
        ParallelWalkSettings { threads: self.threads.min(threads.max(1)), ..self }
    }

    /// Makes the walk run at full speed, because a user waits for it: all threads, no pauses and no yields.
    /// On a busy machine each yield would cost milliseconds.
    pub(in crate::store) fn at_full_speed(self) -> ParallelWalkSettings<'a> {
        let threads = thread_count_capped_by_cpus(limits::START_THREADS);
        ParallelWalkSettings { threads, foreground: None, never_yields: true, ..self }
    }

    /// Runs `work` on each job. After an error it goes on with the other jobs, and then returns the first error.
    pub(in crate::store) fn for_each<J: Sync>(
        &self,
        jobs: &[J],
        work: impl Fn(&J, &WalkThread<'_>) -> Result<()> + Sync,
    ) -> Result<()> {
        self.distribute_indices_over_threads(
            jobs.len(),
            |number, walker| work(&jobs[number], walker),
            &mut |_| {},
        )
    }

    /// Runs `work` on each job, and returns the results in the jobs' order. The first error ends the walk. `progress` is
    /// called only on the calling thread, with a count that only grows.
    pub(in crate::store) fn map<J: Sync, T: Send + Sync>(
        &self,
        jobs: &[J],
        work: impl Fn(&J, &WalkThread<'_>) -> Result<T> + Sync,
        progress: &mut dyn FnMut(u64),
    ) -> Result<Vec<T>> {
        let results: Vec<OnceLock<T>> = jobs.iter().map(|_| OnceLock::new()).collect();
        let keep = |number: usize, walker: &WalkThread<'_>| {
            let done = work(&jobs[number], walker).and_then(|result| {
                results[number].get_or_init(|| result);
                // A job that was stopped early has an incomplete result, so it counts as failed.
                walker.yield_and_check_not_stopped()
            });
            done.inspect_err(|_| walker.has_failed.store(true, Ordering::Relaxed))
        };
        self.distribute_indices_over_threads(jobs.len(), keep, progress)?;
        Ok(results.into_iter().filter_map(OnceLock::into_inner).collect())
    }

    /// Gives each number below `count` to one of the threads, and returns the first error.
    fn distribute_indices_over_threads(
        &self,
        count: usize,
        work: impl Fn(usize, &WalkThread<'_>) -> Result<()> + Sync,
        progress: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let next = AtomicUsize::new(0);
        let first_error = OnceLock::new();
        let take_jobs = |walker: &mut WalkThread<'_>| {
            let has_failed = walker.has_failed;
            loop {
                walker.pause_while_clients_are_active(|| {
                    has_failed.load(Ordering::Relaxed) || next.load(Ordering::Relaxed) >= count
                });
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count || has_failed.load(Ordering::Relaxed) {
                    return;
                }
                if let Err(e) = work(number, walker) {
                    first_error.get_or_init(|| e);
                }
            }
        };
        self.run_on_every_thread(take_jobs, progress);
        first_error.into_inner().map_or(Ok(()), Err)
    }

    /// Runs `work` on each thread of the walk, and reports their progress until all have ended.
    fn run_on_every_thread(&self, work: impl Fn(&mut WalkThread<'_>) + Sync, progress: &mut dyn FnMut(u64)) {
        let _awake =
            (self.awake && os::process::has_few_processors()).then(os::process::keep_processors_awake);
        let work = &work;
        let has_failed = &AtomicBool::new(false);
        let (counts, received) = mpsc::channel();
        std::thread::scope(|scope| {
            let spawn = |number: &usize| {
                let mut walker = self.new_thread_state(*number, has_failed, counts.clone());
                let walk = move || work(&mut walker);
                std::thread::Builder::new().name("fencefs-walk".into()).spawn_scoped(scope, walk).is_ok()
            };
            if crate::step::is_single_threaded() || (0..self.threads).filter(spawn).count() == 0 {
                work(&mut self.new_thread_state(0, has_failed, counts.clone()));
            }
            drop(counts);
            let mut sum = 0;
            for count in received {
                sum += count;
                progress(sum);
            }
        });
    }

    /// Creates the state of the walk's thread with this number. Thread 0 never pauses for clients.
    fn new_thread_state(
        &self,
        number: usize,
        has_failed: &'a AtomicBool,
        counts: mpsc::Sender<u64>,
    ) -> WalkThread<'a> {
        let foreground = self.foreground.filter(|_| number > 0);
        let yielder = (!self.never_yields).then(RateLimitedCpuYielder::default);
        WalkThread { stop: self.stop, foreground, uses: 0, yielder, has_failed, counts }
    }
}

impl WalkThread<'_> {
    /// Yields the processor, then fails with [`Kind::Busy`] if the walk must stop. Call it before each step. Without the
    /// yield, a client could wait for the end of this thread's time slice, which takes longer than a put.
    pub(in crate::store) fn yield_and_check_not_stopped(&self) -> Result<()> {
        self.yielder.iter().for_each(RateLimitedCpuYielder::yield_if_due);
        self.check_not_stopped()
    }

    /// Fails with [`Kind::Busy`] if the walk must stop. It does not yield, so it suits very short steps.
    pub(in crate::store) fn check_not_stopped(&self) -> Result<()> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(Error::new(Kind::Busy, "the store is being closed"));
        }
        Ok(())
    }

    /// Returns whether a job of [`ParallelWalkSettings::map`] should stop, because another job failed or the store is
    /// closing. Call it before each step.
    pub(in crate::store) fn should_stop(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed) || self.yield_and_check_not_stopped().is_err()
    }

    /// Adds `n` items to the progress count.
    pub(in crate::store) fn add_progress(&self, n: u64) {
        // The send cannot fail, because the receiver outlives every sender.
        _ = self.counts.send(n);
    }

    /// Pauses this thread while clients use the store, or until `over` returns true. A thread that is exempt from pausing
    /// returns at once. Call it between jobs, never during one: no other thread could finish the paused thread's job.
    fn pause_while_clients_are_active(&mut self, over: impl Fn() -> bool) {
        while self.yield_and_check_not_stopped().is_ok() && !over() {
            let uses = self.foreground.map_or(0, |counters| counters.uses());
            if uses == std::mem::replace(&mut self.uses, uses) {
                return;
            }
            std::thread::sleep(limits::MAKE_WAY);
        }
    }
}

/// The number of threads for a walk: `most`, but no more than there are processors.
fn thread_count_capped_by_cpus(most: usize) -> usize {
    std::thread::available_parallelism().map_or(1, |n| n.get().min(most))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::sync::Mutex;

    #[test]
    fn results_come_in_the_jobs_order_and_an_error_ends_all() {
        let jobs: Vec<u64> = (0..100).collect();
        let mut counted = 0;
        let work = |job: &u64, walker: &WalkThread<'_>| {
            walker.add_progress(1);
            Ok(job * 2)
        };
        let stop = AtomicBool::new(false);
        let three = ParallelWalkSettings::without_pausing_for_clients(3, &stop);
        let done = three.map(&jobs, work, &mut |n| counted = n).unwrap();
        assert_eq!(done, jobs.iter().map(|n| n * 2).collect::<Vec<_>>());
        assert_eq!(counted, 100);
        let fails = |job: &u64, _: &WalkThread<'_>| match job {
            7 => Err(Error::new(Kind::Corrupt, "seven")),
            _ => Ok(()),
        };
        assert_eq!(three.map(&jobs, fails, &mut |_| {}).unwrap_err().to_string(), "seven");
        assert!(three.map(&[], work, &mut |_| {}).unwrap().is_empty());
        stop.store(true, Ordering::Relaxed);
        assert_eq!(three.map(&jobs, work, &mut |_| {}).unwrap_err().kind(), Kind::Busy);
    }

    #[test]
    fn one_goes_on_whatever_others_do_and_the_rest_make_way() {
        let stop = AtomicBool::new(false);
        let counters = Counters::default();
        let walkers =
            ParallelWalkSettings::without_pausing_for_clients(2, &stop).pausing_for_clients(&counters);
        let has_failed = AtomicBool::new(false);
        let [mut first, mut second] =
            [0, 1].map(|number| walkers.new_thread_state(number, &has_failed, mpsc::channel().0));
        let asked = std::cell::Cell::new(0);
        let never = || {
            asked.set(asked.get() + 1);
            false
        };
        second.pause_while_clients_are_active(never);
        counters.hits.fetch_add(1, Ordering::Relaxed);
        first.pause_while_clients_are_active(never);
        assert_eq!(asked.take(), 2, "neither waits");
        second.pause_while_clients_are_active(never);
        assert_eq!(asked.take(), 2, "it looks again after a pause");
        stop.store(true, Ordering::Relaxed);
        assert_eq!(first.yield_and_check_not_stopped().unwrap_err().kind(), Kind::Busy);
    }

    /// While clients use the store constantly, one thread does all jobs, and the paused thread exits when they are done.
    #[test]
    fn a_thread_that_makes_way_holds_no_job() {
        let stop = AtomicBool::new(false);
        let counters = Counters::default();
        let walkers = ParallelWalkSettings {
            threads: 2,
            stop: &stop,
            foreground: Some(&counters),
            never_yields: false,
            awake: false,
        };
        let next = AtomicUsize::new(0);
        let done = Mutex::new(BTreeSet::new());
        let work = |walker: &mut WalkThread<'_>| {
            loop {
                walker.pause_while_clients_are_active(|| {
                    counters.hits.fetch_add(1, Ordering::Relaxed);
                    next.load(Ordering::Relaxed) >= 100
                });
                let job = next.fetch_add(1, Ordering::Relaxed);
                if job >= 100 {
                    break;
                }
                assert!(walker.foreground.is_none(), "it was to make way");
                done.lock().insert(job);
            }
        };
        walkers.run_on_every_thread(work, &mut |_| {});
        assert_eq!(done.into_inner().len(), 100);
    }
}
