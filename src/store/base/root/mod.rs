//! The store's top directory: its lock, its superblock, its ledger and the other files beside the data.

pub(in crate::store) mod copied;
mod ledger_file;
mod permissions;
pub(in crate::store) mod root_file;
pub(crate) mod run_state;
pub(crate) mod store_root;
