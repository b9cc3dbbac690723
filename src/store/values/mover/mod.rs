//! `RecordMover` gives a key its own record in the right place before it is changed. It moves records after a directory's
//! rename, copies values from an attached Mooncake directory into the store, and creates the records of directories that
//! exist only in the index. It owns no state.

pub(in crate::store) mod backlog;
pub(in crate::store) mod copy;
mod directory_records;
mod migrate;
pub(in crate::store) mod noted_rename;
mod relocation;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::removal::Remover;
use crate::store::space::allocator::SpaceAllocator;
use crate::store::space::quotas::Quotas;
use crate::store::values::reader::ValueReader;

/// Moves the records of renamed directories, and creates a record for a key that must have one before it is changed.
pub(crate) struct RecordMover {
    reader: Arc<ValueReader>,
    remover: Arc<Remover>,
    allocator: Arc<SpaceAllocator>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl RecordMover {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        allocator: &Arc<SpaceAllocator>,
        remover: &Arc<Remover>,
        reader: &Arc<ValueReader>,
    ) -> Self {
        RecordMover {
            reader: Arc::clone(reader),
            remover: Arc::clone(remover),
            allocator: Arc::clone(allocator),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
