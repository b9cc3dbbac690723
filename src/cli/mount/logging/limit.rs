//! Keeps a warning that is logged for each failed call from flooding the log.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How many lines one statement may log at once.
const MAX_BURST_LINES: u32 = 20;
/// After its first burst of lines, a log statement may log one line in each such interval.
const LINE_REFILL_INTERVAL: Duration = Duration::from_secs(60);

/// A rate limit for each log statement, which is identified by its source file and line.
#[derive(Default)]
pub(super) struct LogRateLimiter(HashMap<(&'static str, u32), LogStatementBudget>);

struct LogStatementBudget {
    /// When this log statement may again write a full burst of lines. Each line delays that by `LINE_REFILL_INTERVAL`.
    full_at: Instant,
    left_out: u64,
}

impl LogRateLimiter {
    /// Returns `None` if a line is to be left out, and otherwise how many were left out before it.
    pub(super) fn admit_line(&mut self, statement: (&'static str, u32), now: Instant) -> Option<u64> {
        let budget = self.0.entry(statement).or_insert(LogStatementBudget { full_at: now, left_out: 0 });
        let full_at = budget.full_at.max(now) + LINE_REFILL_INTERVAL;
        if full_at > now + MAX_BURST_LINES * LINE_REFILL_INTERVAL {
            budget.left_out += 1;
            return None;
        }
        budget.full_at = full_at;
        Some(std::mem::take(&mut budget.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_logs_a_burst_and_then_once_an_interval() {
        let mut limit = LogRateLimiter::default();
        let now = Instant::now();
        let logged = (0..1000).filter_map(|_| limit.admit_line(("a", 1), now)).count();
        assert_eq!(logged, MAX_BURST_LINES as usize);
        assert_eq!(limit.admit_line(("a", 2), now), Some(0));
        assert_eq!(limit.admit_line(("a", 1), now + LINE_REFILL_INTERVAL), Some(980));
        assert_eq!(limit.admit_line(("a", 1), now + LINE_REFILL_INTERVAL), None);
    }
}
