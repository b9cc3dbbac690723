//! Multi-queue replacement (Zhou, Philbin and Li, USENIX ATC 2001). `mq-chain` also evicts a key sequence from its end.
//!
//! A key's frequency is the number of its uses, and the key is in the queue numbered log2(frequency). The victim is the
//! coldest key of the lowest queue. A key that goes unused for a period, the *lifetime*, drops one queue.
//! [`EvictedKeyHistory`] remembers an evicted key's frequency for a while, in case the key is written again.
//!
//! The lifetime is measured on a clock that uses of keys advance, and a hit advances it far more than a new key. A store
//! that is small for its workload has few hits, so its clock runs slowly, and reused keys stay in the high queues while
//! the rest of the store is replaced many times. A large store has many hits, so idle keys drop quickly and the policy
//! behaves almost like LRU, which is hard to beat at that size.

use super::ghosts::EvictedKeyHistory;
use super::list::{ListInsertPosition, SlotLinkTable, SlotList};
use super::{Admission, Heat, Later, Passed, Policy, SearchScope, Slot, VictimSearch, VictimVerdict, Walk};
use crate::config::EvictOptions;

/// The policy's clock counts ticks, and this many ticks make one nominal access to a key. Periods such as
/// [`EvictOptions::lifetime_percent`] are given in these accesses.
const TICKS_PER_ACCESS: u32 = 16;
/// The ticks by which a hit advances the clock. In `scripts/replay`, values from 40 to 48 do about equally well.
const CLOCK_TICKS_PER_HIT: u32 = 44;
/// The ticks by which the clock advances when a key is written again after its eviction or replacement.
const AGING_CLOCK_TICKS_PER_KEY_REWRITE: u32 = TICKS_PER_ACCESS;
/// The ticks by which the clock advances for a new key, or for a hit that closely follows another on the same key. It is
/// not 0, so that unused keys age under any traffic.
const MIN_TICKS_PER_USE: u32 = 1;
/// Hits on one key within a short period count as one use, because with tensor parallelism every GPU worker may read the
/// same file for one request. This is that period's length: 3 means 3 accesses for every 100 keys in the store. It is the
/// "correlated reference period" of O'Neil, O'Neil and Weikum (SIGMOD 1993).
const CORRELATED_HIT_PERIOD_PERCENT: u32 = 3;

/// A slot's state in the queues. With its links it takes 14 bytes.
#[derive(Clone, Copy, Default)]
#[repr(C, packed(2))]
struct QueueEntry {
    /// The clock at the key's last counted use or demotion.
    placed_at: u32,
    frequency: u8,
    queue: u8,
}

impl QueueEntry {
    fn eviction_rank(self) -> Heat {
        Heat::new(self.queue, self.frequency)
    }
}

/// The multi-queue eviction policies, `mq` and `mq-chain`, which keep keys in queues by how often they were used.
pub(super) struct MultiQueuePolicy {
    links: SlotLinkTable<QueueEntry>,
    queues: Vec<SlotList>,
    ghosts: EvictedKeyHistory,
    /// The ticks so far. Wrapping is harmless: an idle key drops to the lowest queue before its age could wrap.
    clock: u32,
    options: EvictOptions,
    chain: bool,
}

tables!(MultiQueuePolicy { links, queues, ghosts });

impl MultiQueuePolicy {
    pub(super) fn mq(options: EvictOptions) -> MultiQueuePolicy {
        MultiQueuePolicy {
            links: SlotLinkTable::default(),
            queues: vec![SlotList::default(); options.queues.into()],
            ghosts: EvictedKeyHistory::default(),
            clock: 0,
            options,
            chain: false,
        }
    }

    pub(super) fn mq_chain(options: EvictOptions) -> MultiQueuePolicy {
        MultiQueuePolicy { chain: true, ..MultiQueuePolicy::mq(options) }
    }

    /// The queue that a key of this frequency enters when it is used.
    fn queue_for_frequency(&self, frequency: u8) -> u8 {
        (frequency.max(1).ilog2() as u8).min(self.options.queues - 1)
    }

    /// The state of a key that has just reached this frequency.
    fn entry_for_just_used_key(&self, frequency: u8) -> QueueEntry {
        QueueEntry { placed_at: self.clock, frequency, queue: self.queue_for_frequency(frequency) }
    }

    /// Returns the length, in clock ticks, of a period that grows with the store: `percent` accesses for every 100 keys.
    fn period_ticks(&self, percent: u32) -> u32 {
        let ticks = self.links.len() as u64 * u64::from(TICKS_PER_ACCESS) * u64::from(percent) / 100;
        ticks.min(u64::from(u32::MAX / 2)) as u32
    }

    fn ticks_since_placed_in_queue(&self, entry: QueueEntry) -> u32 {
        self.clock.wrapping_sub(entry.placed_at)
    }

    fn unlink(&mut self, slot: Slot) -> Option<QueueEntry> {
        let entry = self.links.get(slot)?;
        self.links.unlink(&mut self.queues[usize::from(entry.queue)], slot);
        Some(entry)
    }

    /// Moves a slot to the hot end of the queue that `entry` names. Under `mq-chain`, if `after` (the key that the same
    /// process used before it) is in that queue, the slot is instead placed so that it is evicted just before `after`.
    fn move_to_hot_end_or_predecessor(&mut self, slot: Slot, entry: QueueEntry, after: Option<Slot>) {
        let is_in_queue = |slot: &Slot| self.links.get(*slot).is_some_and(|other| other.queue == entry.queue);
        let position = match after.filter(|after| self.chain && is_in_queue(after)) {
            Some(after) if after == slot => return self.links.set(slot, entry),
            after => after.map_or(ListInsertPosition::HotEnd, ListInsertPosition::ColderThan),
        };
        self.unlink(slot);
        self.links.link(&mut self.queues[usize::from(entry.queue)], slot, entry, position);
    }

