//! A batch of keys in progress: its buffers, its results so far, and who gets them.

use std::io::{Error, Result};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::buffer::Shape;

/// The outcome of a job. The library no longer touches its buffers.
#[derive(Debug)]
pub struct Completion<B> {
    /// The number that [`Cache::submit`](crate::Cache::submit) returned.
    pub id: u64,
    /// For each key, whether it was stored, loaded or found.
    pub results: Vec<bool>,
    /// The request's buffers. That of a miss may have been partly overwritten.
    pub buffers: Vec<B>,
    /// The first failure other than a plain miss, for a log.
    pub error: Option<Error>,
    /// The time from submission to completion.
    pub elapsed: Duration,
}

pub(crate) type Deliver<B> = Box<dyn FnOnce(Completion<B>) + Send>;

pub(crate) struct Entry {
    pub(crate) name: String,
    pub(crate) drive: usize,
    pub(crate) shape: Shape,
}

pub(crate) struct Job<B> {
    id: u64,
    submitted: Instant,
    entries: Vec<Entry>,
    state: Mutex<State<B>>,
}

struct State<B> {
    /// A buffer is `None` while a thread moves its data. Lookups have no buffers.
    buffers: Vec<Option<B>>,
    results: Vec<Option<bool>>,
    unanswered: usize,
    error: Option<Error>,
    deliver: Option<Deliver<B>>,
}

impl<B> Job<B> {
    pub(crate) fn new(id: u64, entries: Vec<Entry>, buffers: Vec<B>, deliver: Deliver<B>) -> Arc<Job<B>> {
        let state = State {
            buffers: buffers.into_iter().map(Some).collect(),
            results: vec![None; entries.len()],
            unanswered: entries.len(),
            error: None,
            deliver: Some(deliver),
        };
        Arc::new(Job { id, submitted: Instant::now(), entries, state: Mutex::new(state) })
    }

    /// The keys of one drive, in the caller's order.
    pub(crate) fn keys_on(self: &Arc<Self>, drive: usize) -> Vec<Key<B>> {
        self.indices_on(drive).map(|index| Key { job: Arc::clone(self), index }).collect()
    }

    fn indices_on(&self, drive: usize) -> impl Iterator<Item = usize> {
        (0..self.entries.len()).filter(move |&index| self.entries[index].drive == drive)
    }

    pub(crate) fn waits_for(&self, drive: usize) -> bool {
        let state = self.state.lock();
        self.indices_on(drive).any(|index| state.results[index].is_none())
    }

    /// Fails the unanswered keys of a drive, except those whose buffer is in a system call.
    pub(crate) fn abandon(&self, drive: usize, reason: Error) {
        self.update(|state| {
            let mut reason = Some(reason);
            for index in self.indices_on(drive) {
                if state.results[index].is_none() && !matches!(state.buffers.get(index), Some(None)) {
                    state.answer(index, reason.take().map_or(Ok(false), Err));
                }
            }
        });
    }

    /// Completes a job that has no keys.
    pub(crate) fn complete_if_empty(&self) {
        self.update(|_| ());
    }

    /// Changes the state, and delivers the completion once every key is answered.
    fn update(&self, change: impl FnOnce(&mut State<B>)) {
        let mut state = self.state.lock();
        change(&mut state);
        if state.unanswered > 0 {
            return;
        }
        let Some(deliver) = state.deliver.take() else { return };
        let completion = Completion {
            id: self.id,
            results: state.results.iter().map(|result| *result == Some(true)).collect(),
            buffers: state.buffers.drain(..).flatten().collect(),
            error: state.error.take(),
            elapsed: self.submitted.elapsed(),
        };
        drop(state);
        deliver(completion);
    }
}

impl<B> State<B> {
    fn answer(&mut self, index: usize, result: Result<bool>) {
        if self.results[index].is_some() {
            return;
        }
        self.results[index] = Some(matches!(result, Ok(true)));
        self.unanswered -= 1;
        self.error = self.error.take().or(result.err());
    }
}

/// One key of a job.
pub(crate) struct Key<B> {
    job: Arc<Job<B>>,
    index: usize,
}

impl<B> Clone for Key<B> {
    fn clone(&self) -> Self {
        Key { job: Arc::clone(&self.job), index: self.index }
    }
}

impl<B> Key<B> {
    pub(crate) fn name(&self) -> &str {
        &self.job.entries[self.index].name
    }

    pub(crate) fn shape(&self) -> Shape {
        self.job.entries[self.index].shape
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.job.state.lock().results[self.index].is_some()
    }

    /// Sets the key's result, unless it was abandoned.
    pub(crate) fn answer(&self, result: Result<bool>) {
        self.job.update(|state| state.answer(self.index, result));
    }

    /// Abandons this key and the job's other keys on the same drive.
    pub(crate) fn abandon_all(&self, reason: Error) {
        self.job.abandon(self.job.entries[self.index].drive, reason);
    }

    /// Lends the buffer to `transfer`. Returns false without a call if the key was abandoned: the buffer may be in other use.
    pub(crate) fn transfer(&self, transfer: impl FnOnce(&mut B) -> Result<()>) -> Result<bool> {
        let lent = {
            let mut state = self.job.state.lock();
            if state.results[self.index].is_none() { state.buffers[self.index].take() } else { None }
        };
        let Some(mut buffer) = lent else { return Ok(false) };
        let result = transfer(&mut buffer);
        self.job.state.lock().buffers[self.index] = Some(buffer);
        result.map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_abandoned_job_waits_for_a_lent_buffer_and_lends_no_other() {
        let (sender, done) = std::sync::mpsc::channel();
        let entries = (0..2).map(|_| Entry { name: String::new(), drive: 0, shape: Shape::default() });
        let job = Job::new(1, entries.collect(), vec![0, 0], Box::new(move |c| sender.send(c).unwrap()));
        let keys = job.keys_on(0);
        let moved = keys[0].transfer(|buffer| {
            job.abandon(0, Error::other("stalled"));
            assert!(done.try_recv().is_err());
            *buffer = 7;
            Ok(())
        });
        keys[0].answer(moved);
        assert!(!keys[1].transfer(|_| panic!("the caller has this buffer back")).unwrap());
        let completion = done.try_recv().unwrap();
        assert_eq!((completion.results, completion.buffers), (vec![true, false], vec![7, 0]));
    }
}
