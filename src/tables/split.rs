//! A hash table made of small subtables. A full subtable is split in two by one more bit of its entries' hashes (extendible
//! hashing: Fagin, Nievergelt, Pippenger and Strong, 1979).

use std::hash::{BuildHasher, Hash};

use hashbrown::hash_table::Entry;
use hashbrown::{DefaultHashBuilder, HashTable};

use super::count_access;

/// The capacity of a subtable: seven eighths of 2,048 buckets.
const SUBTABLE_CAPACITY: usize = 1792;
/// A full subtable with fewer entries than this is rebuilt instead of split, since deleted entries fill its buckets.
const MIN_ENTRIES_TO_SPLIT: usize = SUBTABLE_CAPACITY / 8 * 7;
/// The lowest of the hash bits that select the subtable. A subtable itself uses the lowest bits and the top 7.
const FIRST_SUBTABLE_HASH_BIT: u32 = 25;

#[derive(Debug)]
struct Subtable<T> {
    /// How many of the hash bits that select the subtable are the same in all its entries.
    bits: u32,
    entries: HashTable<T>,
}

/// A hash table whose user hashes and compares the entries, as with [`HashTable`]. The hash must be randomly seeded:
/// entries whose hashes agree cannot be split.
#[derive(Debug)]
pub(crate) struct SplitTable<T> {
    parts: Vec<Subtable<T>>,
    /// The subtable's index for each value of the selecting hash bits. The length is a power of two.
    directory: Vec<u32>,
    len: usize,
}

impl<T> Default for SplitTable<T> {
    fn default() -> Self {
        SplitTable {
            parts: vec![Subtable { bits: 0, entries: HashTable::new() }],
            directory: vec![0],
            len: 0,
        }
    }
}

fn subtable_selector_bits(hash: u64) -> usize {
    (hash >> FIRST_SUBTABLE_HASH_BIT) as usize
}

fn subtable_index_of(directory: &[u32], hash: u64) -> usize {
    directory[subtable_selector_bits(hash) & (directory.len() - 1)] as usize
}

impl<T> SplitTable<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64, is_it: impl FnMut(&T) -> bool) -> Option<&T> {
        count_access();
        self.parts[subtable_index_of(&self.directory, hash)].entries.find(hash, is_it)
    }

    pub(crate) fn find_mut(&mut self, hash: u64, is_it: impl FnMut(&T) -> bool) -> Option<&mut T> {
        count_access();
        self.parts[subtable_index_of(&self.directory, hash)].entries.find_mut(hash, is_it)
    }

    pub(crate) fn remove(&mut self, hash: u64, is_it: impl FnMut(&T) -> bool) -> Option<T> {
        count_access();
        let found =
            self.parts[subtable_index_of(&self.directory, hash)].entries.find_entry(hash, is_it).ok()?;
        self.len -= 1;
        Some(found.remove().0)
    }

    /// Inserts an entry that the table does not have. `hash_of` gives the hash of any entry.
    pub(crate) fn insert_unique(&mut self, hash: u64, value: T, hash_of: impl Fn(&T) -> u64) {
        let hash_of = |entry: &T| {
            count_access();
            hash_of(entry)
        };
        let number = subtable_index_of(&self.directory, hash);
        let entries = &mut self.parts[number].entries;
        if entries.len() == entries.capacity() && entries.len() >= MIN_ENTRIES_TO_SPLIT {
            self.split(subtable_selector_bits(hash), hash_of);
        } else if entries.len() == entries.capacity() && entries.len() > SUBTABLE_CAPACITY / 2 {
            // Rebuild the subtable without its deleted entries, or hashbrown would double it.
            for entry in std::mem::replace(entries, HashTable::with_capacity(SUBTABLE_CAPACITY)) {
                entries.insert_unique(hash_of(&entry), entry, hash_of);
            }
        }
        self.parts[subtable_index_of(&self.directory, hash)].entries.insert_unique(hash, value, hash_of);
        self.len += 1;
    }

    /// Splits in two the subtable that the hash bits `chosen` select.
    fn split(&mut self, chosen: usize, hash_of: impl Fn(&T) -> u64) {
        let number = self.directory[chosen & (self.directory.len() - 1)] as usize;
        let bits = self.parts[number].bits;
        let bit = 1_usize << bits;
        if bit == self.directory.len() {
            self.directory.extend_from_within(..);
        }
        let half = || Subtable { bits: bits + 1, entries: HashTable::with_capacity(SUBTABLE_CAPACITY) };
        let old = std::mem::replace(&mut self.parts[number], half());
        let mut upper = half();
        for entry in old.entries {
            let hash = hash_of(&entry);
            let half =
                if subtable_selector_bits(hash) & bit == 0 { &mut self.parts[number] } else { &mut upper };
            half.entries.insert_unique(hash, entry, &hash_of);
        }
        let first = chosen & (bit - 1) | bit;
        self.directory[first..].iter_mut().step_by(2 * bit).for_each(|part| *part = self.parts.len() as u32);
        self.parts.push(upper);
    }

    /// Splits the subtables ahead of time, so that about `more` further entries cause no split.
    pub(crate) fn reserve(&mut self, more: usize, hash_of: impl Fn(&T) -> u64) {
        let parts = (self.len + more).div_ceil(MIN_ENTRIES_TO_SPLIT).next_power_of_two();
        for chosen in 0..parts {
            while 1
                << self.parts[subtable_index_of(&self.directory, (chosen as u64) << FIRST_SUBTABLE_HASH_BIT)]
                    .bits
                < parts
            {
                self.split(chosen, &hash_of);
            }
        }
    }

    /// Divides the subtables into up to `count` groups, which `fill` may give to a thread each. Inserting into a group
    /// splits no subtable, so call [`SplitTable::reserve`] first.
    pub(crate) fn fill_subtables_in_parallel<R>(
        &mut self,
        count: usize,
        fill: impl FnOnce(Vec<SubtablesForOneThread<'_, T>>) -> R,
    ) -> R {
        let size = self.parts.len().div_ceil(count);
        let directory = &*self.directory;
        let shares = self.parts.chunks_mut(size).zip((0..).step_by(size));
        let filled =
            fill(shares.map(|(parts, first)| SubtablesForOneThread { parts, first, directory }).collect());
        self.len = self.parts.iter().map(|part| part.entries.len()).sum();
        filled
    }

    /// All entries, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.parts.iter().flat_map(|part| &part.entries).inspect(|_| count_access())
    }
}

