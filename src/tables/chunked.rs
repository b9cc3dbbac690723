//! Sequences that are stored in chunks of a fixed size.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};

use super::count_access;

/// The number of entries in a chunk.
const ENTRIES_PER_CHUNK: usize = 1 << 13;

/// Creates the chunk with this number. The first one grows with its entries, so that a small table stays small.
fn new_chunk<T>(number: usize) -> Vec<T> {
    Vec::with_capacity(if number == 0 { 0 } else { ENTRIES_PER_CHUNK })
}

/// A vector in chunks, so that growth moves no entries. INVARIANT: no chunk is empty, and all but the last are full.
#[derive(Debug)]
pub(crate) struct ChunkedVec<T> {
    chunks: Vec<Vec<T>>,
}

impl<T> Default for ChunkedVec<T> {
    fn default() -> Self {
        ChunkedVec { chunks: Vec::new() }
    }
}

impl<T> ChunkedVec<T> {
    pub(crate) fn len(&self) -> usize {
        self.chunks.last().map_or(0, |last| (self.chunks.len() - 1) * ENTRIES_PER_CHUNK + last.len())
    }

    #[inline]
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        count_access();
        self.chunks.get(at / ENTRIES_PER_CHUNK)?.get(at % ENTRIES_PER_CHUNK)
    }

    pub(crate) fn push(&mut self, value: T) {
        if self.chunks.last().is_none_or(|last| last.len() == ENTRIES_PER_CHUNK) {
            self.chunks.push(new_chunk(self.chunks.len()));
        }
        let last = self.chunks.len() - 1;
        self.chunks[last].push(value);
    }

    /// How many more entries fill the last chunk of a vector of this length, or a new chunk.
    pub(crate) fn entries_until_chunk_is_full(len: usize) -> usize {
        ENTRIES_PER_CHUNK - len % ENTRIES_PER_CHUNK
    }

    /// Appends `values`. A whole chunk of them is taken without a copy, if the last chunk is full.
    pub(crate) fn append(&mut self, values: Vec<T>) {
        match values.len() == ENTRIES_PER_CHUNK && self.len().is_multiple_of(ENTRIES_PER_CHUNK) {
            true => self.chunks.push(values),
            false => values.into_iter().for_each(|value| self.push(value)),
        }
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let value = self.chunks.last_mut()?.pop();
        self.chunks.pop_if(|last| last.is_empty());
        value
    }
}

impl<T> Index<usize> for ChunkedVec<T> {
    type Output = T;

    #[inline]
    fn index(&self, at: usize) -> &T {
        count_access();
        &self.chunks[at / ENTRIES_PER_CHUNK][at % ENTRIES_PER_CHUNK]
    }
}

impl<T> IndexMut<usize> for ChunkedVec<T> {
    #[inline]
    fn index_mut(&mut self, at: usize) -> &mut T {
        count_access();
        &mut self.chunks[at / ENTRIES_PER_CHUNK][at % ENTRIES_PER_CHUNK]
    }
}

/// An array of unbounded length. Only the chunks that were written take memory.
#[derive(Debug, Clone, Default)]
pub(crate) struct SparseArray<T> {
    chunks: Vec<Vec<T>>,
}

#[cfg(feature = "failpoints")]
impl<T> SparseArray<T> {
    /// How many entries take memory.
    pub(crate) fn len(&self) -> usize {
        self.chunks.iter().map(Vec::len).sum()
    }
}

impl<T: Clone + Default> SparseArray<T> {
    /// The entry at `at`. One that was never written is `None` or the default.
    #[inline]
    pub(crate) fn get(&self, at: usize) -> Option<&T> {
        count_access();
        self.chunks.get(at / ENTRIES_PER_CHUNK)?.get(at % ENTRIES_PER_CHUNK)
    }

    /// The entry at `at`, which is the default if it was never written.
    #[inline]
    pub(crate) fn get_mut_or_default(&mut self, at: usize) -> &mut T {
        if self.get(at).is_none() {
            self.allocate_chunk_for(at);
        }
        &mut self.chunks[at / ENTRIES_PER_CHUNK][at % ENTRIES_PER_CHUNK]
    }

