//! A budget of memory. A buffer is charged to it before it is allocated.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

pub(crate) struct MemoryBudget {
    free_bytes: Mutex<usize>,
    returned: Condvar,
}

/// A part of a budget, which is returned when this is dropped.
#[must_use]
pub(crate) struct MemoryCharge {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl MemoryBudget {
    pub(super) fn new(bytes: usize) -> MemoryBudget {
        MemoryBudget { free_bytes: Mutex::new(bytes), returned: Condvar::new() }
    }

    /// Takes `bytes` of the budget. Returns `None` if they do not become free within `wait`.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize, wait: Duration) -> Option<MemoryCharge> {
        let mut free_bytes = self.free_bytes.lock();
        if *free_bytes < bytes {
            self.returned.wait_while_for(&mut free_bytes, |free_bytes| *free_bytes < bytes, wait);
        }
        *free_bytes = free_bytes.checked_sub(bytes)?;
        Some(MemoryCharge { budget: Arc::clone(self), bytes })
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        *self.budget.free_bytes.lock() += self.bytes;
        self.budget.returned.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_charge_beyond_the_budget_waits_for_a_return_or_gives_up() {
        let budget = Arc::new(MemoryBudget::new(10));
        let first = budget.charge(6, Duration::ZERO).unwrap();
        let _second = budget.charge(4, Duration::ZERO).unwrap();
        assert!(budget.charge(1, Duration::from_millis(1)).is_none());
        std::thread::scope(|threads| {
            let waiting = threads.spawn(|| budget.charge(6, Duration::from_secs(60)).is_some());
            drop(first);
            assert!(waiting.join().unwrap());
        });
        assert_eq!(*budget.free_bytes.lock(), 6);
    }
}
