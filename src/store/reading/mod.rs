//! `ValueReader` opens values, passes their descriptors to clients, and computes and checks checksums. It owns no state.
//!
//! It may call `HitCounter`, `KeyTree`, `KeyLifetimes` and `Records`.

mod batches;
pub(crate) mod get;
mod hottest;
mod verify;

use std::sync::Arc;

use crate::config::StoreSettings;
use crate::store::base::Base;
use crate::store::disk::Disk;
use crate::store::disk::horizon::LastSyncTracker;
use crate::store::hits::HitCounter;
use crate::store::index::check::CheckedIndexLock;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::open_writes::OpenWriteTable;
use crate::store::records::Records;
use crate::store::root::run_state::StartupRecoveryState;
use crate::store::tree::KeyTree;

/// Opens values for reading, by the daemon or by a client that gets the descriptor, and verifies their checksums.
pub(crate) struct ValueReader {
    hits: Arc<HitCounter>,
    tree: Arc<KeyTree>,
    lifetimes: Arc<KeyLifetimes>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    horizon: Arc<LastSyncTracker>,
    index: Arc<CheckedIndexLock>,
    writes: Arc<OpenWriteTable>,
    run_state: Arc<StartupRecoveryState>,
    settings: Arc<StoreSettings>,
}

impl ValueReader {
    pub(super) fn new(
        base: &Base,
        records: &Arc<Records>,
        lifetimes: &Arc<KeyLifetimes>,
        tree: &Arc<KeyTree>,
        hits: &Arc<HitCounter>,
    ) -> Self {
        ValueReader {
            hits: Arc::clone(hits),
            tree: Arc::clone(tree),
            lifetimes: Arc::clone(lifetimes),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            horizon: Arc::clone(&base.horizon),
            index: Arc::clone(&base.index),
            writes: Arc::clone(&base.writes),
            run_state: Arc::clone(&base.run_state),
            settings: Arc::clone(&base.settings),
        }
    }
}
