//! Schedules recounts: measuring a value's blocks again. XFS allocates blocks ahead of a growing file, and frees the
//! excess without notice, at the last close or minutes later. `os::stat` leaves those blocks out, but cannot tell them
//! from the writer's own in a file that has had a fallocate(2). A record is also measured again if an error has kept
//! the store from counting a change of it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::NodeId;

/// The pause before a value's blocks are first measured again. It doubles each time, up to [`MAX_RECOUNT_DELAY`].
const FIRST_RECOUNT_DELAY: Duration = Duration::from_millis(10);
const MAX_RECOUNT_DELAY: Duration = Duration::from_secs(20);
/// Recounting a value stops after this many tries, about a quarter of an hour. XFS frees excess blocks after five minutes
/// by default, so blocks that last longer were allocated on purpose.
const MAX_RECOUNTS_PER_VALUE: u32 = 56;

/// When to measure each value's blocks again. INVARIANT: `queue` and `waiting` have the same nodes at the same times.
#[derive(Debug, Default)]
pub(in crate::store) struct BlockRecountSchedule {
    /// The time of each node's next recount, and how many it has had.
    waiting: BTreeMap<NodeId, (Instant, u32)>,
    queue: BTreeSet<(Instant, NodeId)>,
}

tables!(BlockRecountSchedule { waiting, queue });

impl BlockRecountSchedule {
    /// Schedules the first of several re-reads of a value's allocated size, which can still shrink after the file is closed.
    pub(in crate::store) fn schedule_first(&mut self, id: NodeId, now: Instant) {
        self.schedule(id, 0, now);
    }

    fn schedule(&mut self, id: NodeId, done: u32, now: Instant) {
        self.forget(id);
        if done < MAX_RECOUNTS_PER_VALUE {
            let at =
                now + FIRST_RECOUNT_DELAY.saturating_mul(2_u32.saturating_pow(done)).min(MAX_RECOUNT_DELAY);
            self.waiting.insert(id, (at, done));
            self.queue.insert((at, id));
        }
    }

    pub(in crate::store) fn forget(&mut self, id: NodeId) {
        if let Some((at, _)) = self.waiting.remove(&id) {
            self.queue.remove(&(at, id));
        }
    }

    pub(in crate::store) fn contains(&self, id: NodeId) -> bool {
        self.waiting.contains_key(&id)
    }

    pub(in crate::store) fn scheduled_nodes(&self) -> Vec<NodeId> {
        self.waiting.keys().copied().collect()
    }

    /// Returns up to `most` nodes whose recount is due, and schedules the next recount of each.
    pub(in crate::store) fn take_due(&mut self, now: Instant, most: usize) -> Vec<NodeId> {
        let due: Vec<_> =
            self.queue.iter().take_while(|(at, _)| *at <= now).take(most).map(|(_, id)| *id).collect();
        for &id in &due {
            self.schedule(id, self.waiting[&id].1 + 1, now);
        }
        due
    }

    pub(in crate::store) fn next_due_time(&self) -> Option<Instant> {
        self.queue.first().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recounts_grow_rare_and_end_after_xfs_has_had_its_time() {
        let mut recounts = BlockRecountSchedule::default();
        let begin = Instant::now();
        recounts.schedule_first(NodeId(7), begin);
        assert_eq!(recounts.take_due(begin, 9), []);
        let mut times = Vec::new();
        while let Some(at) = recounts.next_due_time() {
            assert_eq!(recounts.take_due(at, 9), [NodeId(7)]);
            times.push(at - begin);
        }
        assert_eq!(times[..3], [10, 30, 70].map(Duration::from_millis));
        assert!(times.len() < 60 && times[times.len() - 1] > Duration::from_secs(600), "{times:?}");
        assert!(!recounts.contains(NodeId(7)));
    }
}
