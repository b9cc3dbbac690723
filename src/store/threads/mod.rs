//! Threads of the store's own, and what they have to do.

pub(super) mod chore;
pub(super) mod jobs;
mod keeper;
pub(super) mod walkers;
pub(super) mod worker;
pub(super) mod yielder;
