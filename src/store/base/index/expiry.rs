//! The expiry queue: the keys that have a time to live, ordered by deadline. Other keys cost nothing here.
//!
//! For each key the queue keeps two facts from its record: its last change and its own time to live. The deadline is
//! computed from these and the tenant's current time to live. So a new time to live for a tenant applies to all its keys at
//! once, and only the queue must be rebuilt. A write through a memory mapping changes a record without the daemon's
//! knowledge, so the background keeper thread reads a record's times again before deleting it.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Index, NodeId, NodeState};
use crate::os::Timespec;
use crate::store::base::policy::Slot;
use crate::tables::SplitMap;

/// The facts from a key's record that determine when the key expires.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyExpiryData {
    /// The last change of content.
    pub changed: Timespec,
    /// The key's own time to live, which overrides its tenant's.
    pub own_seconds: Option<u64>,
}

/// The keys that have a time to live. INVARIANT: `queue` has each of them once, at the time in `lives`
/// ([`Deadlines::check_life_is_queued`]).
#[derive(Debug, Default)]
pub struct Deadlines {
    lives: SplitMap<NodeId, (KeyExpiryData, Timespec)>,
    /// The keys, ordered by when the background keeper thread must next check whether they have expired.
    queue: BTreeSet<(Timespec, NodeId)>,
}

tables!(Deadlines { lives, queue });

impl Deadlines {
    fn set(&mut self, id: NodeId, life: KeyExpiryData, due_at: Timespec) {
        self.forget(id);
        self.lives.insert(id, (life, due_at));
        self.queue.insert((due_at, id));
    }

    /// Removes a key that is gone or no longer expires.
    pub(super) fn forget(&mut self, id: NodeId) {
        if let Some((_, due_at)) = self.lives.remove(&id) {
            self.queue.remove(&(due_at, id));
        }
    }

    /// Returns a key's expiry data, if it has a time to live.
    pub(super) fn expiry_data_of(&self, id: NodeId) -> Option<KeyExpiryData> {
        self.lives.get(&id).map(|(life, _)| *life)
    }

    /// Returns when the next key is due to be checked.
    pub(in crate::store) fn next_due_time(&self) -> Option<Timespec> {
        self.queue.first().map(|(due_at, _)| *due_at)
    }

    /// Returns up to `most` keys that are due at `now`, earliest first.
    pub(in crate::store) fn due_keys(&self, now: Timespec, most: usize) -> Vec<NodeId> {
        self.queue.iter().take_while(|(due_at, _)| *due_at <= now).take(most).map(|(_, id)| *id).collect()
    }

    /// Postpones the next expiry check of a key to `until`. Does nothing unless the key is queued and due at `now`.
    pub(in crate::store) fn postpone(&mut self, id: NodeId, now: Timespec, until: Timespec) {
        if let Some((life, due_at)) = self.lives.get(&id).copied()
            && due_at <= now
        {
            self.set(id, life, until);
        }
    }

    /// Checks a node that must not expire, and returns a sentence if it has a time to live.
    pub(super) fn check_has_no_life(&self, id: NodeId) -> Option<String> {
        self.lives.get(&id).map(|_| format!("node {} has a time to live but is not a key", id.slot()))
    }

    /// Checks a key that may expire, and returns a sentence if the queue lacks its time to live.
    pub(super) fn check_life_is_queued(&self, id: NodeId) -> Option<String> {
        let (_, due_at) = self.lives.get(&id)?;
        let is_queued = self.queue.contains(&(*due_at, id));
        (!is_queued).then(|| format!("node {} has a time to live but is not in the expiry queue", id.slot()))
    }

    /// Checks that the queue has as many entries as there are keys with a time to live. Returns a sentence if not.
    pub(super) fn describe_queue_length_mismatch(&self) -> Option<String> {
        let lives = self.lives.len();
        let queued = self.queue.len();
        (lives != queued)
            .then(|| format!("{lives} keys have a time to live, but the expiry queue has {queued} entries"))
    }

    /// All keys that have a time to live.
    pub(super) fn expiring_keys(&self) -> impl Iterator<Item = NodeId> {
        self.lives.iter().map(|(id, _)| *id)
    }
}

impl Index {
    fn compute_expiry_deadline(&self, id: NodeId, life: KeyExpiryData) -> Option<Timespec> {
        let node = self.linked(id).ok().filter(|node| node.dir.is_none() && !node.pinned)?;
        if self.is_attached(id) {
            return None;
        }
        let tenant = self.tenants.get(node.tenant.index());
        let seconds = life.own_seconds.or_else(|| tenant?.ttl_seconds)?;
        Some(add_seconds(life.changed, seconds))
    }

    /// Returns when a linked value expires, as of the last read of its record. `None` if it has no time to live.
    pub fn deadline(&self, id: NodeId) -> Option<Timespec> {
        self.compute_expiry_deadline(id, self.deadlines.expiry_data_of(id)?)
    }

