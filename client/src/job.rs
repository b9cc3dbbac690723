//! A batch of keys in progress: its buffers, the drives' answers so far, and who gets the results.

use std::io::{Error, Result};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::buffer::BufferLayout;
use crate::error::clone_error;
use crate::placement::{DrivePlacementInfo, KeyDriveHints, choose_drive};
use crate::plan::{DriveAnswer, JobKind, RoundOperation};
use crate::status::SubmissionTime;

/// The outcome of a job. The library no longer touches its buffers.
#[derive(Debug)]
pub struct Completion<B> {
    /// The number that [`Cache::start`](crate::Cache::start) returned.
    pub id: u64,
    /// For each key, whether it was put, loaded, found, deleted or touched.
    pub results: Vec<bool>,
    /// The request's buffers. The buffer of a miss may have been partly overwritten.
    pub buffers: Vec<B>,
    /// The first failure other than a plain miss, for a log.
    pub error: Option<Error>,
    /// The time from submission to completion.
    pub elapsed: Duration,
}

/// A [`Completion`] with details.
#[derive(Debug)]
#[non_exhaustive]
pub struct Report<B> {
    /// The results and the buffers.
    pub completion: Completion<B>,
    /// For each key, whether its result is false because of a failure rather than a miss.
    pub failed: Vec<bool>,
    /// The bytes that were read or written. An add of a key that was there writes none.
    pub bytes: u64,
}

pub(crate) type ReportCallback<B> = Box<dyn FnOnce(Report<B>) + Send>;

/// The drives, as a job sees them. No method blocks on a drive.
pub(crate) trait Dispatch<B>: Send + Sync {
    fn sites(&self) -> Vec<DrivePlacementInfo>;
    fn hints(&self) -> &KeyDriveHints;
    /// Starts `step` for `keys`, which is not empty, on a drive. Every key later gets an answer or is abandoned.
    fn dispatch(&self, drive: usize, step: RoundOperation, keys: Vec<JobKeyOnDrive<B>>);
}

pub(crate) struct KeyNameAndBufferLayout {
    pub(crate) name: String,
    pub(crate) shape: BufferLayout,
}

pub(crate) struct Job<B> {
    id: u64,
    kind: JobKind,
    submission: SubmissionTime,
    entries: Vec<KeyNameAndBufferLayout>,
    drives: Arc<dyn Dispatch<B>>,
    state: Mutex<JobState<B>>,
}

struct JobState<B> {
    keys: Vec<KeyState<B>>,
    /// The number of rounds begun, and the number of answers that the current round still waits for.
    rounds: usize,
    pending: usize,
    deliver: Option<ReportCallback<B>>,
}

struct KeyState<B> {
    /// Each drive's answer for this key.
    answers: Vec<DriveAnswer>,
    buffer: Option<B>,
    /// Whether a thread has taken the buffer for a system call.
    is_lent: bool,
    /// Whether this round asks a drive to store the key that was found to have no value of it.
    is_new_to_drive: bool,
    error: Option<Arc<Error>>,
}

impl<B> Job<B> {
    pub(crate) fn new(
        id: u64,
        kind: JobKind,
        entries: Vec<KeyNameAndBufferLayout>,
        buffers: Vec<B>,
        drives: Arc<dyn Dispatch<B>>,
        deliver: ReportCallback<B>,
    ) -> Arc<Job<B>> {
        let answers = vec![DriveAnswer::Unasked; drives.sites().len()];
        let mut buffers = buffers.into_iter();
        let key = |_| KeyState {
            answers: answers.clone(),
            buffer: buffers.next(),
            is_lent: false,
            is_new_to_drive: false,
            error: None,
        };
        let state = JobState {
            keys: entries.iter().map(key).collect(),
            rounds: 0,
            pending: 0,
            deliver: Some(deliver),
        };
        Arc::new(Job {
            id,
            kind,
            submission: SubmissionTime::now(),
            entries,
            drives,
            state: Mutex::new(state),
        })
    }

