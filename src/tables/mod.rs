//! Tables that grow in small steps. A `Vec` or a hash table moves all its entries when it doubles, which with millions of
//! keys takes seconds under a lock, and needs the old and the new memory at once. These never move more than a few
//! thousand.

mod chunked;
mod split;
#[cfg(test)]
pub(crate) mod work;

pub(crate) use chunked::{Chunked, ChunkedQueue, Sparse};
pub(crate) use split::{Share, SplitMap, SplitTable};

/// Counts an access to one entry, for the tests that bound the work under a lock.
#[inline]
fn count_access() {
    #[cfg(test)]
    work::count();
}
