//! `AttributeWriter` changes what a record says about its key: the owner, mode, times, extended attributes, pin, retention
//! (protection from eviction until a deadline) and time to live. It owns no state.

pub mod change;
mod extended;
mod protection;
pub(in crate::store) mod sync;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::space::allocator::SpaceAllocator;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;
use crate::store::values::mover::RecordMover;

/// Changes the attributes of keys and directories.
pub(crate) struct AttributeWriter {
    mover: Arc<RecordMover>,
    allocator: Arc<SpaceAllocator>,
    lifetimes: Arc<KeyLifetimes>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl AttributeWriter {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        lifetimes: &Arc<KeyLifetimes>,
        allocator: &Arc<SpaceAllocator>,
        mover: &Arc<RecordMover>,
    ) -> Self {
        AttributeWriter {
            mover: Arc::clone(mover),
            allocator: Arc::clone(allocator),
            lifetimes: Arc::clone(lifetimes),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
