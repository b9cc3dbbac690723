//! `WriteWatch` samples the files that are being written, and discards those that cannot be kept. It starts the thread
//! that does so. A callback lets the mount's `DescriptorRevoker` stop the writers of a discarded file.
//!
//! It may call `InheritedOpenFileTracker`, `AttributeWriter`, `SpaceAllocator`, `SpaceMeter` and `Quotas`.

mod rounds;

use std::sync::Arc;

use crate::store::attributes::AttributeWriter;
use crate::store::base::Base;
use crate::store::disk::Disk;
use crate::store::index::check::CheckedIndexLock;
use crate::store::metering::SpaceMeter;
use crate::store::open_writes::OpenWriteTable;
use crate::store::quotas::Quotas;
use crate::store::space::SpaceAllocator;
use crate::store::survivors::InheritedOpenFileTracker;

/// Watches the size of the files that are being written.
pub(crate) struct WriteWatch {
    survivors: Arc<InheritedOpenFileTracker>,
    attributes: Arc<AttributeWriter>,
    capacity: Arc<SpaceAllocator>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    disk: Arc<Disk>,
    index: Arc<CheckedIndexLock>,
    writes: Arc<OpenWriteTable>,
}

impl WriteWatch {
    pub(super) fn new(
        base: &Base,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        capacity: &Arc<SpaceAllocator>,
        attributes: &Arc<AttributeWriter>,
        survivors: &Arc<InheritedOpenFileTracker>,
    ) -> Self {
        WriteWatch {
            survivors: Arc::clone(survivors),
            attributes: Arc::clone(attributes),
            capacity: Arc::clone(capacity),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            disk: Arc::clone(&base.disk),
            index: Arc::clone(&base.index),
            writes: Arc::clone(&base.writes),
        }
    }
}
