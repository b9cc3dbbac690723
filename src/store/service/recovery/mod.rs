//! `Recovery` fills the index at a start, from the checkpoint or by a scan, and writes the checkpoint and the
//! eviction order. It owns the state of these files. `fsck.rs` checks a store that is not open.

pub(in crate::store) mod attached_scan;
pub(in crate::store) mod bulk_load;
pub(in crate::store) mod checkpoint;
mod closed;
mod evidence_file;
pub mod fsck;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod horizon;
pub(in crate::store) mod order_file;
mod scan;
mod stop;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use crate::error::Result;
use crate::os;
use crate::store::base::Base;
use crate::store::base::index::NodeState;
use crate::store::base::root::run_state::UNCLEAN_STOP_XATTR;
use crate::store::base::threads::chore::OccasionalBackgroundTask;
use crate::store::names::tenants::TenantEditor;
use crate::store::records::Records;
use crate::store::removal::Remover;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::values::mover::RecordMover;
use crate::store::values::survivors::Survivors;
use crate::sync::Mutex;

/// Recovers the index at a start, and saves it at a stop.
pub(crate) struct Recovery {
    /// Whether the eviction order is already saved (in the file `order`) for the coming hand-over to the next daemon.
    is_prepared: AtomicBool,
    /// Whether another daemon opens the store as soon as it is closed.
    hands_over: AtomicBool,
    order_writer: OccasionalBackgroundTask,
    /// Locked while the eviction order is written to the file `order` of a running store.
    writing_order: Mutex<()>,
    /// How many key uses the eviction order had counted when the file `order` was last written. If the count is still
    /// the same, the file need not be rewritten.
    uses_in_order_file: AtomicU64,
    tenants: Arc<TenantEditor>,
    survivors: Arc<Survivors>,
    mover: Arc<RecordMover>,
    remover: Arc<Remover>,
    lifetimes: Arc<KeyLifetimes>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl Recovery {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        lifetimes: &Arc<KeyLifetimes>,
        remover: &Arc<Remover>,
        mover: &Arc<RecordMover>,
        survivors: &Arc<Survivors>,
        tenants: &Arc<TenantEditor>,
    ) -> Self {
        Recovery {
            is_prepared: AtomicBool::default(),
            hands_over: AtomicBool::default(),
            order_writer: OccasionalBackgroundTask::new_due_after_one_interval("fencefs-order"),
            writing_order: Mutex::default(),
            uses_in_order_file: AtomicU64::default(),
            tenants: Arc::clone(tenants),
            survivors: Arc::clone(survivors),
            mover: Arc::clone(mover),
            remover: Arc::clone(remover),
            lifetimes: Arc::clone(lifetimes),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }

    /// At a clean stop, removes the attribute that says "not stopped cleanly", unless some checksums are still unverified.
    pub(in crate::store) fn clear_unclean_stop_mark(&self) -> Result<()> {
        let mut unverified =
            self.base.index.nodes_where(|node| node.state == NodeState::Linked && node.content.unverified);
        if self.base.run_state.unclean && unverified.next().is_some() {
            return Ok(());
        }
        self.base
            .disk
            .spare_blocks()
            .release_and_retry_if_disk_full(|| {
                os::xattr_remove(self.base.disk.data_dir(), UNCLEAN_STOP_XATTR)
            })
            .map(drop)
    }
}
