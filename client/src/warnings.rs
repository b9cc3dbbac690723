//! Sentences for the caller's log about what the library noticed or repaired.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const MIN_REPEAT_INTERVAL: Duration = Duration::from_secs(10);
const MAX_QUEUED_WARNINGS: usize = 64;

/// The warnings of one drive that have not been taken.
#[derive(Default)]
pub(crate) struct Warnings(Mutex<WarningQueue>);

#[derive(Default)]
struct WarningQueue {
    queue: Vec<String>,
    last: HashMap<&'static str, Instant>,
}

impl Warnings {
    /// Queues a warning, unless there was one on the same topic recently.
    pub(crate) fn warn(&self, topic: &'static str, message: impl FnOnce() -> String) {
        let mut state = self.0.lock();
        if state.queue.len() < MAX_QUEUED_WARNINGS
            && state.last.get(topic).is_none_or(|last| last.elapsed() >= MIN_REPEAT_INTERVAL)
        {
            state.last.insert(topic, Instant::now());
            state.queue.push(message());
        }
    }

    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().queue)
    }
}
