//! The control file's commands, ioctls and JSON replies, the metrics, and the removal agent. Uses the store, but not FUSE.

mod agent;
pub(crate) mod batch;
pub mod command;
mod daemon_metrics;
pub mod execute;
pub(crate) mod feed;
pub(crate) mod find_ioctl;
mod in_time;
pub(crate) mod ioctl;
mod ioctl_argument;
pub(crate) mod leftovers;
pub(crate) mod link_ioctl;
pub(crate) mod load_ioctls;
pub mod metrics_server;
#[cfg(test)]
mod model;
pub mod permission;
pub mod prefetch;
mod prometheus;
pub mod removals;
mod replaced_stores;
pub mod reply;
pub mod report;
pub(crate) mod request_times;
pub(crate) mod retain_ioctl;
mod sizing_metrics;
pub(crate) mod stand_in;
pub(crate) mod status;
mod tenant_metrics;
pub(crate) mod wait;
