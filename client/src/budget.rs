//! Limits the values and bytes in flight on a drive, and lets loads go before puts.
//!
//! One load and one put may always run, so that neither starves and a value larger than the budget is still moved.

use parking_lot::{Condvar, Mutex};

pub(crate) struct InFlightBudget {
    max_values: usize,
    max_bytes: usize,
    used: Mutex<InFlightCounts>,
    released: Condvar,
    begun: Condvar,
}

#[derive(Default)]
struct InFlightCounts {
    bytes: usize,
    loads: usize,
    puts: usize,
    /// Puts whose files are written but not yet linked to a name. They count against `max_bytes`, not `max_values`.
    written: usize,
    /// Loads that are submitted and have not begun.
    queued_loads: usize,
    /// The queued loads whose files are already open.
    opened_loads: usize,
    /// A tighter limit than `max_bytes` that applies to puts, if the store is small.
    max_put_bytes: Option<usize>,
}

impl InFlightBudget {
    pub(crate) fn new(max_values: usize, max_bytes: usize) -> InFlightBudget {
        InFlightBudget {
            max_values,
            max_bytes,
            used: Mutex::default(),
            released: Condvar::new(),
            begun: Condvar::new(),
        }
    }

    fn fits(&self, used: &InFlightCounts, bytes: usize) -> bool {
        used.loads + used.puts - used.written < self.max_values && used.bytes + bytes <= self.max_bytes
    }

    pub(crate) fn max_values(&self) -> usize {
        self.max_values
    }

    /// Announces loads, each of which will call `begin_load` or `cancel_queued_load`.
    pub(crate) fn add_queued_loads(&self, count: usize) {
        self.used.lock().queued_loads += count;
    }

    /// Lowers the count of queued loads by one, for a load that has no file to read.
    pub(crate) fn cancel_queued_load(&self) {
        self.used.lock().queued_loads -= 1;
    }

    pub(crate) fn add_opened_loads(&self, count: usize) {
        self.used.lock().opened_loads += count;
    }

    /// Blocks until at most `max_values` open files are waiting to be read. So the next batch of files is opened while the
    /// last one is read, and the number of open descriptors stays bounded.
    pub(crate) fn wait_until_may_open_more(&self) {
        self.begun.wait_while(&mut self.used.lock(), |used| used.opened_loads > self.max_values);
    }

    /// Waits until the budget has room for a load of `bytes`, and counts the load as in flight.
    pub(crate) fn begin_load(&self, bytes: usize) {
        let mut used = self.used.lock();
        self.released.wait_while(&mut used, |used| used.loads > 0 && !self.fits(used, bytes));
        used.queued_loads -= 1;
        used.opened_loads = used.opened_loads.saturating_sub(1);
        if used.opened_loads <= self.max_values {
            self.begun.notify_one();
        }
        used.loads += 1;
        used.bytes += bytes;
    }

    pub(crate) fn end_load(&self, bytes: usize) {
        let mut used = self.used.lock();
        used.loads -= 1;
        used.bytes -= bytes;
        self.released.notify_all();
    }

    pub(crate) fn limit_put_bytes(&self, max_bytes: usize) {
        self.used.lock().max_put_bytes = Some(max_bytes);
    }

    /// Counts a put as in flight if it is the only put, or if it fits and no load is queued or running.
    pub(crate) fn try_begin_put(&self, bytes: usize) -> bool {
        let mut used = self.used.lock();
        let fits = self.fits(&used, bytes) && used.max_put_bytes.is_none_or(|max| used.bytes + bytes <= max);
        let may_begin = used.puts == 0 || used.queued_loads + used.loads == 0 && fits;
        if may_begin {
            used.puts += 1;
            used.bytes += bytes;
        }
        may_begin
    }

    /// Records how many of the puts in flight have written their unnamed file and wait for it to be linked.
    pub(crate) fn set_puts_awaiting_link(&self, count: usize) {
        self.used.lock().written = count;
    }

    pub(crate) fn end_put(&self, bytes: usize) {
        let mut used = self.used.lock();
        used.puts -= 1;
        used.bytes -= bytes;
        self.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn puts_keep_within_both_limits() {
        let budget = InFlightBudget::new(3, 100);
        assert!(budget.try_begin_put(60));
        assert!(!budget.try_begin_put(41));
        assert!(budget.try_begin_put(39) && budget.try_begin_put(1));
        assert!(!budget.try_begin_put(0));
        budget.end_put(60);
        assert!(budget.try_begin_put(60));
    }

    #[test]
    fn a_written_put_gives_up_its_place_and_keeps_its_bytes() {
        let budget = InFlightBudget::new(1, 100);
        assert!(budget.try_begin_put(60) && !budget.try_begin_put(1));
        budget.set_puts_awaiting_link(1);
        assert!(!budget.try_begin_put(41) && budget.try_begin_put(40));
    }

    #[test]
    fn one_put_runs_while_there_are_loads() {
        let budget = InFlightBudget::new(8, 100);
        budget.add_queued_loads(1);
        assert!(budget.try_begin_put(1));
        assert!(!budget.try_begin_put(1));
        budget.begin_load(1);
        assert!(!budget.try_begin_put(1));
        budget.end_load(1);
        assert!(budget.try_begin_put(1));
    }

    #[test]
    fn a_value_larger_than_the_budget_runs_alone() {
        let budget = InFlightBudget::new(8, 100);
        budget.add_queued_loads(2);
        budget.begin_load(500);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                budget.begin_load(1);
                assert_eq!(budget.used.lock().bytes, 1);
            });
            // A notification that finds a waiter shows that the second load has blocked.
            while !budget.released.notify_one() {
                assert_eq!(budget.used.lock().loads, 1);
                std::thread::yield_now();
            }
            budget.end_load(500);
        });
    }
}
