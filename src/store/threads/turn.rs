//! The time that one chore of the keeper gets before the next one runs.

use std::time::{Duration, Instant};

/// The length of a turn. The keeper has few chores, so each comes round again well within two seconds.
const TIME_SLICE_LENGTH: Duration = Duration::from_millis(100);

/// The time slice of one chore of the keeper. The chore handles at least one key, and checks the time after each key.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct TimeSlice {
    length: Duration,
    begun: Instant,
}

impl TimeSlice {
    pub(in crate::store) fn begin() -> TimeSlice {
        TimeSlice::of(TIME_SLICE_LENGTH)
    }

    /// A turn without a time limit, for a caller that has no other chore to run.
    pub(in crate::store) fn endless() -> TimeSlice {
        TimeSlice::of(Duration::MAX)
    }

    pub(in crate::store) fn of(length: Duration) -> TimeSlice {
        TimeSlice { length, begun: Instant::now() }
    }

    /// Begins another turn of the same length.
    pub(in crate::store) fn restart(self) -> TimeSlice {
        TimeSlice::of(self.length)
    }

    pub(in crate::store) fn time_left(self) -> Duration {
        self.length.saturating_sub(self.begun.elapsed())
    }

    pub(in crate::store) fn is_over(self) -> bool {
        self.time_left().is_zero()
    }
}
