//! Occasional background work, on a thread that lives only as long as the work.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::sync::Mutex;

/// An occasional background task, executed on a temporary thread. At most one execution is under way at a time.
pub(in crate::store) struct OccasionalBackgroundTask {
    thread_name: &'static str,
    last: Mutex<LastTaskExecution>,
}

#[derive(Default)]
struct LastTaskExecution {
    begun: Option<Instant>,
    thread: Option<JoinHandle<()>>,
}

impl OccasionalBackgroundTask {
    /// Creates a task whose first execution is due at once.
    pub(in crate::store) fn new(thread_name: &'static str) -> Self {
        OccasionalBackgroundTask { thread_name, last: Mutex::default() }
    }

    /// Creates a task whose first execution is due after one interval.
    pub(in crate::store) fn new_due_after_one_interval(thread_name: &'static str) -> Self {
        OccasionalBackgroundTask {
            thread_name,
            last: Mutex::new(LastTaskExecution { begun: Some(Instant::now()), thread: None }),
        }
    }

    /// Starts the work that `prepare` returns, unless the last execution is under way or began less than `interval` ago.
    pub(in crate::store) fn start_if_due<Work: FnOnce() + Send + 'static>(
        &self,
        interval: Duration,
        prepare: impl FnOnce() -> Option<Work>,
    ) {
        let Some(mut last) = self.last.try_lock() else { return };
        let is_busy = last.thread.as_ref().is_some_and(|thread| !thread.is_finished());
        if is_busy || last.begun.is_some_and(|at| at.elapsed() < interval) {
            return;
        }
        last.begun = Some(Instant::now());
        let Some(work) = prepare() else { return };
        match std::thread::Builder::new().name(self.thread_name.into()).spawn(work) {
            Ok(thread) => last.thread = Some(thread),
            Err(e) => {
                log::warn!("cannot start the thread {}; it is tried again later: {e}", self.thread_name)
            }
        }
    }

    /// Waits for the execution that is under way, if any.
    pub(in crate::store) fn join(&self) {
        let thread = self.last.lock().thread.take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            log::warn!("the thread {} panicked", self.thread_name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    const HOUR: Duration = Duration::from_secs(3600);

    fn starts(chore: &OccasionalBackgroundTask, interval: Duration) -> bool {
        let (sender, receiver) = mpsc::channel();
        chore.start_if_due(interval, || Some(move || sender.send(()).unwrap()));
        receiver.recv().is_ok()
    }

    #[test]
    fn a_chore_runs_alone_and_once_an_interval() {
        assert!(!starts(&OccasionalBackgroundTask::new_due_after_one_interval("test"), HOUR));
        let chore = OccasionalBackgroundTask::new("test");
        let (finish, gate) = mpsc::channel::<()>();
        chore.start_if_due(HOUR, || Some(move || assert!(gate.recv().is_err())));
        assert!(!starts(&chore, Duration::ZERO), "the first is under way");
        drop(finish);
        chore.join();
        assert!(!starts(&chore, HOUR));
        assert!(starts(&chore, Duration::ZERO));
    }
}
