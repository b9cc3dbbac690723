//! What a caller can ask for.

use std::time::Duration;

use crate::plan::JobKind;

/// What to do with a batch of keys. `Put`, `Add` and `Get` take one buffer for each key. Later versions may add variants.
#[derive(Debug)]
#[non_exhaustive]
pub enum Operation<B> {
    /// Stores values, and replaces those that the keys have. A result is true if the key now has the given bytes, and no
    /// drive can have others.
    Put(Vec<B>),
    /// `Put` for keys that always stand for the same bytes, such as hashes. A key that has a usable value of the same length
    /// keeps it, and its result is true.
    Add(Vec<B>),
    /// Fills the buffers. A value of another length is a miss.
    Get(Vec<B>),
    /// Tells which keys have a value, without counting as a use.
    Contains,
    /// `Contains` on one separate thread for each drive, so that it delays no other lookup.
    BackgroundContains,
    /// Deletes keys. A result is true if the key was there and is now gone from every drive.
    Delete,
    /// Counts a use of each key that is there, without reading it, and postpones its expiry.
    Touch,
    /// Protects the existing keys from eviction and expiry for this long, rounded up to whole seconds. A key that is
    /// already retained for longer keeps its deadline. If the tenant reaches its limit for pins, that key and those after
    /// it fail.
    Retain(Duration),
    /// Ends the protection that `Retain` gave the keys, but leaves permanent pins. A result is true if the key exists.
    Release,
}

impl<B> Operation<B> {
    pub(crate) fn into_kind_and_buffers(self) -> (JobKind, Vec<B>) {
        match self {
            Operation::Put(buffers) => (JobKind::Put, buffers),
            Operation::Add(buffers) => (JobKind::Add, buffers),
            Operation::Get(buffers) => (JobKind::Get, buffers),
            Operation::Contains => (JobKind::Contains, Vec::new()),
            Operation::BackgroundContains => (JobKind::BackgroundContains, Vec::new()),
            Operation::Delete => (JobKind::Delete, Vec::new()),
            Operation::Touch => (JobKind::Touch, Vec::new()),
            Operation::Retain(time) => {
                let seconds = time.as_nanos().div_ceil(1_000_000_000).clamp(1, u32::MAX.into());
                (JobKind::Retain(seconds as u32), Vec::new())
            }
            Operation::Release => (JobKind::Retain(0), Vec::new()),
        }
    }
}