    /// Begins the next round, or completes the job if no drive is left to ask. No answer may be pending.
    pub(crate) fn begin_next_round_or_finish(self: &Arc<Self>) {
        let sites = self.drives.sites();
        let mut batches = vec![Vec::new(); sites.len()];
        let mut state = self.state.lock();
        let round =
            self.kind.plan_round(state.rounds, sites.len(), state.keys.iter().map(|key| &key.answers[..]));
        for (index, (entry, key)) in self.entries.iter().zip(&mut state.keys).enumerate() {
            if self.kind.is_key_outcome_final(&key.answers, round.step) {
                self.update_drive_hint(entry, key);
                continue;
            }
            let candidates = (0..sites.len()).filter(|&drive| round.candidates.contains(&key.answers[drive]));
            let asked: Vec<_> = if round.asks_all {
                candidates.collect()
            } else {
                // A put ignores the hint, because a new value belongs on its preferred drive.
                let hint = self.drives.hints().get(&entry.name).filter(|_| !self.kind.writes());
                choose_drive(&entry.name, &sites, &key.answers, hint, candidates).into_iter().collect()
            };
            for drive in asked {
                key.is_new_to_drive = self.kind == JobKind::Put && key.answers[drive] == DriveAnswer::Absent;
                key.answers[drive] = DriveAnswer::Pending;
                batches[drive].push(JobKeyOnDrive { job: Arc::clone(self), index, drive });
            }
        }
        state.rounds += 1;
        state.pending = batches.iter().map(Vec::len).sum();
        if state.pending == 0
            && let Some(deliver) = state.deliver.take()
        {
            let report = self.report(&mut state.keys);
            drop(state);
            return deliver(report);
        }
        drop(state);
        for (drive, keys) in batches.into_iter().enumerate().filter(|(_, keys)| !keys.is_empty()) {
            self.drives.dispatch(drive, round.step, keys);
        }
    }

    fn update_drive_hint(&self, entry: &KeyNameAndBufferLayout, key: &KeyState<B>) {
        let has_key = |&answer: &DriveAnswer| self.kind.has_succeeded(&[answer]);
        if !matches!(self.kind, JobKind::Delete | JobKind::BackgroundContains)
            && let Some(drive) = key.answers.iter().position(has_key)
        {
            self.drives.hints().set(&entry.name, drive);
        }
    }

    fn report(&self, keys: &mut [KeyState<B>]) -> Report<B> {
        let results: Vec<_> = keys.iter().map(|key| self.kind.has_succeeded(&key.answers)).collect();
        let errors =
            || keys.iter().zip(&results).map(|(key, result)| key.error.as_deref().filter(|_| !result));
        let failed = errors().map(|e| e.is_some()).collect();
        let error = errors().flatten().next().map(clone_error);
        let moved =
            keys.iter().zip(&self.entries).filter(|(key, _)| key.answers.contains(&DriveAnswer::Transferred));
        let bytes = moved.map(|(_, entry)| entry.shape.length as u64).sum();
        let buffers = keys.iter_mut().filter_map(|key| key.buffer.take()).collect();
        let elapsed = self.submission.elapsed();
        Report { completion: Completion { id: self.id, results, buffers, error, elapsed }, failed, bytes }
    }

    /// Gives up on the keys that wait for a drive and records `answer` for them, unless their buffer is in a system call.
    pub(crate) fn abandon_keys_on_drive(self: &Arc<Self>, drive: usize, answer: DriveAnswer, reason: Error) {
        self.answer(0..self.entries.len(), drive, answer, Some(Arc::new(reason)));
    }

    fn answer(
        self: &Arc<Self>,
        indices: std::ops::Range<usize>,
        drive: usize,
        answer: DriveAnswer,
        error: Option<Arc<Error>>,
    ) {
        let mut state = self.state.lock();
        let mut count = 0;
        for key in &mut state.keys[indices] {
            if key.answers[drive] == DriveAnswer::Pending && !key.is_lent {
                key.answers[drive] = match answer {
                    DriveAnswer::Failed if key.is_new_to_drive => DriveAnswer::FailedWithoutValue,
                    _ => answer,
                };
                key.error = error.clone().or(key.error.take());
                count += 1;
            }
        }
        state.pending -= count;
        if count > 0 && state.pending == 0 {
            drop(state);
            self.begin_next_round_or_finish();
        }
    }
}

/// One key of a job, on one drive.
pub(crate) struct JobKeyOnDrive<B> {
    job: Arc<Job<B>>,
    index: usize,
    drive: usize,
}

impl<B> Clone for JobKeyOnDrive<B> {
    fn clone(&self) -> Self {
        JobKeyOnDrive { job: Arc::clone(&self.job), ..*self }
    }
}

