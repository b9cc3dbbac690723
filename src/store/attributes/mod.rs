//! `AttributeWriter` changes what a record says about its key: the owner, mode, times, extended attributes, pin, retention
//! (protection from eviction until a deadline) and time to live. It owns no state.
//!
//! It may call `RecordMover`, `SpaceAllocator`, `KeyLifetimes`, and the lower-level components among its fields.

pub mod change;
mod extended;
mod protection;
mod sync;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::disk::Disk;
use crate::store::disk::horizon::LastSyncTracker;
use crate::store::index::check::CheckedIndexLock;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::metering::SpaceMeter;
use crate::store::moving::RecordMover;
use crate::store::open_writes::OpenWriteTable;
use crate::store::quotas::Quotas;
use crate::store::records::Records;
use crate::store::root::store_root::StoreRoot;
use crate::store::space::SpaceAllocator;

/// Changes the attributes of keys and directories.
pub(crate) struct AttributeWriter {
    mover: Arc<RecordMover>,
    capacity: Arc<SpaceAllocator>,
    lifetimes: Arc<KeyLifetimes>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    horizon: Arc<LastSyncTracker>,
    index: Arc<CheckedIndexLock>,
    writes: Arc<OpenWriteTable>,
    root: Arc<StoreRoot>,
}

impl AttributeWriter {
    pub(super) fn new(
        base: &Base,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        lifetimes: &Arc<KeyLifetimes>,
        capacity: &Arc<SpaceAllocator>,
        mover: &Arc<RecordMover>,
    ) -> Self {
        AttributeWriter {
            mover: Arc::clone(mover),
            capacity: Arc::clone(capacity),
            lifetimes: Arc::clone(lifetimes),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            horizon: Arc::clone(&base.horizon),
            index: Arc::clone(&base.index),
            writes: Arc::clone(&base.writes),
            root: Arc::clone(&base.root),
        }
    }
}