/// Some consecutive subtables of a [`SplitTable`], to be filled by one thread.
pub(crate) struct SubtablesForOneThread<'a, T> {
    parts: &'a mut [Subtable<T>],
    /// The index of the first of these subtables in the whole table.
    first: usize,
    directory: &'a [u32],
}

impl<T> SubtablesForOneThread<'_, T> {
    /// Inserts an entry unless the table has an equal one, and returns whether it did. Returns `None` if the entry belongs
    /// to another thread's subtables.
    #[inline]
    pub(crate) fn insert(
        &mut self,
        hash: u64,
        value: T,
        is_it: impl FnMut(&T) -> bool,
        hash_of: impl Fn(&T) -> u64,
    ) -> Option<bool> {
        let part = self.parts.get_mut(subtable_index_of(self.directory, hash).wrapping_sub(self.first))?;
        let Entry::Vacant(place) = part.entries.entry(hash, is_it, hash_of) else { return Some(false) };
        place.insert(value);
        Some(true)
    }
}

/// A hash map that grows by splitting small subtables, so that no insertion moves many entries.
#[derive(Debug)]
pub(crate) struct SplitMap<K, V> {
    table: SplitTable<(K, V)>,
    hasher: DefaultHashBuilder,
}

impl<K, V> Default for SplitMap<K, V> {
    fn default() -> Self {
        SplitMap { table: SplitTable::default(), hasher: DefaultHashBuilder::default() }
    }
}

impl<K: Hash + Eq, V> SplitMap<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.table.find(self.hasher.hash_one(key), |entry| entry.0 == *key).map(|entry| &entry.1)
    }

    pub(crate) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.table.find_mut(self.hasher.hash_one(key), |entry| entry.0 == *key).map(|entry| &mut entry.1)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        if let Some(old) = self.get_mut(&key) {
            *old = value;
            return;
        }
        let hasher = &self.hasher;
        self.table.insert_unique(hasher.hash_one(&key), (key, value), |entry| hasher.hash_one(&entry.0));
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.table.remove(self.hasher.hash_one(key), |entry| entry.0 == *key).map(|entry| entry.1)
    }

    /// All keys and values, in no particular order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(K, V)> {
        self.table.iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;
    use crate::random::Random;
    use crate::tables::work::entries_accessed_by_this_thread;

    #[test]
    fn a_map_agrees_with_a_plain_one_and_no_insertion_moves_more_than_a_part() {
        let mut map = SplitMap::default();
        let mut plain = HashMap::new();
        let mut random = Random(5);
        for step in 0..200_000 {
            // Most keys are new, so deleted entries pile up in the subtables while the size levels off.
            let key = step - random.below(step.min(50) + 1);
            let before = entries_accessed_by_this_thread();
            map.insert(key, step);
            assert!(
                entries_accessed_by_this_thread() - before <= SUBTABLE_CAPACITY as u64 + 2,
                "step {step}"
            );
            plain.insert(key, step);
            let old = step.wrapping_sub(38_000);
            assert_eq!(map.remove(&old), plain.remove(&old));
            assert_eq!(map.len(), plain.len());
        }
        assert!(plain.iter().all(|(key, value)| map.get(key) == Some(value)));
        assert_eq!(map.iter().count(), plain.len());
        assert!(map.table.parts.iter().all(|part| part.entries.capacity() <= SUBTABLE_CAPACITY));
        assert!(
            map.table.parts.len() <= 2 * plain.len() / (SUBTABLE_CAPACITY / 2),
            "{}",
            map.table.parts.len()
        );
    }

    #[test]
    fn reserved_room_keeps_the_entries_and_spares_later_splits() {
        let mut table = SplitTable::default();
        let hasher = DefaultHashBuilder::default();
        let hash_of = |n: &u32| hasher.hash_one(n);
        (0..3000).for_each(|n| table.insert_unique(hash_of(&n), n, hash_of));
        table.reserve(17_000, hash_of);
        let parts = table.parts.len();
        (3000..20_000).for_each(|n| table.insert_unique(hash_of(&n), n, hash_of));
        assert_eq!((parts, table.parts.len(), table.len()), (16, 16, 20_000));
        assert!((0..20_000).all(|n| table.find(hash_of(&n), |entry| *entry == n).is_some()));
    }
}
