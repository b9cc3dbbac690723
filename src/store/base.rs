//! The lowest parts of a store. None of them calls a room.

use std::sync::Arc;

use crate::config::StoreSettings;
use crate::store::counting::shared::SharedCounters;
use crate::store::disk::Disk;
use crate::store::disk::horizon::Horizon;
use crate::store::index::check::Checked;
use crate::store::open_writes::Writes;
use crate::store::report::errors::Errors;
use crate::store::report::events::Events;
use crate::store::report::sizing::Sizing;
use crate::store::root::run_state::RunState;
use crate::store::root::store_root::StoreRoot;

/// The parts from which each room's constructor takes those that it uses. This struct exists only while the store is built.
pub(super) struct BaseParts {
    pub(super) disk: Arc<Disk>,
    pub(super) horizon: Arc<Horizon>,
    pub(super) index: Arc<Checked>,
    pub(super) writes: Arc<Writes>,
    pub(super) events: Arc<Events>,
    pub(super) errors: Arc<Errors>,
    pub(super) sizing: Arc<Sizing>,
    pub(super) run_state: Arc<RunState>,
    pub(super) counters: Arc<SharedCounters>,
    pub(super) settings: Arc<StoreSettings>,
    pub(super) root: Arc<StoreRoot>,
}
