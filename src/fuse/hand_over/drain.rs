//! Decides which open files a hand-over waits for, and for how long it blocks new opens meanwhile.
//!
//! Each file gets the same time to be closed, from its open or the start of the hand-over. Opens are blocked in short
//! periods, so that none waits long. After a period that has failed, they are allowed until the files that outlasted it are
//! closed or overdue. Slow writers can overlap without end, so the last period lasts until no file is awaited.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long a daemon first blocks opens to pass its mount on. Quick puts end by then; a file left open costs only this.
const FIRST_PERIOD_OF_BLOCKED_OPENS: Duration = Duration::from_millis(250);
/// How long a hand-over to the next daemon blocks new opens in each of its attempts, except the first and the last.
const LATER_OPEN_BLOCKING_PERIOD: Duration = Duration::from_millis(1250);

/// Identifies something that is open, and that no other daemon can serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum NonTransferableOpenId {
    /// An open value file, identified by its FUSE file handle.
    Value(u64),
    /// A file in `.fencefs`, by the number of its handle.
    Virtual(u64),
    /// The sockets that are being bound to pass descriptors to the client library.
    Channels,
}

/// The open files, each with the thread that opened it, or 0 if that is unknown.
pub(super) type OpenerThreadByFile = HashMap<NonTransferableOpenId, u32>;

/// One period in which a hand-over blocks new opens, so that the open files can drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OpenBlockingPeriod {
    /// Until this time, opens are still admitted if an awaited file's close may depend on them. That must stop before the
    /// period ends, because a thread that always opens its next file before closing the last one would never be done.
    pub(super) admits_until: Instant,
    pub(super) until: Instant,
}

/// The deadlines until which one hand-over waits for open files to be closed.
pub(super) struct DrainDeadlines {
    /// How long each file is awaited.
    wait: Duration,
    /// When the last period of blocked opens begins, which lasts until no file is awaited.
    last_period_at: Instant,
    /// After this time no file is awaited, however recently it was opened.
    end: Instant,
    has_had_period: bool,
    deadlines: HashMap<NonTransferableOpenId, Instant>,
}

impl DrainDeadlines {
    pub(super) fn begin(wait: Duration, now: Instant) -> DrainDeadlines {
        DrainDeadlines {
            wait,
            last_period_at: now + 2 * wait,
            end: now + 4 * wait,
            has_had_period: false,
            deadlines: HashMap::new(),
        }
    }

    /// Returns the `open` files whose deadline has not passed. A file gets its deadline when it is first seen here.
    pub(super) fn files_within_deadline(
        &mut self,
        mut open: OpenerThreadByFile,
        now: Instant,
    ) -> OpenerThreadByFile {
        self.deadlines.retain(|id, _| open.contains_key(id));
        let deadline = self.end.min(now + self.wait);
        open.retain(|id, _| now < *self.deadlines.entry(*id).or_insert(deadline));
        open
    }

    pub(super) fn is_last_blocking_period_due(&self, now: Instant) -> bool {
        now >= self.last_period_at
    }

    pub(super) fn next_blocking_period(&mut self, now: Instant) -> OpenBlockingPeriod {
        if self.is_last_blocking_period_due(now) {
            return OpenBlockingPeriod { admits_until: now + self.wait / 3, until: self.end };
        }
        let length =
            if self.has_had_period { LATER_OPEN_BLOCKING_PERIOD } else { FIRST_PERIOD_OF_BLOCKED_OPENS };
        self.has_had_period = true;
        OpenBlockingPeriod { admits_until: now + length / 3, until: now + length }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(10);

    fn awaited(drain: &mut DrainDeadlines, open: &[u64], now: Instant) -> Vec<u64> {
        let awaited = drain.files_within_deadline(
            open.iter().map(|number| (NonTransferableOpenId::Value(*number), 0)).collect(),
            now,
        );
        open.iter()
            .copied()
            .filter(|number| awaited.contains_key(&NonTransferableOpenId::Value(*number)))
            .collect()
    }

    #[test]
    fn each_file_gets_the_whole_wait_until_the_hand_over_must_end() {
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut drain = DrainDeadlines::begin(WAIT, begun);
        assert_eq!(awaited(&mut drain, &[1], at(0)), [1]);
        assert_eq!(awaited(&mut drain, &[1, 2], at(9)), [1, 2]);
        assert_eq!(awaited(&mut drain, &[1, 2], at(10)), [2]);
        assert_eq!(awaited(&mut drain, &[1, 2, 3], at(18)), [2, 3]);
        assert_eq!(awaited(&mut drain, &[1, 2, 4], at(39)), [4]);
        assert_eq!(awaited(&mut drain, &[4, 5], at(40)), [0; 0]);
        assert_eq!(drain.deadlines.len(), 2, "closed files are forgotten");
    }

    #[test]
    fn only_the_last_turn_is_long_and_it_outlasts_all_that_it_admits() {
        let begun = Instant::now();
        let mut drain = DrainDeadlines::begin(WAIT, begun);
        assert_eq!(drain.next_blocking_period(begun).until, begun + FIRST_PERIOD_OF_BLOCKED_OPENS);
        let late = begun + 2 * WAIT - Duration::from_millis(1);
        let period = drain.next_blocking_period(late);
        assert_eq!(period.until, late + LATER_OPEN_BLOCKING_PERIOD);
        let last = drain.next_blocking_period(period.until);
        assert!(last.admits_until + WAIT < last.until);
    }
}
