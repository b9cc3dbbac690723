//! Runs a list of jobs on several threads (`Walkers`), and returns the results in the jobs' order, or the first error.
//! Once a job has failed, the others stop early.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc;

use super::walkers::{Walker, Walkers};
use crate::error::Result;

/// A running job's handle for reporting progress and for learning that it should stop.
pub(in crate::store) struct JobReporter<'a, T> {
    walker: &'a Walker<'a>,
    failed: &'a AtomicBool,
    sender: &'a mpsc::Sender<JobEvent<T>>,
}

enum JobEvent<T> {
    /// A job has found this many more items.
    Found(u64),
    /// The job with this index has ended.
    Done(usize, Result<T>),
}

impl<T> JobReporter<'_, T> {
    /// Returns whether the job should stop, because another job failed or the store is closing. Call it
    /// before each step.
    pub(in crate::store) fn is_over(&self) -> bool {
        self.failed.load(Ordering::Relaxed) || self.walker.go_on().is_err()
    }

    /// Adds `n` items to the progress count.
    pub(in crate::store) fn found(&self, n: u64) {
        // The send cannot fail, because the receiver outlives every sender.
        drop(self.sender.send(JobEvent::Found(n)));
    }
}

/// Runs `work` on each job. `progress` is called only on the calling thread, with a count that only grows.
pub(in crate::store) fn run<J: Sync, T: Send>(
    walkers: &Walkers<'_>,
    jobs: &[J],
    work: impl Fn(&J, &JobReporter<'_, T>) -> Result<T> + Sync,
    progress: &mut dyn FnMut(u64),
) -> Result<Vec<T>> {
    let (sender, receiver) = mpsc::channel();
    let (failed, next) = (AtomicBool::new(false), AtomicUsize::new(0));
    let over = || failed.load(Ordering::Relaxed) || next.load(Ordering::Relaxed) >= jobs.len();
    let each = |walker: &mut Walker<'_>| {
        loop {
            walker.yield_to_foreground(over);
            if over() {
                return;
            }
            let number = next.fetch_add(1, Ordering::Relaxed);
            let Some(job) = jobs.get(number) else { return };
            let done = work(job, &JobReporter { walker, failed: &failed, sender: &sender });
            // A job that was stopped early has an incomplete result, so it counts as failed.
            let done = done.and_then(|result| walker.go_on().map(|()| result));
            if done.is_err() {
                failed.store(true, Ordering::Relaxed);
            }
            drop(sender.send(JobEvent::Done(number, done)));
        }
    };
    let mut results: Vec<Option<T>> = jobs.iter().map(|_| None).collect();
    let (mut first, mut count, mut left) = (None, 0, jobs.len());
    let listen = || {
        while left > 0
            && first.is_none()
            && let Ok(event) = receiver.recv()
        {
            match event {
                JobEvent::Found(n) => {
                    count += n;
                    progress(count);
                }
                JobEvent::Done(number, Ok(result)) => {
                    results[number] = Some(result);
                    left -= 1;
                }
                JobEvent::Done(_, Err(e)) => first = Some(e),
            }
        }
    };
    walkers.run_beside(each, listen);
    match first {
        Some(e) => Err(e),
        None => Ok(results.into_iter().flatten().collect()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::{Error, Kind};

    #[test]
    fn results_come_in_the_jobs_order_and_an_error_ends_all() {
        let jobs: Vec<u64> = (0..100).collect();
        let mut counted = 0;
        let work = |job: &u64, reporter: &JobReporter<'_, u64>| {
            reporter.found(1);
            Ok(job * 2)
        };
        let stop = AtomicBool::new(false);
        let three = Walkers::alone(3, &stop);
        let done = run(&three, &jobs, work, &mut |n| counted = n).unwrap();
        assert_eq!(done, jobs.iter().map(|n| n * 2).collect::<Vec<_>>());
        assert_eq!(counted, 100);
        let fails = |job: &u64, _: &JobReporter<'_, ()>| match job {
            7 => Err(Error::new(Kind::Corrupt, "seven")),
            _ => Ok(()),
        };
        assert_eq!(run(&three, &jobs, fails, &mut |_| {}).unwrap_err().to_string(), "seven");
        assert!(run(&three, &[], work, &mut |_| {}).unwrap().is_empty());
        stop.store(true, Ordering::Relaxed);
        assert_eq!(run(&three, &jobs, work, &mut |_| {}).unwrap_err().kind(), Kind::Busy);
    }
}
