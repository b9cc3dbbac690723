//! One put's stay in the queue of waiting puts: it joins, sleeps until it is woken, and leaves.

use std::time::Instant;

use crate::store::base::index::Index;
use crate::store::base::index::check::{CheckedIndexLock, IndexLockGuard};
use crate::store::base::index::tenant_entry::Usage;
use crate::store::base::index::waiting::PutQueuePosition;
use crate::store::space::evictor::admission::{
    LimitStateForPut, should_requeue_behind_overwrites, waiting_put_deadline,
    waits_for_deletion_or_earlier_put,
};
use crate::store::space::meter::tally::PutNeedingSpace;
use crate::store::space::quotas::limit::CapacityLimit;

/// A put that may have to wait in the queue for free space. If it has joined the queue, dropping it locks the index.
pub(super) struct PutQueueEntry<'a> {
    index: &'a CheckedIndexLock,
    put: PutNeedingSpace,
    adds: Usage,
    place: Option<PutQueuePosition>,
    first_slept_at: Option<Instant>,
    has_stepped_back: bool,
}

impl<'a> PutQueueEntry<'a> {
    /// A put that has not joined the queue. Most puts find room, and never join.
    pub(super) fn not_yet_queued(index: &'a CheckedIndexLock, put: PutNeedingSpace, adds: Usage) -> Self {
        PutQueueEntry { index, put, adds, place: None, first_slept_at: None, has_stepped_back: false }
    }

    pub(super) fn queue_position(&self) -> PutQueuePosition {
        self.place.unwrap_or(PutQueuePosition::LAST)
    }

    /// Joins the queue, unless the put is in it already. `states` are the limits as the put last saw them.
    pub(super) fn join(&mut self, states: &[LimitStateForPut]) -> PutQueuePosition {
        *self.place.get_or_insert_with(|| {
            let mut index = self.index.lock();
            let place = index.waiting.enqueue_put(self.put.tenant, self.adds, self.put.replaces.is_some());
            record_shortfalls(&mut index, place, states);
            place
        })
    }

    /// Records in the queue what the put lacks. `index` must have stayed locked since `states` were read.
    pub(super) fn record_shortfall_in_queue(
        &self,
        index: &mut IndexLockGuard<'_>,
        states: &[LimitStateForPut],
    ) {
        if let Some(place) = self.place {
            index.waiting.mark_space_checked(place);
            record_shortfalls(index, place, states);
        }
    }

    pub(super) fn leave_queue_as_admitted(&mut self, index: &mut Index) {
        if let Some(place) = self.place.take() {
            index.waiting.leave_admitted(place);
        }
    }

    /// Leaves the queue, once, if a later overwrite waits under `limit` and should go first. Returns whether it left.
    pub(super) fn yield_to_later_overwrite(&mut self, limit: CapacityLimit) -> bool {
        let place = self.queue_position();
        let mut index = self.index.lock();
        if !should_requeue_behind_overwrites(
            place,
            index.waiting.positions_of_overwrites(limit.tenant()),
            self.has_stepped_back,
        ) {
            return false;
        }
        index.waiting.leave(place);
        self.place = None;
        self.has_stepped_back = true;
        true
    }

    /// Sleeps until room may have come under `limit`, or until the put's deadline. Returns `false` without sleeping if that
    /// deadline has passed. `states` are the limits as the put last saw them.
    pub(super) fn wait_for_free_space(&mut self, limit: CapacityLimit, states: &[LimitStateForPut]) -> bool {
        stall!("reserve.pause");
        let place = self.queue_position();
        let first_slept_at = *self.first_slept_at.get_or_insert_with(Instant::now);
        let mut index = self.index.lock();
        let is_deleting = index.keys_being_evicted(limit.tenant()).next().is_some();
        let awaits_another = waits_for_deletion_or_earlier_put(limit, states, is_deleting);
        let deadline =
            waiting_put_deadline(first_slept_at, index.waiting.last_progress_time(place), awaits_another);
        if Instant::now() >= deadline {
            return false;
        }
        if let Some(signal) = index.waiting.condvar_unless_space_was_freed(place) {
            IndexLockGuard::wait_until(&mut index, &signal, deadline);
        }
        true
    }
}

impl Drop for PutQueueEntry<'_> {
    fn drop(&mut self) {
        if let Some(place) = self.place {
            self.index.lock().waiting.leave(place);
        }
    }
}

fn record_shortfalls(index: &mut Index, place: PutQueuePosition, states: &[LimitStateForPut]) {
    for state in states.iter().filter(|state| state.lacks_space_for_put()) {
        if let Some(account) = state.level.limit.as_exactly_counted_limit() {
            index.waiting.record_space_needed(place, account, state.used, state.level.target);
        }
    }
}
