//! Ghosts remember how often recently evicted keys were used (their frequency), so that a key that is written again keeps
//! its rank. The oldest ghost is dropped first.
//!
//! There are more ghosts than keys, so a ghost is compact: a four-byte fingerprint of the key in a ring, and five bytes
//! in a hash table, 11 to 18 bytes in all. Keys with the same fingerprint share a ghost. With a million
//! ghosts, such collisions give one key in two thousand a wrong frequency.
//!
//! The ghosts are not saved, so every restart forgets the use counts of evicted keys.

use crate::tables::{ChunkedQueue, SplitMap};

/// The most entries that one eviction drops from the history of evicted keys. A removal of many keys can put millions of
/// entries over the history's limit at once.
const MAX_HISTORY_DROPS_PER_EVICTION: usize = 1024;
/// The most times that one fingerprint can be in the ring, since its count is stored in three bits.
const MAX_FINGERPRINT_OCCURRENCES: u8 = 7;
const FREQUENCY_BITS: u32 = 5;

/// The table's entry for a fingerprint.
#[derive(Clone, Copy)]
struct EvictedKeyFingerprintEntry {
    /// How often the fingerprint is in the ring. The entry is deleted when that reaches 0.
    occurrences: u8,
    /// The key's frequency at its last eviction, or 0 once the key has been written again.
    frequency: u8,
}

impl EvictedKeyFingerprintEntry {
    fn packed(self) -> u8 {
        self.occurrences << FREQUENCY_BITS | self.frequency
    }

    fn unpacked(byte: u8) -> EvictedKeyFingerprintEntry {
        EvictedKeyFingerprintEntry {
            occurrences: byte >> FREQUENCY_BITS,
            frequency: byte & ((1 << FREQUENCY_BITS) - 1),
        }
    }
}

/// A ring of fingerprints in the order of their eviction, and a hash table to look them up.
#[derive(Default)]
pub(super) struct EvictedKeyHistory {
    ring: ChunkedQueue<Fingerprint>,
    /// The packed [`EvictedKeyFingerprintEntry`] of each fingerprint in the ring.
    table: SplitMap<Fingerprint, u8>,
}

tables!(EvictedKeyHistory { ring, table });

/// A key's hash, folded into four bytes. An array needs no alignment, so a table entry has no padding.
type Fingerprint = [u8; 4];

fn fingerprint_of(key: u64) -> Fingerprint {
    ((key ^ (key >> 32)) as u32).to_ne_bytes()
}

impl EvictedKeyHistory {
    /// Updates the table for a fingerprint that was taken off the ring.
    fn uncount_fingerprint(&mut self, fingerprint: Fingerprint) {
        let Some(entry) = self.table.get_mut(&fingerprint) else { return };
        let ghost = EvictedKeyFingerprintEntry::unpacked(*entry);
        if ghost.occurrences <= 1 {
            self.table.remove(&fingerprint);
        } else {
            *entry = EvictedKeyFingerprintEntry { occurrences: ghost.occurrences - 1, ..ghost }.packed();
        }
    }

    /// Records an evicted key's use count, and drops the oldest entries beyond `most`. The new entry is kept even if `most`
    /// is 0, so that a value that is overwritten can pass its use count to the new value.
    pub(super) fn remember(&mut self, key: u64, frequency: u8, most: usize) {
        for _ in 0..(self.ring.len() + 1).saturating_sub(most.max(1)).min(MAX_HISTORY_DROPS_PER_EVICTION) {
            if let Some(oldest) = self.ring.pop_front() {
                self.uncount_fingerprint(oldest);
            }
        }
        let fingerprint = fingerprint_of(key);
        let occurrences = self
            .table
            .get(&fingerprint)
            .map_or(0, |entry| EvictedKeyFingerprintEntry::unpacked(*entry).occurrences);
        if occurrences < MAX_FINGERPRINT_OCCURRENCES {
            self.ring.push_back(fingerprint);
        }
        let occurrences = (occurrences + 1).min(MAX_FINGERPRINT_OCCURRENCES);
        self.table.insert(fingerprint, EvictedKeyFingerprintEntry { occurrences, frequency }.packed());
    }

