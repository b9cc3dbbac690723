//! A daemon's own view of `--probation`: whether it has served for that long.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// A daemon waits this much beyond `--probation`, so that its supervisor has confirmed the take-over of the mount.
const DAEMON_PROBATION_EXTRA_TIME: Duration = Duration::from_secs(1);

/// Measures whether a daemon has served for the time of `--probation`. Clones share one starting time.
#[derive(Debug, Clone)]
pub(crate) struct Probation {
    length: Option<Duration>,
    began: Arc<OnceLock<Instant>>,
}

impl Probation {
    pub(crate) fn new(length: Option<Duration>) -> Probation {
        Probation { length, began: Arc::default() }
    }

    /// Starts the probation's clock. Call it when the daemon begins to serve.
    pub(crate) fn begin(&self) {
        self.began.get_or_init(Instant::now);
    }

    pub(crate) fn is_over(&self) -> bool {
        let has_lasted = |length| {
            self.began.get().is_some_and(|began| began.elapsed() >= length + DAEMON_PROBATION_EXTRA_TIME)
        };
        self.length.is_none_or(has_lasted)
    }
}