impl<B> JobKeyOnDrive<B> {
    pub(crate) fn name(&self) -> &str {
        &self.job.entries[self.index].name
    }

    pub(crate) fn buffer_layout(&self) -> BufferLayout {
        self.job.entries[self.index].shape
    }

    pub(crate) fn kind(&self) -> JobKind {
        self.job.kind
    }

    pub(crate) fn submission_time(&self) -> SubmissionTime {
        self.job.submission
    }

    pub(crate) fn is_answered(&self) -> bool {
        self.job.state.lock().keys[self.index].answers[self.drive] != DriveAnswer::Pending
    }

    /// Records the drive's result for this key, unless the job has already given up on it.
    pub(crate) fn answer(&self, result: Result<DriveAnswer>) {
        let (answer, error) = match result {
            Ok(answer) => (answer, None),
            Err(e) => (DriveAnswer::Failed, Some(Arc::new(e))),
        };
        self.job.answer(self.index..self.index + 1, self.drive, answer, error);
    }

    /// Gives up on this key and the job's other pending keys on the same drive, unless this key has an answer already.
    pub(crate) fn abandon_job_keys_on_drive(&self, answer: DriveAnswer, reason: Error) {
        if !self.is_answered() {
            self.job.abandon_keys_on_drive(self.drive, answer, reason);
        }
    }

    /// Runs `transfer` on the key's buffer. Fails if the job gave up on this drive: another drive may use the buffer.
    pub(crate) fn transfer_with_buffer<T>(&self, transfer: impl FnOnce(&mut B) -> Result<T>) -> Result<T> {
        let mut state = self.job.state.lock();
        let key = &mut state.keys[self.index];
        let Some(mut buffer) = key.buffer.take_if(|_| key.answers[self.drive] == DriveAnswer::Pending) else {
            return Err(abandoned_key_error());
        };
        key.is_lent = true;
        drop(state);
        let result = transfer(&mut buffer);
        let key = &mut self.job.state.lock().keys[self.index];
        (key.buffer, key.is_lent) = (Some(buffer), false);
        result
    }
}

/// The error that ends a drive's work on a key after its job gave up on it. No caller sees it, as the key has an answer.
pub(crate) fn abandoned_key_error() -> Error {
    Error::other("the key was abandoned")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use super::*;

    struct OneDrive(Sender<Vec<JobKeyOnDrive<u8>>>, KeyDriveHints);

    impl Dispatch<u8> for OneDrive {
        fn sites(&self) -> Vec<DrivePlacementInfo> {
            vec![DrivePlacementInfo::default()]
        }

        fn hints(&self) -> &KeyDriveHints {
            &self.1
        }

        fn dispatch(&self, _: usize, _: RoundOperation, keys: Vec<JobKeyOnDrive<u8>>) {
            self.0.send(keys).unwrap();
        }
    }

    #[test]
    fn an_abandoned_job_waits_for_a_lent_buffer_and_lends_no_other() {
        let (sender, done) = channel();
        let (drive, dispatched) = channel();
        let entries = (0..2)
            .map(|_| KeyNameAndBufferLayout { name: String::new(), shape: BufferLayout::default() })
            .collect();
        let deliver = Box::new(move |report| sender.send(report).unwrap());
        let job = Job::new(
            1,
            JobKind::Get,
            entries,
            vec![0, 0],
            Arc::new(OneDrive(drive, KeyDriveHints::new(1))),
            deliver,
        );
        job.begin_next_round_or_finish();
        let keys = dispatched.try_recv().unwrap();
        let moved = keys[0].transfer_with_buffer(|buffer| {
            job.abandon_keys_on_drive(0, DriveAnswer::Failed, Error::other("stalled"));
            assert!(done.try_recv().is_err());
            *buffer = 7;
            Ok(())
        });
        assert!(
            keys[1].transfer_with_buffer::<()>(|_| panic!("another drive may have this buffer")).is_err()
        );
        keys[0].answer(moved.map(|()| DriveAnswer::Transferred));
        let Report { completion, failed, .. } = done.try_recv().unwrap();
        assert_eq!(
            (completion.results, failed, completion.buffers),
            (vec![true, false], vec![false, true], vec![7, 0])
        );
    }
}
