//! Processes a list on a pool's threads. Each takes the next item when it is free, so no item costs a task or a wake-up.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use crate::drive::Drive;
use crate::pool::Pool;

/// How many threads of a pool may work on one list of items, and for how many items at a time.
#[derive(Clone, Copy)]
pub(crate) struct ParallelForEachLimits {
    pub(crate) threads: usize,
    /// After this many items a thread lets other jobs go first, so that a long job does not hold up a short one.
    pub(crate) turn: usize,
}

impl ParallelForEachLimits {
    /// For items that are single keys, each of which may wait for the disk.
    pub(crate) const FOR_SINGLE_KEYS: ParallelForEachLimits =
        ParallelForEachLimits { threads: usize::MAX, turn: 16 };
}

pub(crate) struct ParallelForEach<T> {
    drive: Arc<Drive>,
    pool: fn(&Drive) -> &Pool,
    items: Mutex<std::vec::IntoIter<T>>,
    visit: fn(&Arc<Drive>, T),
    threads: AtomicUsize,
    share: ParallelForEachLimits,
}

impl<T: Send + 'static> ParallelForEach<T> {
    pub(crate) fn new(
        drive: &Arc<Drive>,
        pool: fn(&Drive) -> &Pool,
        share: ParallelForEachLimits,
        items: Vec<T>,
        visit: fn(&Arc<Drive>, T),
    ) -> Arc<Self> {
        let items = Mutex::new(items.into_iter());
        Arc::new(ParallelForEach { drive: Arc::clone(drive), pool, items, visit, threads: 1.into(), share })
    }

    /// Visits the items in their order, on threads of the pool.
    pub(crate) fn start(
        drive: &Arc<Drive>,
        pool: fn(&Drive) -> &Pool,
        share: ParallelForEachLimits,
        items: Vec<T>,
        visit: fn(&Arc<Drive>, T),
    ) {
        ParallelForEach::new(drive, pool, share, items, visit).queue_worker();
    }

    fn pool(&self) -> &Pool {
        (self.pool)(&self.drive)
    }

    fn queue_worker(self: &Arc<Self>) {
        let sweep = Arc::clone(self);
        self.pool().run(move || sweep.add_workers_and_visit_items());
    }

    fn next(&self) -> Option<T> {
        self.items.lock().next()
    }

    /// Starts up to two more threads, then visits items. If no item waits for the disk, all finish before many are started.
    pub(crate) fn add_workers_and_visit_items(self: &Arc<Self>) {
        let others = self.items.lock().len().saturating_sub(1);
        for _ in 0..others.min(2) {
            if self.threads.fetch_add(1, Ordering::Relaxed)
                < self.share.threads.min(self.pool().max_threads())
            {
                self.queue_worker();
            }
        }
        let mut visited = 0;
        while let Some(item) = self.next() {
            (self.visit)(&self.drive, item);
            visited += 1;
            if visited % self.share.turn == 0 && self.pool().has_backlog() {
                return self.queue_worker();
            }
        }
    }
}
