//! The counters of the store and of each tenant, and each tenant's traffic.

pub mod counters;
pub(crate) mod refusals;
pub(crate) mod refused_loans;
pub(crate) mod traffic;
