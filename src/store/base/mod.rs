//! The lowest parts of a store, such as the disk and the index. All components share them, and they call no component.

pub(crate) mod counting;
pub(crate) mod disk;
pub(crate) mod epoch;
pub(crate) mod index;
pub(crate) mod nodes;
pub(crate) mod open_writes;
pub(crate) mod policy;
pub(crate) mod report;
pub(crate) mod root;
pub(crate) mod threads;

use std::sync::{Arc, OnceLock};

use crate::config::StoreSettings;
use crate::key::{Key, Tenant};
use crate::store::base::disk::Disk;
use crate::store::base::disk::horizon::Horizon;
use crate::store::base::index::check::CheckedIndexLock;
use crate::store::base::open_writes::OpenWriteTable;
use crate::store::base::report::errors::BackgroundErrorLog;
use crate::store::base::report::events::StoreEventChannels;
use crate::store::base::report::sizing::SharedHitRatioEstimator;
use crate::store::base::root::run_state::StartupRecoveryState;
use crate::store::base::root::store_root::StoreRoot;
use crate::store::counters::Counters;

/// Gets a tenant and the key of one of its directories, or `None` for the tenant's own.
type DirectoryCallback = Box<dyn Fn(&Tenant, Option<&Key>) + Send + Sync>;

/// The parts that every component reaches through its field `base`.
pub(crate) struct Base {
    pub(crate) disk: Arc<Disk>,
    pub(crate) horizon: Horizon,
    pub(crate) index: Arc<CheckedIndexLock>,
    pub(crate) writes: Arc<OpenWriteTable>,
    pub(crate) events: Arc<StoreEventChannels>,
    pub(crate) errors: Arc<BackgroundErrorLog>,
    pub(in crate::store) sizing: SharedHitRatioEstimator,
    pub(crate) run_state: StartupRecoveryState,
    pub(crate) counters: Arc<Counters>,
    pub(crate) settings: StoreSettings,
    /// Hears of each directory that a program has removed or renamed, before that call returns.
    pub(crate) on_directory_gone: OnceLock<DirectoryCallback>,
    /// The store's directory and its lock. Fields are dropped in order, so this one is last, to release the lock last.
    pub(crate) root: Arc<StoreRoot>,
}

tables!(Base { disk, index, writes, errors, sizing } except { horizon, settings, root });

impl Base {
    pub(in crate::store) fn report_directory_gone(&self, tenant: &Tenant, key: Option<&Key>) {
        if let Some(callback) = self.on_directory_gone.get() {
            callback(tenant, key);
        }
    }
}
