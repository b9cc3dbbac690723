//! What is asked of a disk that may hang, by somebody who does not wait for that.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};

use crate::config::limits;

/// Questions that are under way, each on a thread of its own.
#[derive(Debug, Default)]
pub(super) struct Questions(Arc<AtomicUsize>);

impl Questions {
    /// The answer, if it comes soon. While too many have none nothing more is asked.
    pub(super) fn ask<T: Send + 'static>(&self, question: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        crate::at_once::blocks("a question to the ledger");
        let under_way = Arc::clone(&self.0);
        if under_way.fetch_add(1, Ordering::Relaxed) >= limits::QUESTIONS_AT_ONCE {
            under_way.fetch_sub(1, Ordering::Relaxed);
            return None;
        }
        let (tell, told) = mpsc::channel();
        let asked = std::thread::Builder::new().name("fencefs-question".into()).spawn(move || {
            let answer = question();
            under_way.fetch_sub(1, Ordering::Relaxed);
            // Nobody waits for what came too late.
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
        let questions = Questions::default();
        assert_eq!(questions.ask(|| 1), Some(1));
        let (go_on, hangs) = mpsc::channel::<()>();
        assert_eq!(questions.ask(move || hangs.recv().is_ok()), None);
        assert_eq!(questions.ask(|| 2), Some(2), "another one may be answered");
        drop(go_on);
    }
}
