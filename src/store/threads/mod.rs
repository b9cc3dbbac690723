//! Threads of the store's own, and what they have to do.

pub(super) mod chore;
pub(super) mod courtesy;
pub(super) mod jobs;
pub(super) mod walkers;
pub(super) mod worker;
