//! One put's stay in the queue of waiting puts: it joins, sleeps until it is woken, and leaves.

use std::time::Instant;

use crate::store::eviction::admission::{LimitState, awaits_another, deadline, steps_back};
use crate::store::index::Index;
use crate::store::index::check::{Checked, Guard};
use crate::store::index::tenant_entry::Usage;
use crate::store::index::waiting::Place;
use crate::store::metering::tally::Put;
use crate::store::quotas::limit::Limit;

/// A put that may have to wait for room. Dropping it locks the index, if it is in the queue.
pub(super) struct Queued<'a> {
    index: &'a Checked,
    put: Put,
    adds: Usage,
    place: Option<Place>,
    first_slept_at: Option<Instant>,
    has_stepped_back: bool,
}

impl<'a> Queued<'a> {
    /// A put that has not joined the queue. Most puts find room, and never join.
    pub(super) fn outside(index: &'a Checked, put: Put, adds: Usage) -> Self {
        Queued { index, put, adds, place: None, first_slept_at: None, has_stepped_back: false }
    }

    pub(super) fn place(&self) -> Place {
        self.place.unwrap_or(Place::LAST)
    }

    /// Joins the queue, unless the put is in it already. `rooms` are the limits as the put last saw them.
    pub(super) fn join(&mut self, rooms: &[LimitState]) -> Place {
        *self.place.get_or_insert_with(|| {
            let mut index = self.index.lock();
            let place = index.waiting.join(self.put.tenant, self.adds, self.put.replaces.is_some());
            note_lacks(&mut index, place, rooms);
            place
        })
    }

    /// Records in the queue what the put lacks. `index` must have stayed locked since `rooms` were read.
    pub(super) fn note_look(&self, index: &mut Guard<'_>, rooms: &[LimitState]) {
        if let Some(place) = self.place {
            index.waiting.note_look(place);
            note_lacks(index, place, rooms);
        }
    }

    pub(super) fn admit(&mut self, index: &mut Index) {
        if let Some(place) = self.place.take() {
            index.waiting.leave(place, true);
        }
    }

    /// Leaves the queue if the put [`steps_back`] under `limit`. Returns whether it has.
    pub(super) fn steps_back(&mut self, limit: Limit) -> bool {
        let place = self.place();
        let mut index = self.index.lock();
        if !steps_back(place, index.waiting.overwrites(limit.tenant()), self.has_stepped_back) {
            return false;
        }
        index.waiting.leave(place, false);
        self.place = None;
        self.has_stepped_back = true;
        true
    }

    /// Sleeps until room may have come under `limit`, or until the put's deadline. Returns `false` without sleeping if that
    /// deadline has passed. `rooms` are the limits as the put last saw them.
    pub(super) fn sleep(&mut self, limit: Limit, rooms: &[LimitState]) -> bool {
        stall!("reserve.pause");
        let place = self.place();
        let first_slept_at = *self.first_slept_at.get_or_insert_with(Instant::now);
        let mut index = self.index.lock();
        let is_deleting = index.leaving_keys(limit.tenant()).next().is_some();
        let awaits_another = awaits_another(limit, rooms, is_deleting);
        let deadline = deadline(first_slept_at, index.waiting.advanced_at(place), awaits_another);
        if Instant::now() >= deadline {
            return false;
        }
        if let Some(signal) = index.waiting.signal_unless_news(place) {
            Guard::wait_until(&mut index, &signal, deadline);
        }
        true
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        if let Some(place) = self.place {
            self.index.lock().waiting.leave(place, false);
        }
    }
}

fn note_lacks(index: &mut Index, place: Place, rooms: &[LimitState]) {
    for room in rooms.iter().filter(|room| room.is_lacking()) {
        if let Some(account) = room.level.limit.account() {
            index.waiting.note_lack(place, account, room.used, room.level.target);
        }
    }
}
