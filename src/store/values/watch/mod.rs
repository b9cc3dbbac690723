//! `WriteWatch` samples the files that are being written, and discards those that cannot be kept. It starts the thread
//! that does so. A callback lets the mount's `DescriptorRevoker` stop the writers of a discarded file.

mod rounds;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::space::allocator::SpaceAllocator;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;
use crate::store::values::attributes::AttributeWriter;
use crate::store::values::survivors::Survivors;

/// Watches the size of the files that are being written.
pub(crate) struct WriteWatch {
    survivors: Arc<Survivors>,
    attributes: Arc<AttributeWriter>,
    allocator: Arc<SpaceAllocator>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    base: Arc<Base>,
}

impl WriteWatch {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        allocator: &Arc<SpaceAllocator>,
        attributes: &Arc<AttributeWriter>,
        survivors: &Arc<Survivors>,
    ) -> Self {
        WriteWatch {
            survivors: Arc::clone(survivors),
            attributes: Arc::clone(attributes),
            allocator: Arc::clone(allocator),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            base: Arc::clone(base),
        }
    }
}
