//! Lets long background work yield the processor to other threads, and still progress on a machine that is always busy.

use std::cell::Cell;
use std::time::Instant;

use crate::config::limits;

/// Yields the processor between short steps of long work, but not at every step: on a busy machine each yield costs
/// milliseconds, so a million steps would take hours. After each yield, the thread works without yielding for a fixed
/// fraction of the time that the yield took.
#[derive(Debug, Default)]
pub(in crate::store) struct RateLimitedCpuYielder {
    no_yield_until: Cell<Option<Instant>>,
}

impl RateLimitedCpuYielder {
    /// Yields the processor, unless the last yield was too recent in relation to how long it took. Call it before each
    /// step.
    pub(in crate::store) fn yield_if_due(&self) {
        let began = Instant::now();
        if self.is_due(began) {
            std::thread::yield_now();
            self.record_yield_duration(began, Instant::now());
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        self.no_yield_until.get().is_none_or(|until| now >= until)
    }

    fn record_yield_duration(&self, began: Instant, back: Instant) {
        self.no_yield_until.set(Some(back + back.duration_since(began) / limits::OTHERS_TIME));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn whoever_was_kept_long_gets_on_before_it_gives_way_again() {
        let yielder = RateLimitedCpuYielder::default();
        let start = Instant::now();
        let at = |micros| start + Duration::from_micros(micros);
        assert!(yielder.is_due(at(0)));
        yielder.record_yield_duration(at(0), at(9000));
        assert!(!yielder.is_due(at(9000)) && !yielder.is_due(at(11_999)));
        assert!(yielder.is_due(at(12_000)));
        // The yield returned at once, so the next step yields as well.
        yielder.record_yield_duration(at(12_000), at(12_001));
        assert!(yielder.is_due(at(12_002)));
    }
}
