//! What the store reports: counters, errors, events, the status, traffic by tenant, the share served and the sizing estimates.

pub(super) mod errors;
pub(crate) mod events;
pub(crate) mod sizing;
