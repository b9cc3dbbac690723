//! Collections that grow in small steps, and never move more than a few thousand entries. A `Vec` or a hash table moves all
//! when it doubles, which with millions of keys takes seconds under a lock, and needs both memories at once.

#[cfg(feature = "failpoints")]
pub(crate) mod census;
mod chunked;
mod split;
#[cfg(test)]
pub(crate) mod work;

pub(crate) use chunked::{ChunkedQueue, ChunkedVec, SparseArray};
pub(crate) use split::{SplitMap, SplitTable, SubtablesForOneThread};

/// Names the fields of a type that are or contain collections, so that the test for memory leaks counts their entries
/// (`census.rs`). The fields after `except` are counted elsewhere, never change, or are not collections.
macro_rules! tables {
    ($type:ident $(<$generic:ident $(: $bound:ident)?>)? { $($field:tt),* $(,)? } $(except { $($other:tt),* $(,)? })?) => {
        #[cfg(feature = "failpoints")]
        impl$(<$generic $(: $bound)?>)? $crate::tables::census::Census for $type$(<$generic>)? {
            fn count_rows(&self, name: &str, sizes: &mut $crate::tables::census::LengthsByFieldPath) {
                $(self.$field.count_rows(&format!("{name}.{}", stringify!($field)), sizes);)*
                $($(let _ = &self.$other;)*)?
            }
        }
    };
}

/// Counts an access to one entry, for the tests that bound the work under a lock.
#[inline]
fn count_access() {
    #[cfg(test)]
    work::count_entry_access();
}
