//! The helpers that the store's background threads share.

pub(in crate::store) mod chore;
pub(in crate::store) mod pipeline;
pub(in crate::store) mod turn;
pub(in crate::store) mod walkers;
pub(in crate::store) mod worker;
pub(in crate::store) mod yielder;
