//! What several commands use.

pub(super) mod argv;
pub(super) mod closing;
pub(super) mod containers;
pub(super) mod control_client;
pub(super) mod coordinator;
pub(super) mod daemon_progress;
pub(super) mod debug_build;
pub(super) mod holders;
pub(super) mod mountpoint;
pub(super) mod outlet;
pub(super) mod patience;
pub(super) mod progress;
pub(super) mod refusals;
pub(super) mod removal;

pub(super) mod shrink_warning;
pub(super) mod table;
pub(super) mod tenant_changes;
pub(super) mod unit_file;
pub(super) mod values;