    /// Returns an evicted key's frequency and forgets it.
    pub(super) fn take_frequency(&mut self, key: u64) -> Option<u8> {
        let fingerprint = fingerprint_of(key);
        let entry = self.table.get_mut(&fingerprint)?;
        let ghost = EvictedKeyFingerprintEntry::unpacked(*entry);
        *entry = EvictedKeyFingerprintEntry { frequency: 0, ..ghost }.packed();
        if self.ring.back() == Some(&fingerprint) {
            // When a value is replaced, its entry is taken right after it was added. Free its place in the ring, so that
            // replacements do not push the entries of other evicted keys out.
            self.ring.pop_back();
            self.uncount_fingerprint(fingerprint);
        }
        Some(ghost.frequency).filter(|f| *f > 0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn the_oldest_goes_first_and_each_is_taken_once() {
        let mut ghosts = EvictedKeyHistory::default();
        for key in 1..=5 {
            ghosts.remember(key, key as u8, 3);
        }
        assert_eq!(
            (1..=5).map(|k| ghosts.take_frequency(k)).collect::<Vec<_>>(),
            [None, None, Some(3), Some(4), Some(5)]
        );
        assert_eq!(ghosts.take_frequency(4), None);
    }

    #[test]
    fn one_that_comes_again_counts_from_its_last_eviction() {
        let mut ghosts = EvictedKeyHistory::default();
        ghosts.remember(1, 4, 3);
        ghosts.remember(2, 1, 3);
        assert_eq!(ghosts.take_frequency(1), Some(4));
        ghosts.remember(1, 5, 3);
        // This pushes key 1's first eviction out of the ring. Its second eviction is still remembered.
        ghosts.remember(3, 1, 3);
        assert_eq!(ghosts.take_frequency(1), Some(5));
    }

    #[test]
    fn what_is_taken_at_once_displaces_no_other_ghost() {
        let mut ghosts = EvictedKeyHistory::default();
        ghosts.remember(1, 9, 2);
        for _ in 0..10 {
            ghosts.remember(2, 3, 2);
            assert_eq!(ghosts.take_frequency(2), Some(3));
        }
        assert_eq!(ghosts.take_frequency(1), Some(9));
        ghosts.remember(7, 2, 0);
        assert_eq!(ghosts.take_frequency(7), Some(2), "the newest stays even with a limit of 0");
    }

    /// The table agrees with a plain list of the last evictions, while it grows and shrinks.
    #[test]
    fn ghosts_agree_with_a_list() {
        let mut ghosts = EvictedKeyHistory::default();
        let mut model = VecDeque::<(u64, u8)>::new();
        let mut random = 0x9e37_79b9_7f4a_7c15_u64;
        for step in 0..60_000_u64 {
            random = random.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
            let most = 1 + (step / 100 % 300) as usize;
            // The keys span the range of fingerprints. They are few enough to recur, but rarely seven times in the ring.
            let key = (random >> 33) % 400 * 10_737_417 + 1;
            if random >> 32 & 1 == 0 {
                while model.len() >= most {
                    model.pop_front();
                }
                if model.iter().filter(|(k, _)| *k == key).count() >= MAX_FINGERPRINT_OCCURRENCES.into() {
                    continue;
                }
                ghosts.remember(key, 1 + (step % 31) as u8, most);
                model.iter_mut().filter(|(k, _)| *k == key).for_each(|ghost| ghost.1 = 0);
                model.push_back((key, 1 + (step % 31) as u8));
            } else {
                let found = model.iter().rev().find(|(k, _)| *k == key).map(|(_, f)| *f).filter(|f| *f > 0);
                assert_eq!(ghosts.take_frequency(key), found, "step {step}");
                model.iter_mut().filter(|(k, _)| *k == key).for_each(|ghost| ghost.1 = 0);
                if model.back().is_some_and(|(k, _)| *k == key) {
                    model.pop_back();
                }
            }
            assert_eq!(ghosts.ring.len(), model.len(), "step {step}");
        }
    }
}
