//! (tests) Counts each thread's accesses to the entries of tables, as a measure of work that a busy machine does not change.

use std::cell::Cell;

thread_local! {
    static ACCESSES: Cell<u64> = const { Cell::new(0) };
}

pub(super) fn count_entry_access() {
    ACCESSES.set(ACCESSES.get() + 1);
}

/// The accesses of this thread so far.
pub(crate) fn thread_access_count() -> u64 {
    ACCESSES.get()
}
