//! One queue of kernel cache invalidations for each tenant.
//!
//! An invalidation can wait long for a directory's lock in the kernel. The queues keep their order and run on separate
//! threads, so only that directory's tenant waits behind it.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use fuser::Notifier;
use parking_lot::Mutex;

use super::invalidate::{Invalidation, Invalidator};
use crate::error::Result;
use crate::key::TenantNumber;
use crate::os::device::Number;
use crate::workers::pool::Pool;

/// The most tenants whose invalidation queues are worked off at once, each by one thread.
const MAX_INVALIDATION_THREADS: usize = 32;

/// The most entries that are sent as one batch. Batching pays because each hand-off wakes two threads.
const MAX_ENTRIES_PER_BATCH: usize = 16;

/// Identifies an invalidation queue by its tenant's number. `None` is the queue for inodes of no tenant.
pub(super) type TenantQueueId = Option<TenantNumber>;

pub(super) struct TenantInvalidationQueues {
    /// Each tenant's queued invalidations. A queue is in this map while a thread drains it, or is about to.
    waiting: Mutex<HashMap<TenantQueueId, VecDeque<Invalidation>>>,
    run: Box<dyn Fn(Invalidation) + Send + Sync>,
    pool: Pool,
}

tables!(TenantInvalidationQueues { waiting, pool });

/// Starts the tenants' invalidation queues for a FUSE connection, with threads called `name`.
pub(super) fn start(
    name: &str,
    notifier: Notifier,
    connection: Number,
) -> Result<Arc<TenantInvalidationQueues>> {
    let idle = Mutex::new(vec![Invalidator::of(notifier.clone(), connection)]);
    TenantInvalidationQueues::start(name, move |invalidation| {
        let reused = idle.lock().pop();
        let invalidator = reused.unwrap_or_else(|| Invalidator::of(notifier.clone(), connection));
        invalidator.run(invalidation);
        // Return the invalidator to the idle pool. If it has no helper thread, do so only if the pool is empty.
        let mut idle = idle.lock();
        if idle.is_empty() || matches!(invalidator, Invalidator::OnHelperThread { .. }) {
            idle.push(invalidator);
        }
    })
}

impl TenantInvalidationQueues {
    pub(super) fn start(
        name: &str,
        run: impl Fn(Invalidation) + Send + Sync + 'static,
    ) -> Result<Arc<TenantInvalidationQueues>> {
        let pool = Pool::start(name, MAX_INVALIDATION_THREADS)?;
        Ok(Arc::new(TenantInvalidationQueues { waiting: Mutex::default(), run: Box::new(run), pool }))
    }

    pub(super) fn push(self: &Arc<Self>, queue_id: TenantQueueId, invalidation: Invalidation) {
        let mut waiting = self.waiting.lock();
        if let Invalidation::Settled { _tell: tell } = &invalidation {
            // `Settled` must wait for every tenant's queue, so each busy queue gets a copy.
            return waiting
                .values_mut()
                .for_each(|queued| queued.push_back(Invalidation::Settled { _tell: tell.clone() }));
        }
        drop(waiting);
        self.add(queue_id, |queued| queued.push_back(invalidation));
    }

    /// Queues an invalidation ahead of all others of its tenant.
    pub(super) fn push_front(self: &Arc<Self>, queue_id: TenantQueueId, invalidation: Invalidation) {
        self.add(queue_id, |queued| queued.push_front(invalidation));
    }

    /// Whether any invalidation is queued or under way.
    pub(super) fn is_busy(&self) -> bool {
        !self.waiting.lock().is_empty()
    }

    /// Takes the first `count` invalidations out of a tenant's queue, if that has more than `limit`.
    pub(super) fn take_front_if_over_limit(
        &self,
        queue_id: TenantQueueId,
        limit: usize,
        count: usize,
    ) -> Vec<Invalidation> {
        let mut waiting = self.waiting.lock();
        let queued = waiting.get_mut(&queue_id).filter(|queued| queued.len() > limit.max(count));
        queued.map(|queued| queued.drain(..count).collect()).unwrap_or_default()
    }

    fn add(self: &Arc<Self>, queue_id: TenantQueueId, add: impl FnOnce(&mut VecDeque<Invalidation>)) {
        let mut waiting = self.waiting.lock();
        match waiting.entry(queue_id) {
            Entry::Occupied(busy) => add(busy.into_mut()),
            Entry::Vacant(idle) => {
                add(idle.insert(VecDeque::new()));
                drop(waiting);
                let queues = Arc::clone(self);
                self.pool.run(move || {
                    std::iter::from_fn(|| queues.pop_merging_entries(queue_id)).for_each(&queues.run)
                });
            }
        }
    }

    /// Takes a tenant's next invalidation, batching adjacent entry invalidations without callbacks. Drops an empty queue.
    fn pop_merging_entries(&self, queue_id: TenantQueueId) -> Option<Invalidation> {
        let mut waiting = self.waiting.lock();
        let queued = waiting.get_mut(&queue_id)?;
        let mut entries = Vec::new();
        while entries.len() < MAX_ENTRIES_PER_BATCH
            && let Some(Invalidation::Entry { parent, name, then: None }) = queued.front_mut()
        {
            entries.push((*parent, std::mem::take(name)));
            queued.pop_front();
        }
        let next = if entries.is_empty() { queued.pop_front() } else { Some(Invalidation::Entries(entries)) };
        if next.is_none() {
            waiting.remove(&queue_id);
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Barrier, mpsc};
    use std::time::Duration;

    use fuser::INodeNo;

    use super::*;

    #[test]
    fn entries_are_merged_in_order_up_to_one_that_is_waited_for() {
        let queue = TenantInvalidationQueues::start("queues", drop).unwrap();
        let entry = |n: u64| {
            let then = (n == 20).then(|| Box::new(|| ()) as _);
            Invalidation::Entry { parent: INodeNo(n), name: Box::default(), then }
        };
        queue.waiting.lock().insert(None, (0..22).map(entry).collect());
        let parents = |turn| match turn {
            Invalidation::Entries(entries) => entries.iter().map(|(parent, _)| parent.0).collect(),
            _ => Vec::new(),
        };
        let turns: Vec<Vec<u64>> =
            std::iter::from_fn(|| queue.pop_merging_entries(None)).map(parents).collect();
        assert_eq!(turns, [(0..16).collect(), (16..20).collect(), vec![], vec![21]]);
    }

    #[test]
    fn a_queue_that_is_stuck_keeps_its_order_and_holds_up_no_other() {
        let (sender, done) = mpsc::channel();
        let lock = Arc::new(Barrier::new(2));
        let locked = Arc::clone(&lock);
        let queue = TenantInvalidationQueues::start("queues", move |invalidation| {
            let Invalidation::Inode { ino } = invalidation else { return };
            if ino.0 == 1 {
                locked.wait();
            }
            sender.send(ino.0).unwrap();
        })
        .unwrap();
        for (tenant, ino) in [(7, 1), (7, 2), (8, 3)] {
            queue.push(Some(TenantNumber(tenant)), Invalidation::Inode { ino: INodeNo(ino) });
        }
        let (tell, settled) = mpsc::channel();
        queue.push(None, Invalidation::Settled { _tell: tell });
        assert_eq!(done.recv_timeout(Duration::from_secs(60)), Ok(3));
        assert_eq!(settled.try_recv(), Err(mpsc::TryRecvError::Empty));
        lock.wait();
        settled.recv().unwrap_err();
        assert_eq!(done.try_iter().collect::<Vec<_>>(), [1, 2]);
    }
}