    #[cold]
    fn allocate_chunk_for(&mut self, at: usize) {
        let number = at / ENTRIES_PER_CHUNK;
        if number >= self.chunks.len() {
            self.chunks.resize_with(number + 1, Vec::new);
        }
        let length = if number == 0 { (at + 1).next_power_of_two() } else { ENTRIES_PER_CHUNK };
        self.chunks[number].resize(length, T::default());
    }
}

/// A queue in chunks, so that growth moves few entries. INVARIANT: no chunk is empty.
#[derive(Debug, Default)]
pub(crate) struct ChunkedQueue<T> {
    chunks: VecDeque<VecDeque<T>>,
    len: usize,
}

impl<T> ChunkedQueue<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn back(&self) -> Option<&T> {
        self.chunks.back()?.back()
    }

    pub(crate) fn push_back(&mut self, value: T) {
        if self.chunks.back().is_none_or(|last| last.len() == ENTRIES_PER_CHUNK) {
            self.chunks.push_back(new_chunk(self.chunks.len()).into());
        }
        let last = self.chunks.len() - 1;
        self.chunks[last].push_back(value);
        self.len += 1;
    }

    pub(crate) fn pop_back(&mut self) -> Option<T> {
        let value = self.chunks.back_mut()?.pop_back();
        if self.chunks.back().is_some_and(VecDeque::is_empty) {
            self.chunks.pop_back();
        }
        self.len -= 1;
        value
    }

    pub(crate) fn pop_front(&mut self) -> Option<T> {
        count_access();
        let value = self.chunks.front_mut()?.pop_front();
        if self.chunks.front().is_some_and(VecDeque::is_empty) {
            self.chunks.pop_front();
        }
        self.len -= 1;
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    #[test]
    fn the_vector_and_the_queue_agree_with_plain_ones_across_chunks() {
        let mut vector = ChunkedVec::default();
        let mut plain_vector = Vec::new();
        let mut queue = ChunkedQueue::default();
        let mut plain_queue = VecDeque::new();
        let mut random = Random(3);
        for step in 0..16 * ENTRIES_PER_CHUNK {
            // Grow by more than two chunks, shrink to nothing, and do both again.
            if random.below(10) < if (step / (4 * ENTRIES_PER_CHUNK)).is_multiple_of(2) { 8 } else { 1 } {
                vector.push(step);
                plain_vector.push(step);
                queue.push_back(step);
                plain_queue.push_back(step);
            } else {
                assert_eq!(vector.pop(), plain_vector.pop());
                match step % 2 {
                    0 => assert_eq!(queue.pop_front(), plain_queue.pop_front()),
                    _ => assert_eq!(queue.pop_back(), plain_queue.pop_back()),
                }
            }
            let at = random.below(plain_vector.len() + 2);
            assert_eq!((vector.len(), vector.get(at)), (plain_vector.len(), plain_vector.get(at)));
            assert_eq!((queue.len(), queue.back()), (plain_queue.len(), plain_queue.back()));
        }
    }

    #[test]
    fn a_sparse_array_allocates_only_the_chunks_that_are_written() {
        let mut array = SparseArray::<usize>::default();
        let places = [100 * ENTRIES_PER_CHUNK + 5, 2, ENTRIES_PER_CHUNK - 1, 7 * ENTRIES_PER_CHUNK];
        places.into_iter().for_each(|at| *array.get_mut_or_default(at) += at);
        assert_eq!(places.map(|at| array.get(at).copied()), places.map(Some));
        assert_eq!([3, ENTRIES_PER_CHUNK, usize::MAX].map(|at| array.get(at)), [Some(&0), None, None]);
        assert_eq!(array.chunks.iter().map(Vec::capacity).sum::<usize>(), 3 * ENTRIES_PER_CHUNK);
    }
}
