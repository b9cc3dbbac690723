//! The store's background threads, and the helpers that they share.

pub(super) mod chore;
pub(super) mod pipeline;
pub(super) mod turn;
pub(super) mod walkers;
pub(super) mod worker;
pub(super) mod yielder;
