//! (tests) Counts each thread's accesses to entries of collections, a measure of work that a busy machine does not change.

use std::cell::Cell;

thread_local! {
    static ACCESSES: Cell<u64> = const { Cell::new(0) };
}

pub(super) fn count_entry_access() {
    ACCESSES.set(ACCESSES.get() + 1);
}

/// How many entries of the chunked and split collections this thread has accessed so far.
pub(crate) fn entries_accessed_by_this_thread() -> u64 {
    ACCESSES.get()
}