    /// Returns whether a linked value has expired. A value does not expire while it is being edited in place.
    pub fn has_expired(&self, id: NodeId, now: Timespec) -> bool {
        self.deadline(id).is_some_and(|deadline| deadline <= now)
            && self.get(id).is_ok()
            && !self.is_written_or_protected(id)
    }

    /// Updates a linked value's deadline from its record. Returns whether it is now the next to expire.
    pub fn note_life(&mut self, id: NodeId, life: KeyExpiryData) -> bool {
        let Some(deadline) = self.compute_expiry_deadline(id, life) else {
            self.deadlines.forget(id);
            return false;
        };
        if self.deadlines.lives.get(&id) != Some(&(life, deadline)) {
            self.deadlines.set(id, life, deadline);
        }
        self.deadlines.queue.first() == Some(&(deadline, id))
    }

    /// Finds values that may have a time to live (with `all`, every value), in one batch of a scan of the index. The
    /// batch starts at slot `at`, and ends after `slots` slots or `most` values. Also returns the slot at which the next
    /// batch starts, or `Slot::MAX` if the scan is complete.
    pub(in crate::store) fn scan_batch_for_values_with_ttl(
        &self,
        at: Slot,
        all: bool,
        slots: usize,
        most: usize,
    ) -> (Vec<NodeId>, Slot) {
        let mut found = Vec::new();
        let mut slot = at;
        let end = self.nodes.len().min((at as usize).saturating_add(slots)) as Slot;
        while slot < end && found.len() < most {
            let node = self.at(slot);
            let id = self.id_of(slot);
            let of_tenant = || self.tenants.get(node.tenant.index()).is_some_and(|t| t.ttl_seconds.is_some());
            let is_value = node.state == NodeState::Linked && node.dir.is_none();
            if is_value && (all || of_tenant() || self.deadlines.expiry_data_of(id).is_some()) {
                found.push(id);
            }
            slot += 1;
        }
        (found, if slot as usize == self.nodes.len() { Slot::MAX } else { slot })
    }
}

fn add_seconds(time: Timespec, seconds: u64) -> Timespec {
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    Timespec { sec: time.sec.saturating_add(seconds), ..time }
}

/// Returns the time from `from` to `to`, or zero if `to` is earlier.
pub(in crate::store) fn time_between(from: Timespec, to: Timespec) -> Duration {
    if to <= from {
        return Duration::ZERO;
    }
    let seconds = to.sec.saturating_sub(from.sec) as u64;
    let to_nanos = Duration::from_nanos(to.nsec.into());
    let from_nanos = Duration::from_nanos(from.nsec.into());
    Duration::from_secs(seconds).saturating_add(to_nanos).saturating_sub(from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(sec: i64, nsec: u32) -> Timespec {
        Timespec { sec, nsec }
    }

    #[test]
    fn turns_come_in_order_and_each_key_has_one() {
        let mut deadlines = Deadlines::default();
        let life = KeyExpiryData { changed: at(1, 0), own_seconds: None };
        let a = NodeId(1);
        let b = NodeId(2);
        let c = NodeId(3);
        for (id, due_at) in [(a, at(30, 0)), (b, at(10, 5)), (c, at(10, 4)), (a, at(20, 0))] {
            deadlines.set(id, life, due_at);
        }
        assert_eq!(
            (
                [a, b, c].map(|id| deadlines.check_life_is_queued(id)),
                deadlines.describe_queue_length_mismatch()
            ),
            Default::default()
        );
        assert_eq!(deadlines.next_due_time(), Some(at(10, 4)));
        assert_eq!(deadlines.due_keys(at(10, 3), 9), []);
        assert_eq!(deadlines.due_keys(at(20, 0), 9), [c, b, a]);
        assert_eq!(deadlines.due_keys(at(20, 0), 2), [c, b]);
        deadlines.postpone(c, at(10, 4), at(40, 0));
        deadlines.postpone(a, at(10, 4), at(50, 0));
        assert_eq!(deadlines.due_keys(at(99, 0), 9), [b, a, c], "only what was due has another turn");
        deadlines.forget(b);
        deadlines.forget(b);
        assert_eq!((deadlines.expiry_data_of(b), deadlines.expiry_data_of(a)), (None, Some(life)));
        assert_eq!(
            (
                [a, b, c].map(|id| deadlines.check_life_is_queued(id)),
                deadlines.describe_queue_length_mismatch()
            ),
            Default::default()
        );
        assert_eq!(deadlines.check_has_no_life(a).unwrap(), "node 1 has a time to live but is not a key");
    }

    #[test]
    fn no_clock_and_no_time_to_live_overflows() {
        assert_eq!(add_seconds(at(5, 7), 3), at(8, 7));
        assert_eq!(add_seconds(at(5, 7), u64::MAX), at(i64::MAX, 7));
        assert_eq!(add_seconds(at(-5, 7), 3), at(-2, 7));
        assert_eq!(time_between(at(5, 7), at(8, 5)), Duration::new(2, 999_999_998));
        assert_eq!(time_between(at(8, 5), at(5, 7)), Duration::ZERO);
        assert!(time_between(at(i64::MIN, 0), at(i64::MAX, 0)) > Duration::from_secs(1 << 40));
    }
}
