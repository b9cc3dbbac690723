//! Reads a drive's status on a thread of its own, and decides under which epoch a put is written.
//!
//! A put must not appear after a removal that was requested after its submission, and a submitter must not wait for the
//! daemon. The status is therefore read after the submission. Its epoch applies if this process knew it at the submission,
//! or if the removal that began it was requested earlier. The daemon refuses the put if the epoch changes afterwards.

use std::io::Result;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::directory::{Directory, Status};
use crate::error::copy;
use crate::health::{CallKind, Health};
use crate::pool::Pool;

/// A fleet's removal has another host's time, which is trusted only if the epoch was read this soon after the put.
const FLEET_WINDOW: Duration = Duration::from_millis(50);

/// A tenant that was cleared, deleted and forgotten looks new. That takes longer than this, so a put this recent is safe.
const NEW_TENANT_WINDOW: Duration = Duration::from_secs(1);

/// Misses trigger a read of the status at most this often. The status shows whether they come from a stand-in.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// When a job was submitted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Submission(Instant, SystemTime);

impl Submission {
    pub(crate) fn now() -> Submission {
        Submission(Instant::now(), SystemTime::now())
    }

    pub(crate) fn elapsed(self) -> Duration {
        self.0.elapsed()
    }

    /// The submission's wall-clock time. It is the earlier of two readings, in case the clock was set in between.
    fn wall_time(self) -> SystemTime {
        SystemTime::now().checked_sub(self.elapsed()).map_or(self.1, |time| time.min(self.1))
    }
}

pub(crate) struct StatusReader {
    shared: Arc<SharedReader>,
    thread: Pool,
}

struct SharedReader {
    directory: Arc<Directory>,
    health: Arc<Health>,
    state: Mutex<ReaderState>,
    answered: Condvar,
}

struct ReaderState {
    /// The last status that was read, and since when its epoch is known.
    known: Option<(Status, Instant)>,
    last_read: Result<()>,
    /// How many reads were requested, and how many of those are answered. One read answers all requests before it began.
    asked: u64,
    answered: u64,
    asked_at: Instant,
    /// When the read in progress was requested.
    reading_since: Option<Instant>,
}

impl StatusReader {
    pub(crate) fn new(directory: Arc<Directory>, health: Arc<Health>) -> Result<StatusReader> {
        let state = Mutex::new(ReaderState {
            known: None,
            last_read: Ok(()),
            asked: 0,
            answered: 0,
            asked_at: Instant::now(),
            reading_since: None,
        });
        let shared = Arc::new(SharedReader { directory, health, state, answered: Condvar::new() });
        Ok(StatusReader { shared, thread: Pool::new("fencefs-status", 1)? })
    }

    pub(crate) fn last_known(&self) -> Option<Status> {
        self.shared.state.lock().known.as_ref().map(|(status, _)| status.clone())
    }

    /// Requests a read of the status, without waiting for it.
    pub(crate) fn ask(&self) {
        let mut state = self.shared.state.lock();
        state.asked += 1;
        state.asked_at = Instant::now();
        if state.reading_since.is_none() {
            state.reading_since = Some(Instant::now());
            let shared = Arc::clone(&self.shared);
            self.thread.run(move || shared.read_until_answered());
        }
    }

    /// Requests a read of the status, unless the last request is recent.
    pub(crate) fn refresh(&self) {
        if self.shared.state.lock().asked_at.elapsed() >= REFRESH_INTERVAL {
            self.ask();
        }
    }

    /// Fails unless the store itself serves the mount now.
    pub(crate) fn require_store(&self) -> Result<()> {
        self.ask();
        self.wait(Duration::MAX);
        self.shared.state.lock().last_read.as_ref().map_err(copy).copied()
    }

    /// Waits for the reads that were asked for, until one has taken longer than `patience`.
    pub(crate) fn wait(&self, patience: Duration) {
        let mut state = self.shared.state.lock();
        let question = state.asked;
        while state.answered < question
            && let Some(left) = state.reading_since.and_then(|since| patience.checked_sub(since.elapsed()))
        {
            self.shared.answered.wait_for(&mut state, left);
        }
    }

    /// The status to write a put under, or `None` if a removal came after the put. `ask` was called at its submission.
    pub(crate) fn admit(&self, submission: Submission) -> Result<Option<Status>> {
        self.wait(Duration::MAX);
        let state = self.shared.state.lock();
        state.last_read.as_ref().map_err(copy)?;
        let (status, since) = state.known.clone().ok_or_else(|| self.shared.directory.no_answer())?;
        drop(state);
        let (Some(epoch @ 1..), Some(delay)) = (status.epoch, since.checked_duration_since(submission.0))
        else {
            return Ok(Some(status));
        };
        if !status.was_cleared && delay <= NEW_TENANT_WINDOW {
            return Ok(Some(status));
        }
        if status.is_fleet && delay > FLEET_WINDOW {
            return Ok(None);
        }
        let requested =
            self.shared.health.watch(CallKind::Metadata, || self.shared.directory.requested_by(epoch))?;
        Ok(requested.is_some_and(|time| time <= submission.wall_time()).then_some(status))
    }
}

impl SharedReader {
    fn read_until_answered(&self) {
        let mut state = self.state.lock();
        while state.answered < state.asked {
            let question = state.asked;
            let read = MutexGuard::unlocked(&mut state, || self.health.probe(|| self.directory.status()));
            state.last_read = read.map(|status| {
                let same = state
                    .known
                    .take()
                    .filter(|(old, _)| (old.identity, old.epoch) == (status.identity, status.epoch));
                state.known = Some((status, same.map_or_else(Instant::now, |(_, since)| since)));
            });
            state.answered = question;
            state.reading_since = (question < state.asked).then(Instant::now);
            self.answered.notify_all();
        }
    }
}
