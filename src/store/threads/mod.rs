//! The helpers that the store's background threads share.

pub(super) mod chore;
pub(super) mod pipeline;
pub(super) mod turn;
pub(super) mod walkers;
pub(super) mod worker;
pub(super) mod yielder;
