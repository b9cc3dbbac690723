//! What the rooms report to the layers above the store: errors, events, and the estimates of hit ratios.

pub(crate) mod errors;
pub(crate) mod events;
pub(crate) mod sizing;
