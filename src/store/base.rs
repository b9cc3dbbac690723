//! The lowest parts of a store, such as the disk and the index. All components share them, and they call no component.

use std::sync::Arc;

use crate::config::StoreSettings;
use crate::store::counting::shared::SharedCounters;
use crate::store::disk::Disk;
use crate::store::disk::horizon::LastSyncTracker;
use crate::store::index::check::CheckedIndexLock;
use crate::store::open_writes::OpenWriteTable;
use crate::store::report::errors::BackgroundErrorLog;
use crate::store::report::events::StoreEventChannels;
use crate::store::report::sizing::SharedHitRatioEstimator;
use crate::store::root::run_state::StartupRecoveryState;
use crate::store::root::store_root::StoreRoot;

/// The shared parts from which each component's constructor takes those that it uses. Exists only while the store is built.
pub(super) struct SharedStoreParts {
    pub(super) disk: Arc<Disk>,
    pub(super) horizon: Arc<LastSyncTracker>,
    pub(super) index: Arc<CheckedIndexLock>,
    pub(super) writes: Arc<OpenWriteTable>,
    pub(super) events: Arc<StoreEventChannels>,
    pub(super) errors: Arc<BackgroundErrorLog>,
    pub(super) sizing: Arc<SharedHitRatioEstimator>,
    pub(super) run_state: Arc<StartupRecoveryState>,
    pub(super) counters: Arc<SharedCounters>,
    pub(super) settings: Arc<StoreSettings>,
    pub(super) root: Arc<StoreRoot>,
}
