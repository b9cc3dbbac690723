//! `KeyTree` answers questions about keys, directories and tenants, and counts the references to their nodes. It owns
//! no state, and changes no record.
//!
//! It may call `KeyLifetimes` and `Records`.

pub(crate) mod entry_name;
mod listing;
mod longest_key;
pub(super) mod nodes;
mod tenants;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::disk::Disk;
use crate::store::disk::horizon::LastSyncTracker;
use crate::store::index::check::CheckedIndexLock;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::records::Records;
use crate::store::root::run_state::StartupRecoveryState;
use crate::store::root::store_root::StoreRoot;

/// Looks up and lists nodes, and counts the references to them.
pub(crate) struct KeyTree {
    lifetimes: Arc<KeyLifetimes>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    horizon: Arc<LastSyncTracker>,
    index: Arc<CheckedIndexLock>,
    run_state: Arc<StartupRecoveryState>,
    root: Arc<StoreRoot>,
}

impl KeyTree {
    pub(super) fn new(base: &Base, records: &Arc<Records>, lifetimes: &Arc<KeyLifetimes>) -> Self {
        KeyTree {
            lifetimes: Arc::clone(lifetimes),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            horizon: Arc::clone(&base.horizon),
            index: Arc::clone(&base.index),
            run_state: Arc::clone(&base.run_state),
            root: Arc::clone(&base.root),
        }
    }
}
