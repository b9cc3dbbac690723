//! Submitted jobs, and the mailboxes that announce their ends.

use std::os::fd::{AsFd, AsRawFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use fencefs_client::Report;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::value::Value;
use crate::wait::{Owner, SIGNAL_CHECK_INTERVAL, duration};

/// The id, the results, which of them are failures, the bytes, the first error and the seconds.
pub(crate) type Outcome = (u64, Vec<bool>, Vec<bool>, u64, Option<String>, f64);

type Queue = fencefs_client::Mailbox<Arc<Slot>>;

/// Splits a report into its outcome and its buffers, which only a thread of Python's may release.
pub(crate) fn flatten(report: Report<Value>) -> (Outcome, Vec<Value>) {
    let done = report.completion;
    let error = done.error.map(|e| e.to_string());
    ((done.id, done.results, report.failed, report.bytes, error, done.elapsed.as_secs_f64()), done.buffers)
}

/// Where a job's outcome is kept.
#[derive(Default)]
pub(crate) struct Slot {
    state: Mutex<State>,
    ended: Condvar,
}

#[derive(Default)]
struct State {
    outcome: Option<Outcome>,
    buffers: Vec<Value>,
    /// The job's place in its cache's mailbox.
    ticket: u64,
    was_waited_for: bool,
    /// The mailboxes of the event loops that await the job.
    listeners: Vec<Arc<Queue>>,
}

impl Slot {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn end(self: &Arc<Self>, report: Report<Value>, completions: &Queue) {
        let mut state = self.lock();
        let (outcome, buffers) = flatten(report);
        (state.outcome, state.buffers) = (Some(outcome), buffers);
        state.ticket = completions.push(Arc::clone(self));
        state.listeners.drain(..).for_each(|listener| _ = listener.push(Arc::clone(self)));
        self.ended.notify_all();
    }

    /// Gives the caller its buffers back.
    fn release(&self) -> Option<Outcome> {
        let mut state = self.lock();
        let (outcome, buffers) = (state.outcome.clone(), std::mem::take(&mut state.buffers));
        // Releasing a buffer can run Python code.
        drop(state);
        drop(buffers);
        outcome
    }
}

/// The jobs of a cache that have ended and were not taken.
pub(crate) struct Completions(Mutex<Kept>);

enum Kept {
    Open(Arc<Queue>),
    Closed(Vec<Arc<Slot>>),
}

impl Completions {
    pub(crate) fn new() -> PyResult<Completions> {
        Ok(Completions(Mutex::new(Kept::Open(Arc::new(Queue::new()?)))))
    }

    fn lock(&self) -> MutexGuard<'_, Kept> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn queue(&self) -> PyResult<Arc<Queue>> {
        match &*self.lock() {
            Kept::Open(queue) => Ok(Arc::clone(queue)),
            Kept::Closed(_) => Err(closed()),
        }
    }

    pub(crate) fn fileno(&self) -> PyResult<i32> {
        Ok(self.queue()?.as_fd().as_raw_fd())
    }

    /// A job that ends here, and the function that ends it.
    pub(crate) fn new_job(&self) -> PyResult<(Job, impl FnOnce(Report<Value>) + Send + 'static)> {
        let (slot, queue) = (Arc::<Slot>::default(), self.queue()?);
        let job =
            Job { slot: Arc::clone(&slot), completions: Arc::downgrade(&queue), owner: Owner::current() };
        Ok((job, move |report| slot.end(report, &queue)))
    }

    pub(crate) fn take(&self) -> Vec<Outcome> {
        let slots = self.lock().take();
        slots.iter().filter(|slot| !slot.lock().was_waited_for).filter_map(|slot| slot.release()).collect()
    }

    /// Closes the descriptor and releases the buffers, but keeps the outcomes.
    pub(crate) fn close(&self) {
        let mut kept = self.lock();
        let slots = kept.take();
        *kept = Kept::Closed(slots.clone());
        drop(kept);
        slots.iter().for_each(|slot| drop(slot.release()));
    }
}

impl Kept {
    fn take(&mut self) -> Vec<Arc<Slot>> {
        match self {
            Kept::Open(queue) => queue.take(),
            Kept::Closed(slots) => std::mem::take(slots),
        }
    }
}

pub(crate) fn closed() -> PyErr {
    PyValueError::new_err("the cache is closed")
}

/// Tells an event loop which of the jobs that it awaits have ended.
#[pyclass(frozen, module = "fencefs._native")]
pub(crate) struct Mailbox(Arc<Queue>);

#[pymethods]
impl Mailbox {
    #[new]
    fn new() -> PyResult<Mailbox> {
        Ok(Mailbox(Arc::new(Queue::new()?)))
    }

    fn fileno(&self) -> i32 {
        self.0.as_fd().as_raw_fd()
    }

    fn take(&self) -> Vec<Outcome> {
        self.0.take().iter().filter_map(|slot| slot.release()).collect()
    }
}

#[pyclass(frozen, module = "fencefs._native")]
pub(crate) struct Job {
    slot: Arc<Slot>,
    completions: Weak<Queue>,
    owner: Owner,
}

#[pymethods]
impl Job {
    fn done(&self) -> PyResult<bool> {
        self.owner.check()?;
        Ok(self.slot.lock().outcome.is_some())
    }

    /// The outcome, or `None` after the timeout. The job is then no longer in its cache's mailbox.
    fn wait(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<Option<Outcome>> {
        let (start, timeout) = (
            Instant::now(),
            timeout.filter(|&seconds| seconds != f64::INFINITY).map_or(Ok(Duration::MAX), duration)?,
        );
        while !self.done()? {
            let Some(left) = timeout.checked_sub(start.elapsed()) else { return Ok(None) };
            let pause = left.min(SIGNAL_CHECK_INTERVAL);
            py.detach(|| {
                drop(
                    self.slot
                        .ended
                        .wait_timeout_while(self.slot.lock(), pause, |state| state.outcome.is_none()),
                )
            });
            py.check_signals()?;
        }
        let mut state = self.slot.lock();
        state.was_waited_for = true;
        self.completions.upgrade().inspect(|queue| drop(queue.remove(state.ticket)));
        drop(state);
        Ok(self.slot.release())
    }

    /// Announces the job's end in another mailbox too.
    fn notify(&self, mailbox: &Mailbox) -> PyResult<()> {
        self.owner.check()?;
        let mut state = self.slot.lock();
        if state.outcome.is_some() {
            mailbox.0.push(Arc::clone(&self.slot));
        } else {
            state.listeners.push(Arc::clone(&mailbox.0));
        }
        Ok(())
    }
}
