//! The lowest parts of a store, such as the disk and the index. All components share them, and they call no component.

use std::sync::Arc;

use crate::config::StoreSettings;
use crate::store::counters::Counters;
use crate::store::disk::Disk;
use crate::store::disk::horizon::LastSyncTracker;
use crate::store::index::check::CheckedIndexLock;
use crate::store::open_writes::OpenWriteTable;
use crate::store::report::errors::BackgroundErrorLog;
use crate::store::report::events::StoreEventChannels;
use crate::store::report::sizing::SharedHitRatioEstimator;
use crate::store::root::run_state::StartupRecoveryState;
use crate::store::root::store_root::StoreRoot;

/// The parts that every component reaches through its field `base`.
pub(crate) struct Base {
    pub(crate) disk: Arc<Disk>,
    pub(crate) horizon: LastSyncTracker,
    pub(crate) index: Arc<CheckedIndexLock>,
    pub(crate) writes: Arc<OpenWriteTable>,
    pub(crate) events: Arc<StoreEventChannels>,
    pub(crate) errors: Arc<BackgroundErrorLog>,
    pub(super) sizing: SharedHitRatioEstimator,
    pub(crate) run_state: StartupRecoveryState,
    pub(crate) counters: Arc<Counters>,
    pub(crate) settings: StoreSettings,
    /// The store's directory and its lock. Fields are dropped in order, so this one is last, to release the lock last.
    pub(crate) root: Arc<StoreRoot>,
}

tables!(Base { disk, index, writes, errors, sizing } except { horizon, settings, root });
