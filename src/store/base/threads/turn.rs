//! The time that one task of the background keeper thread, such as eviction or expiry, gets before the next one runs.

use std::time::{Duration, Instant};

/// How long each periodic background task runs at a time. The tasks are few, so each runs again well within two seconds.
const TIME_SLICE_LENGTH: Duration = Duration::from_millis(100);

/// The time that one periodic background task may take. The task handles at least one key, and checks the time after each.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct Turn {
    length: Duration,
    begun: Instant,
}

impl Turn {
    pub(in crate::store) fn begin() -> Turn {
        Turn::of(TIME_SLICE_LENGTH)
    }

    /// A time slice that never ends, for a caller that has no other task to run.
    pub(in crate::store) fn endless() -> Turn {
        Turn::of(Duration::MAX)
    }

    pub(in crate::store) fn of(length: Duration) -> Turn {
        Turn { length, begun: Instant::now() }
    }

    /// Begins another time slice of the same length.
    pub(in crate::store) fn restart(self) -> Turn {
        Turn::of(self.length)
    }

    pub(in crate::store) fn time_left(self) -> Duration {
        self.length.saturating_sub(self.begun.elapsed())
    }

    pub(in crate::store) fn is_over(self) -> bool {
        self.time_left().is_zero()
    }
}
