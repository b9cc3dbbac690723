//! What the store reports: counters, errors, events, the status, traffic by tenant, the share served and the sizing estimates.

mod check;
pub mod counters;
pub(super) mod errors;
pub(super) mod events;
pub(crate) mod refused_loans;
pub(crate) mod served;
pub(crate) mod sizing;
pub(super) mod stand_in_cause;
pub mod status;
pub(crate) mod traffic;