    /// Advances the clock. Then moves each queue's coldest key down one queue, if that key has been idle for longer than
    /// the lifetime.
    fn advance_clock_and_demote_idle(&mut self, ticks: u32) {
        self.clock = self.clock.wrapping_add(ticks);
        // Make the lifetime at least two hits long. In a tiny store, a key could otherwise be demoted before the next key
        // that the same process uses is queued after it.
        let lifetime = self.period_ticks(self.options.lifetime_percent).max(2 * CLOCK_TICKS_PER_HIT);
        for queue in 1..self.options.queues {
            if let Some(slot) = self.queues[usize::from(queue)].coldest()
                && let Some(entry) =
                    self.links.get(slot).filter(|entry| self.ticks_since_placed_in_queue(*entry) > lifetime)
            {
                self.move_to_hot_end_or_predecessor(
                    slot,
                    QueueEntry { placed_at: self.clock, queue: queue - 1, ..entry },
                    None,
                );
            }
        }
    }
}

impl Policy for MultiQueuePolicy {
    #[cfg(feature = "failpoints")]
    fn count_tables(&self, name: &str, sizes: &mut crate::tables::census::LengthsByFieldPath) {
        crate::tables::census::Census::count_rows(self, name, sizes);
    }

    fn insert(&mut self, slot: Slot, admission: Admission) {
        let old = self.links.get(slot);
        let ghost = self.ghosts.take_frequency(admission.key);
        let frequency = old.map_or(1, |old| old.frequency).max(ghost.map_or(1, Heat::incremented_frequency));
        self.move_to_hot_end_or_predecessor(slot, self.entry_for_just_used_key(frequency), admission.after);
        match (ghost, old) {
            (Some(_), _) => self.advance_clock_and_demote_idle(AGING_CLOCK_TICKS_PER_KEY_REWRITE),
            (None, None) => self.advance_clock_and_demote_idle(MIN_TICKS_PER_USE),
            // The key was only renamed. That is not another use, so the clock stands still.
            (None, Some(_)) => {}
        }
    }

    fn restore(&mut self, slot: Slot, heat: Heat) {
        let queue = heat.eviction_queue_index().min(self.options.queues - 1);
        self.move_to_hot_end_or_predecessor(
            slot,
            QueueEntry { queue, ..self.entry_for_just_used_key(heat.frequency()) },
            None,
        );
    }

    fn touch(&mut self, slot: Slot, after: Option<Slot>) {
        let Some(old) = self.links.get(slot) else { return };
        let is_correlated = old.frequency > 1
            && old.queue == self.queue_for_frequency(old.frequency)
            && self.ticks_since_placed_in_queue(old) < self.period_ticks(CORRELATED_HIT_PERIOD_PERCENT);
        let (entry, ticks) = match is_correlated {
            true => (old, MIN_TICKS_PER_USE),
            false => (
                self.entry_for_just_used_key(Heat::incremented_frequency(old.frequency)),
                CLOCK_TICKS_PER_HIT,
            ),
        };
        self.move_to_hot_end_or_predecessor(slot, entry, after);
        self.advance_clock_and_demote_idle(ticks);
    }

    fn remove(&mut self, slot: Slot) {
        self.unlink(slot);
    }

    fn evicted(&mut self, slot: Slot, key: u64) {
        let most_ghosts = self.links.len() as u64 * u64::from(self.options.ghosts_percent) / 100;
        if let Some(entry) = self.unlink(slot) {
            self.ghosts.remember(key, entry.frequency, most_ghosts as usize);
        }
    }

    fn remembers(&self) -> bool {
        true
    }

    fn victim(&self, scope: SearchScope, ask: &mut dyn FnMut(Slot) -> VictimVerdict) -> VictimSearch {
        let mut found = VictimSearch::default();
        for (queue, list) in (0..).zip(&self.queues) {
            let (slot, range) = self.links.find_victim(list, scope, ask);
            found.passed.extend(range.map(|range| (queue, range)));
            if slot.is_some() {
                return VictimSearch { slot, ..found };
            }
        }
        found
    }

    fn note_passed(&mut self, scope: SearchScope, passed: Passed) {
        for (queue, range) in passed {
            self.queues[usize::from(queue)].skip_ranges.save(scope, range);
        }
    }

    fn forget_passed(&mut self, scope: SearchScope) {
        self.queues.iter_mut().for_each(|list| list.skip_ranges.clear(scope));
    }

    fn heat(&self, slot: Slot) -> Option<Heat> {
        self.links.get(slot).map(QueueEntry::eviction_rank)
    }

    fn order_later(&self) -> Later {
        let links = self.links.clone();
        let queues = self.queues.clone();
        Box::new(move || {
            let all = queues.iter().flat_map(|list| links.iter(list));
            all.filter_map(|s| Some((s, links.get(s)?.eviction_rank()))).collect()
        })
    }

    fn walk(&mut self, walk: &mut Walk, most: usize, found: &mut Vec<(Slot, Heat)>) -> bool {
        let queue = |number| Some((number, self.queues.get(number as usize)?));
        self.links
            .visit_next_slots(walk, queue, most, |slot, entry| found.push((slot, entry.eviction_rank())))
    }

    fn len(&self) -> usize {
        self.links.len()
    }
}
