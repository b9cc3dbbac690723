//! What the store's components report to the layers above it: errors, events, and the estimates of hit ratios.

pub(crate) mod errors;
pub(crate) mod events;
pub(crate) mod sizing;
