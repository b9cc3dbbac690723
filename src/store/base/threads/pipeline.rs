//! Runs jobs on several threads, and returns their results in the order of the jobs. The calling thread creates the jobs
//! and consumes the results, so it does all the I/O.

use std::sync::mpsc;

use crate::config::limits;
use crate::error::{Error, Kind, Result};

/// Fewer keys than this are not worth a thread.
const MIN_KEYS_PER_THREAD: u64 = 1 << 14;
/// The most jobs that are given to one thread at a time, counting the job that it is running.
const MAX_JOBS_QUEUED_PER_THREAD: usize = 2;

/// How many threads to start for work on this many keys. 0 means that the calling thread does all the work.
pub(in crate::store) fn thread_count_for_key_count(keys: u64) -> usize {
    let processors = || std::thread::available_parallelism().map_or(1, |n| n.get());
    if keys < MIN_KEYS_PER_THREAD { 0 } else { processors().min(limits::START_THREADS) }
}

/// Runs `work` on each job that `next_job` returns, on up to `threads` threads, and passes the results to `take` in the
/// order of their jobs. Stops at the first error, and returns it.
pub(in crate::store) fn run_parallel_in_order<J: Send, T: Send>(
    threads: usize,
    mut next_job: impl FnMut() -> Result<Option<J>>,
    work: impl Fn(J) -> Result<T> + Sync,
    mut take: impl FnMut(T) -> Result<()>,
) -> Result<()> {
    std::thread::scope(|scope| {
        let work = &work;
        let spawn = |_| {
            let (give, jobs) = mpsc::channel();
            let (finished, results) = mpsc::channel();
            let run = move || _ = jobs.into_iter().try_for_each(|job| finished.send(work(job)));
            std::thread::Builder::new().name("fencefs-walk".into()).spawn_scoped(scope, run).ok()?;
            Some((give, results))
        };
        let workers: Vec<_> = (0..threads).filter_map(spawn).collect();
        let lost = || Error::new(Kind::Invalid, "a thread of fencefs panicked; please report this bug");
        let result_of = |job: usize| workers[job % workers.len()].1.recv().map_err(|_| lost())?;
        let mut given = 0;
        let mut taken = 0;
        while let Some(job) = next_job()? {
            if workers.is_empty() {
                take(work(job)?)?;
                continue;
            }
            if given - taken == MAX_JOBS_QUEUED_PER_THREAD * workers.len() {
                take(result_of(taken)?)?;
                taken += 1;
            }
            workers[given % workers.len()].0.send(job).map_err(|_| lost())?;
            given += 1;
        }
        (taken..given).try_for_each(|job| take(result_of(job)?))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_come_in_order_up_to_the_first_error() {
        for (threads, failing, expected) in [(0, 100, 100), (3, 100, 100), (0, 41, 41), (3, 41, 41)] {
            let mut jobs = 0..100;
            let mut results = Vec::new();
            let work = |job| if job == failing { Err(Error::new(Kind::Corrupt, "bad")) } else { Ok(job) };
            let take = |result| {
                results.push(result);
                Ok(())
            };
            let done = run_parallel_in_order(threads, || Ok(jobs.next()), work, take);
            assert_eq!((done.is_ok(), results), (failing == 100, (0..expected).collect()));
        }
    }
}
