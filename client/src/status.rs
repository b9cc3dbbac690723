//! Reads a drive's status on a thread of its own, and decides under which epoch a put is written.
//!
//! A put must not appear after a removal that was requested after its submission, and a submitter must not wait for the
//! daemon. The status is therefore read after the submission. Its epoch applies if this process knew it at the submission,
//! or if the removal that began it was requested earlier. The daemon refuses the put if the epoch changes afterwards.

use std::io::Result;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::directory::{DriveDirectory, DriveStatus};
use crate::error::clone_error;
use crate::health::{DriveHealth, SyscallKind};
use crate::pool::Pool;

/// Another host's timestamp of a removal is trusted only if the tenant's epoch was read within this time after the put.
const MAX_TIME_FROM_PUT_TO_EPOCH_READ: Duration = Duration::from_millis(50);

/// A put this recent trusts a status of "never cleared". It takes longer until a cleared, deleted tenant is forgotten.
const MAX_DELAY_TO_TRUST_NEVER_CLEARED: Duration = Duration::from_secs(1);

/// The least time between status reads that misses trigger. The status shows whether a stand-in store causes the misses.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// When a job was submitted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SubmissionTime(Instant, SystemTime);

impl SubmissionTime {
    pub(crate) fn now() -> SubmissionTime {
        SubmissionTime(Instant::now(), SystemTime::now())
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
    shared: Arc<SharedStatusReader>,
    thread: Pool,
}

struct SharedStatusReader {
    directory: Arc<DriveDirectory>,
    health: Arc<DriveHealth>,
    state: Mutex<StatusReaderState>,
    answered: Condvar,
}

struct StatusReaderState {
    /// The last status that was read, and since when its epoch is known.
    known: Option<(DriveStatus, Instant)>,
    last_read: Result<()>,
    /// How many reads were requested, and how many of those are answered. One read answers all requests before it began.
    asked: u64,
    answered: u64,
    asked_at: Instant,
    /// When the read in progress was requested.
    reading_since: Option<Instant>,
}

impl StatusReader {
    pub(crate) fn new(directory: Arc<DriveDirectory>, health: Arc<DriveHealth>) -> Result<StatusReader> {
        let state = Mutex::new(StatusReaderState {
            known: None,
            last_read: Ok(()),
            asked: 0,
            answered: 0,
            asked_at: Instant::now(),
            reading_since: None,
        });
        let shared = Arc::new(SharedStatusReader { directory, health, state, answered: Condvar::new() });
        Ok(StatusReader { shared, thread: Pool::new("fencefs-status", 1)? })
    }

    pub(crate) fn last_known(&self) -> Option<DriveStatus> {
        self.shared.state.lock().known.as_ref().map(|(status, _)| status.clone())
    }

    /// Requests a read of the status, without waiting for it.
    pub(crate) fn request_read(&self) {
        let mut state = self.shared.state.lock();
        state.asked += 1;
        state.asked_at = Instant::now();
        if state.reading_since.is_none() {
            state.reading_since = Some(Instant::now());
            let shared = Arc::clone(&self.shared);
            self.thread.run(move || shared.serve_read_requests());
        }
    }

    /// Requests a read of the status, unless the last request is recent.
    pub(crate) fn request_read_unless_recent(&self) {
        if self.shared.state.lock().asked_at.elapsed() >= REFRESH_INTERVAL {
            self.request_read();
        }
    }

    /// Reads the status, and fails unless the real store, and not a stand-in, serves the mount now.
    pub(crate) fn require_real_store_serving(&self) -> Result<()> {
        self.request_read();
        self.wait_for_requested_reads(Duration::MAX);
        self.shared.state.lock().last_read.as_ref().map_err(clone_error).copied()
    }

    /// Waits for the reads that were asked for, until one has taken longer than `patience`.
    pub(crate) fn wait_for_requested_reads(&self, patience: Duration) {
        let mut state = self.shared.state.lock();
        let question = state.asked;
        while state.answered < question
            && let Some(left) = state.reading_since.and_then(|since| patience.checked_sub(since.elapsed()))
        {
            self.shared.answered.wait_for(&mut state, left);
        }
    }

    /// The status whose epoch a put must use, or `None` if a removal may have followed the put's submission. The caller has
    /// called `request_read` at the submission.
    pub(crate) fn status_unless_cleared_since(
        &self,
        submission: SubmissionTime,
    ) -> Result<Option<DriveStatus>> {
        self.wait_for_requested_reads(Duration::MAX);
        let state = self.shared.state.lock();
        state.last_read.as_ref().map_err(clone_error)?;
        let (status, since) = state.known.clone().ok_or_else(|| self.shared.directory.no_answer_error())?;
        drop(state);
        let (Some(epoch @ 1..), Some(delay)) = (status.epoch, since.checked_duration_since(submission.0))
        else {
            return Ok(Some(status));
        };
        if !status.was_cleared && delay <= MAX_DELAY_TO_TRUST_NEVER_CLEARED {
            return Ok(Some(status));
        }
        if status.is_fleet && delay > MAX_TIME_FROM_PUT_TO_EPOCH_READ {
            return Ok(None);
        }
        let requested = self.shared.health.run_with_hang_detection(SyscallKind::Metadata, || {
            self.shared.directory.removal_request_time(epoch)
        })?;
        Ok(requested.is_some_and(|time| time <= submission.wall_time()).then_some(status))
    }
}

impl SharedStatusReader {
    fn serve_read_requests(&self) {
        let mut state = self.state.lock();
        while state.answered < state.asked {
            let question = state.asked;
            let read = MutexGuard::unlocked(&mut state, || {
                self.health.run_as_reachability_probe(|| self.directory.status())
            });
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
