//! A compact map from readdir cookies to the entries of a directory.
//!
//! A new entry gets a cookie above all others, and only a name that is created again reuses a cookie. So cookies are dense,
//! and entries are kept in short sorted lists, called chunks. A chunk stores each cookie as an offset from its base cookie.
//! An entry costs about six bytes, where a plain map would take 25.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use crate::store::base::policy::Slot;

/// The most entries that are appended to one sorted list before a new list is started.
const MAX_ENTRIES_PER_CHUNK: usize = 256;

/// An entry's cookie, as an offset from its list's base, and its slot. Packed, because every key has one.
#[derive(Debug, Clone, Copy)]
#[repr(C, packed(2))]
struct ChildEntry {
    offset: u16,
    slot: Slot,
}

/// The entries of one directory. INVARIANT: no list is empty, except for `last` in an empty directory.
#[derive(Debug, Default)]
pub struct Children {
    /// The directory's entries in short sorted chunks, keyed by base readdir cookie. The final chunk is in `last`.
    chunks: BTreeMap<u64, Vec<ChildEntry>>,
    /// The last chunk of entries, with its base cookie. Most directories have no other, so `chunks` allocates nothing.
    last: (u64, Vec<ChildEntry>),
    len: usize,
}

impl Children {
    /// Whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(in crate::store) fn len(&self) -> usize {
        self.len
    }

    /// The chunks of directory entries whose base readdir cookie is in `bases`, in order, each with that cookie.
    fn chunks_with_base_in(
        &self,
        bases: RangeInclusive<u64>,
    ) -> impl DoubleEndedIterator<Item = (u64, &[ChildEntry])> {
        let last =
            (!self.last.1.is_empty() && bases.contains(&self.last.0)).then(|| (self.last.0, &*self.last.1));
        self.chunks.range(bases).map(|(base, chunk)| (*base, &**chunk)).chain(last)
    }

    /// Returns the chunk of directory entries that holds, or would hold, a readdir cookie, with the chunk's base cookie.
    fn chunk_for_cookie_mut(&mut self, cookie: u64) -> Option<(u64, &mut Vec<ChildEntry>)> {
        if !self.last.1.is_empty() && cookie >= self.last.0 {
            return Some((self.last.0, &mut self.last.1));
        }
        self.chunks.range_mut(..=cookie).next_back().map(|(base, chunk)| (*base, chunk))
    }

    fn add_chunk(&mut self, mut chunk: (u64, Vec<ChildEntry>)) {
        if self.last.1.is_empty() || chunk.0 > self.last.0 {
            std::mem::swap(&mut self.last, &mut chunk);
        }
        if !chunk.1.is_empty() {
            self.chunks.insert(chunk.0, chunk.1);
        }
    }

    fn take_chunk(&mut self, base: u64) -> Vec<ChildEntry> {
        match base == self.last.0 {
            true => std::mem::replace(&mut self.last, self.chunks.pop_last().unwrap_or_default()).1,
            false => self.chunks.remove(&base).unwrap_or_default(),
        }
    }

    /// Appends an entry, whose cookie must be higher than all others.
    pub(super) fn push(&mut self, cookie: u64, slot: Slot) {
        if (1..MAX_ENTRIES_PER_CHUNK).contains(&self.last.1.len())
            && let Ok(offset) = u16::try_from(cookie - self.last.0)
        {
            self.last.1.push(ChildEntry { offset, slot });
        } else {
            // A directory that has filled one list will probably fill the next.
            let mut chunk = Vec::with_capacity(if self.last.1.len() >= MAX_ENTRIES_PER_CHUNK {
                MAX_ENTRIES_PER_CHUNK
            } else {
                1
            });
            chunk.push(ChildEntry { offset: 0, slot });
            self.add_chunk((cookie, chunk));
        }
        self.len += 1;
    }

    /// Inserts an entry at a free cookie anywhere in the order.
    pub(super) fn insert(&mut self, cookie: u64, slot: Slot) {
        if let Some((base, chunk)) = self.chunk_for_cookie_mut(cookie)
            && let Ok(offset) = u16::try_from(cookie - base)
        {
            chunk.insert(chunk.partition_point(|e| e.offset < offset), ChildEntry { offset, slot });
        } else {
            self.add_chunk((cookie, vec![ChildEntry { offset: 0, slot }]));
        }
        self.len += 1;
    }

    /// Removes the entry of a cookie, if it is there.
    pub(super) fn remove(&mut self, cookie: u64) {
        let Some((base, chunk)) = self.chunk_for_cookie_mut(cookie) else { return };
        let Ok(at) = chunk.binary_search_by_key(&(cookie - base), |e| u64::from(e.offset)) else { return };
        chunk.remove(at);
        if chunk.is_empty() {
            self.take_chunk(base);
        } else if chunk.len() <= MAX_ENTRIES_PER_CHUNK / 4 {
            if chunk.capacity() > 4 * chunk.len() {
                chunk.shrink_to(2 * chunk.len());
            }
            self.merge_with_next_chunk_if_short(base);
            let before = base.checked_sub(1).and_then(|end| self.chunks_with_base_in(0..=end).next_back());
            before
                .map(|(before, _)| before)
                .into_iter()
                .for_each(|before| self.merge_with_next_chunk_if_short(before));
        }
        self.len -= 1;
    }

    /// Merges the list with this base cookie and the next list, if both are short.
    fn merge_with_next_chunk_if_short(&mut self, base: u64) {
        let mut chunks = self.chunks_with_base_in(base..=u64::MAX);
        let (Some((_, chunk)), Some((next, others))) = (chunks.next(), chunks.next()) else { return };
        drop(chunks);
        let fits = |last: &ChildEntry| u16::try_from(next - base + u64::from(last.offset)).is_ok();
        if chunk.len() + others.len() <= MAX_ENTRIES_PER_CHUNK / 2 && others.last().is_some_and(fits) {
            let moved = self.take_chunk(next).into_iter();
            if let Some((_, chunk)) = self.chunk_for_cookie_mut(base) {
                chunk.extend(moved.map(|e| ChildEntry { offset: (next - base) as u16 + e.offset, ..e }));
            }
        }
    }

    /// The slot of the entry with this cookie.
    pub(super) fn get(&self, cookie: u64) -> Option<Slot> {
        let (base, chunk) = self.chunks_with_base_in(0..=cookie).next_back()?;
        chunk.binary_search_by_key(&(cookie - base), |e| u64::from(e.offset)).ok().map(|at| chunk[at].slot)
    }

    /// Returns the slots of all entries, in cookie order.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.chunks_with_base_in(0..=u64::MAX).flat_map(|(_, chunk)| chunk).map(|e| e.slot)
    }

    /// Returns the cookies and slots of the entries after `cookie`, in order.
    pub fn behind(&self, cookie: u64) -> impl Iterator<Item = (u64, Slot)> {
        let start = self.chunks_with_base_in(0..=cookie).next_back().map_or(0, |(base, _)| base);
        self.chunks_with_base_in(start..=u64::MAX).flat_map(move |(base, chunk)| {
            let from = chunk.partition_point(|e| base + u64::from(e.offset) <= cookie);
            chunk[from..].iter().map(move |e| (base + u64::from(e.offset), e.slot))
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
        let mut children = Children::default();
        let mut map = BTreeMap::new();
        let mut next = 3_u64;
        for step in 0..60_000_u32 {
            // Grow, shrink, and grow again, with occasional cookie jumps that no offset can hold.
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
                next += match random.below(5_000) {
                    0 => 1 << 33,
                    1..20 => 30_000,
                    _ => 1 + random.below(2) as u64,
                };
                children.push(next, step);
                map.insert(next, step);
            }
            if step % 500 == 0 {
                assert!(children.slots().eq(map.values().copied()), "{step}");
                let at = next.saturating_sub(random.below(60_000) as u64);
                let behind = map.range(at + 1..).map(|(&c, &s)| (c, s));
                assert!(children.behind(at).eq(behind), "{step}");
                assert_eq!(children.len(), map.len());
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
        assert!(children.chunks.len() < 32, "{}", children.chunks.len());
        let room: usize = children.chunks.values().chain([&children.last.1]).map(Vec::capacity).sum();
        assert!(room <= 4 * 1000, "{room}");
    }
}
