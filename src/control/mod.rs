//! The control file's language: lines in, JSON replies out. It knows the store, and nothing of FUSE.

mod agent;
pub mod command;
pub mod execute;
mod in_time;
pub mod metrics_server;
#[cfg(test)]
mod model;
pub mod permission;
pub mod prefetch;
mod prometheus;
pub mod removals;
pub mod reply;
pub mod report;
pub(crate) mod request_times;
mod sizing_metrics;
