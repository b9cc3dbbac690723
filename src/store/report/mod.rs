//! What the store reports: counters, errors, events, the status, traffic by tenant, the share served and the sizing estimates.

mod check;
pub(super) mod errors;
pub(super) mod events;
pub(crate) mod served;
pub(crate) mod sizing;
pub mod status;
