//! (fail points) Counts the entries of every in-memory collection (a *table*), for the test that looks for leaks.
//!
//! A type names its tables with `tables!`, and `tidy/tables.rs` checks that it leaves none out.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet, VecDeque};
use std::hash::Hash;
use std::sync::{Arc, OnceLock};

use super::{ChunkedQueue, ChunkedVec, SparseArray, SplitMap, SplitTable};

/// The number of entries in each in-memory collection, by the path of fields that leads to it.
pub(crate) type LengthsByFieldPath = BTreeMap<String, usize>;

/// A collection, or a type that contains collections, whose entries the test for memory leaks counts.
pub(crate) trait Census {
    /// Adds the lengths of this value's collections to `sizes`. `name` is the path of fields that leads to this value.
    fn count_rows(&self, name: &str, sizes: &mut LengthsByFieldPath);
}

macro_rules! collections {
    ($([$($generics:tt)*] $table:ty,)*) => {$(
        impl<$($generics)*> Census for $table {
            fn count_rows(&self, name: &str, sizes: &mut LengthsByFieldPath) {
                *sizes.entry(name.to_owned()).or_default() += self.len();
            }
        }
    )*};
}

collections! {
    [T] Vec<T>,
    [T] VecDeque<T>,
    [T] BTreeSet<T>,
    [K, V] BTreeMap<K, V>,
    [T] HashSet<T>,
    [K, V] HashMap<K, V>,
    [T] hashbrown::HashSet<T>,
    [K, V] hashbrown::HashMap<K, V>,
    [K: Hash + Eq, V] lru::LruCache<K, V>,
    [T] ChunkedVec<T>,
    [T] ChunkedQueue<T>,
    [T] SparseArray<T>,
    [T] SplitTable<T>,
    [K: Hash + Eq, V] SplitMap<K, V>,
}

macro_rules! holders {
    ($($(#[$only:meta])? $holder:ty: $it:ident => $parts:expr,)*) => {$(
        $(#[$only])?
        impl<T: Census> Census for $holder {
            fn count_rows(&self, name: &str, sizes: &mut LengthsByFieldPath) {
                let $it = self;
                $parts.into_iter().for_each(|part| T::count_rows(&part, name, sizes));
            }
        }
    )*};
}

holders! {
    Arc<T>: it => [it],
    Box<T>: it => [it],
    Option<T>: it => it,
    OnceLock<T>: it => it.get(),
    parking_lot::Mutex<T>: it => [it.lock()],
    parking_lot::RwLock<T>: it => [it.read()],
    #[cfg(test)] crate::sync::Mutex<T>: it => [it.lock()],
    (T, parking_lot::Condvar): it => [&it.0],
    #[cfg(test)] (T, crate::sync::Condvar): it => [&it.0],
}

impl<T: Census, const N: usize> Census for [T; N] {
    fn count_rows(&self, name: &str, sizes: &mut LengthsByFieldPath) {
        self.iter().for_each(|part| part.count_rows(name, sizes));
    }
}
