//! The store's top directory: its lock, its superblock, its ledger and the other files beside the data.

pub(super) mod copied;
mod ledger_file;
mod permissions;
pub(super) mod root_file;
pub(crate) mod run_state;
pub(crate) mod store_root;
