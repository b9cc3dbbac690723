//! `DiskCheck` probes and syncs the disk, corrects the last sync's time if the clock was set back, and deletes the values
//! that a disk error has damaged. It starts the thread that does so.

mod clock_step;
mod probes;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::removal::Remover;
use crate::store::space::allocator::SpaceAllocator;
use crate::store::values::attributes::AttributeWriter;
use crate::store::values::tree::KeyTree;

/// Checks the store's disk, and acts on its errors.
pub(crate) struct DiskCheck {
    attributes: Arc<AttributeWriter>,
    tree: Arc<KeyTree>,
    remover: Arc<Remover>,
    allocator: Arc<SpaceAllocator>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl DiskCheck {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        allocator: &Arc<SpaceAllocator>,
        remover: &Arc<Remover>,
        tree: &Arc<KeyTree>,
        attributes: &Arc<AttributeWriter>,
    ) -> Self {
        DiskCheck {
            attributes: Arc::clone(attributes),
            tree: Arc::clone(tree),
            remover: Arc::clone(remover),
            allocator: Arc::clone(allocator),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
