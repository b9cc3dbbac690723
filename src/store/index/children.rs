//! A compact map from readdir cookies to the entries of a directory.
//!
//! A new entry gets a cookie above all others, and only a replacement reuses a cookie. So cookies are dense, and entries
//! are kept in short sorted lists, here called runs (unrelated to the runs of eviction). A run stores each cookie as an
//! offset from its base cookie. An entry costs about nine bytes, where a plain map would take 25.

use std::collections::BTreeMap;

use crate::store::evict::Slot;

/// The most entries that are appended to one sorted list before a new list is started.
const RUN: usize = 256;

/// The entries of one directory.
#[derive(Debug, Default)]
pub struct Children {
    /// Short sorted lists of (offset, slot), by base cookie. An entry's cookie is its list's base plus its offset.
    runs: BTreeMap<u64, Vec<(u32, Slot)>>,
}

impl Children {
    /// Whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Appends an entry, whose cookie must be higher than all others.
    pub(super) fn push(&mut self, cookie: u64, slot: Slot) {
        if let Some(mut last) = self.runs.last_entry()
            && let Ok(distance) = u32::try_from(cookie - last.key())
            && last.get().len() < RUN
        {
            last.get_mut().push((distance, slot));
        } else {
            self.runs.insert(cookie, vec![(0, slot)]);
        }
    }

    /// Inserts an entry at a free cookie anywhere in the order.
    pub(super) fn insert(&mut self, cookie: u64, slot: Slot) {
        if let Some((&first, run)) = self.runs.range_mut(..=cookie).next_back()
            && let Ok(distance) = u32::try_from(cookie - first)
        {
            run.insert(run.partition_point(|e| e.0 < distance), (distance, slot));
        } else {
            self.runs.insert(cookie, vec![(0, slot)]);
        }
    }

    /// Removes the entry of a cookie, if it is there.
    pub(super) fn remove(&mut self, cookie: u64) {
        let Some((&first, run)) = self.runs.range_mut(..=cookie).next_back() else { return };
        let Ok(at) = run.binary_search_by_key(&(cookie - first), |e| u64::from(e.0)) else { return };
        run.remove(at);
        if run.is_empty() {
            self.runs.remove(&first);
        } else if run.len() <= RUN / 4 {
            self.absorb_next(first);
            if let Some((&before, _)) = self.runs.range(..first).next_back() {
                self.absorb_next(before);
            }
        }
    }

    /// Merges the list with base cookie `first` and the next list if both are short, and frees spare capacity.
    fn absorb_next(&mut self, first: u64) {
        let Some(mut run) = self.runs.remove(&first) else { return };
        if let Some((&next, others)) = self.runs.range(first..).next()
            && run.len() + others.len() <= RUN / 2
            && let Some(last) = others.last()
            && u32::try_from(next - first + u64::from(last.0)).is_ok()
        {
            run.extend(others.iter().map(|&(distance, slot)| ((next - first) as u32 + distance, slot)));
            self.runs.remove(&next);
        }
        if run.capacity() > 4 * run.len() {
            run.shrink_to(2 * run.len());
        }
        self.runs.insert(first, run);
    }

    /// Returns the slots of all entries, in cookie order.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.runs.values().flatten().map(|e| e.1)
    }

    /// Returns the cookies and slots of the entries after `cookie`, in order.
    pub fn behind(&self, cookie: u64) -> impl Iterator<Item = (u64, Slot)> {
        let start = self.runs.range(..=cookie).next_back().map_or(0, |(&first, _)| first);
        self.runs.range(start..).flat_map(move |(&first, run)| {
            let from = run.partition_point(|e| first + u64::from(e.0) <= cookie);
            run[from..].iter().map(move |e| (first + u64::from(e.0), e.1))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    #[test]
    fn entries_agree_with_a_map() {
        let mut random = Random(7);
        let (mut children, mut map, mut next) = (Children::default(), BTreeMap::new(), 3_u64);
        for step in 0..60_000_u32 {
            // Grow, shrink, and grow again, with occasional cookie jumps of more than 32 bits.
            let removes = random.below(100) < if step / 10_000 % 2 == 0 { 30 } else { 80 };
            if removes && !map.is_empty() {
                let from = next.saturating_sub(random.below(40_000) as u64);
                let cookie = map.range(from..).next().map_or(from, |(&c, _)| c);
                children.remove(cookie);
                map.remove(&cookie);
                if step % 3 == 0 {
                    children.insert(cookie, step);
                    map.insert(cookie, step);
                }
            } else {
                next += if random.below(5_000) == 0 { 1 << 33 } else { 1 + random.below(2) as u64 };
                children.push(next, step);
                map.insert(next, step);
            }
            if step % 500 == 0 {
                assert!(children.slots().eq(map.values().copied()), "{step}");
                let at = next.saturating_sub(random.below(60_000) as u64);
                let behind = map.range(at + 1..).map(|(&c, &s)| (c, s));
                assert!(children.behind(at).eq(behind), "{step}");
                assert_eq!(children.is_empty(), map.is_empty());
            }
        }
        let cookies: Vec<u64> = map.keys().copied().collect();
        cookies.iter().for_each(|c| children.remove(*c));
        assert!(children.is_empty() && children.behind(0).next().is_none());
    }

    /// After all but one entry in 256 are removed, the sorted lists are merged instead of holding one entry each.
    #[test]
    fn few_entries_of_many_need_few_runs() {
        let mut children = Children::default();
        (0..256_000_u32).for_each(|n| children.push(u64::from(n) + 3, n));
        (0..256_000_u32).filter(|n| n % 256 != 5).for_each(|n| children.remove(u64::from(n) + 3));
        assert_eq!(children.slots().count(), 1000);
        assert!(children.runs.len() < 32, "{}", children.runs.len());
        let room: usize = children.runs.values().map(Vec::capacity).sum();
        assert!(room <= 4 * 1000, "{room}");
    }
}
