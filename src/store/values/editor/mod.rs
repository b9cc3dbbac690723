//! `ValueEditor` begins and ends edits of a value in place. It owns no state.

pub mod edit;
pub(in crate::store) mod unlinked;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::space::allocator::SpaceAllocator;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::space::meter::SpaceMeter;
use crate::store::values::attributes::AttributeWriter;
use crate::store::values::hits::HitCounter;
use crate::store::values::mover::RecordMover;
use crate::store::values::reader::ValueReader;

/// Edits values in place.
pub(crate) struct ValueEditor {
    attributes: Arc<AttributeWriter>,
    mover: Arc<RecordMover>,
    reader: Arc<ValueReader>,
    hits: Arc<HitCounter>,
    allocator: Arc<SpaceAllocator>,
    lifetimes: Arc<KeyLifetimes>,
    meter: Arc<SpaceMeter>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl ValueEditor {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        meter: &Arc<SpaceMeter>,
        lifetimes: &Arc<KeyLifetimes>,
        allocator: &Arc<SpaceAllocator>,
        hits: &Arc<HitCounter>,
        reader: &Arc<ValueReader>,
        mover: &Arc<RecordMover>,
        attributes: &Arc<AttributeWriter>,
    ) -> Self {
        ValueEditor {
            attributes: Arc::clone(attributes),
            mover: Arc::clone(mover),
            reader: Arc::clone(reader),
            hits: Arc::clone(hits),
            allocator: Arc::clone(allocator),
            lifetimes: Arc::clone(lifetimes),
            meter: Arc::clone(meter),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
