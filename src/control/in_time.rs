//! Runs a query that may hang on the disk on a thread of its own, so that the caller can give up on it.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use crate::config::limits;

/// Runs queries with a time limit, each on its own thread. The field counts the queries that are still running.
#[derive(Debug, Default)]
pub(super) struct TimeLimitedQueryRunner(Arc<AtomicUsize>);

impl TimeLimitedQueryRunner {
    /// Runs `question`. Returns `None` if it does not finish in time, or if too many earlier queries still hang.
    pub(super) fn run_with_timeout<T: Send + 'static>(
        &self,
        question: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        crate::at_once::assert_off_event_loop("a question to the ledger");
        let under_way = Arc::clone(&self.0);
        if under_way.fetch_add(1, Ordering::Relaxed) >= limits::QUESTIONS_AT_ONCE {
            under_way.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        let (tell, told) = mpsc::channel();
        let asked = std::thread::Builder::new().name("fencefs-question".into()).spawn(move || {
            let answer = question();
            under_way.fetch_sub(1, Ordering::Relaxed);
            // The send fails if the caller has given up.
            drop(tell.send(answer));
        });
        if let Err(e) = asked {
            self.0.fetch_sub(1, Ordering::Relaxed);
            log::warn!("cannot start the thread fencefs-question: {e}");
            return None;
        }
        told.recv_timeout(limits::QUESTION_WAIT).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_asks_does_not_wait_for_what_hangs() {
        let questions = TimeLimitedQueryRunner::default();
        assert_eq!(questions.run_with_timeout(|| 1), Some(1));
        let (go_on, hangs) = mpsc::channel::<()>();
        assert_eq!(questions.run_with_timeout(move || hangs.recv().is_ok()), None);
        assert_eq!(questions.run_with_timeout(|| 2), Some(2), "another one may be answered");
        drop(go_on);
    }
}
