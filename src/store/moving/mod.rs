//! `RecordMover` gives a key its own record in the right place before it is changed. It moves records after a directory's
//! rename, copies values from an attached Mooncake directory into the store, and creates the records of directories that
//! exist only in the index. It owns no state.

pub(super) mod backlog;
pub(super) mod copy;
mod directory_records;
mod migrate;
pub(super) mod noted_rename;
mod relocation;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::quotas::Quotas;
use crate::store::reading::ValueReader;
use crate::store::records::Records;
use crate::store::removal::Removing;
use crate::store::space::SpaceAllocator;

/// Moves the records of renamed directories, and creates a record for a key that must have one before it is changed.
pub(crate) struct RecordMover {
    reader: Arc<ValueReader>,
    removing: Arc<Removing>,
    capacity: Arc<SpaceAllocator>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl RecordMover {
    pub(super) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        capacity: &Arc<SpaceAllocator>,
        removing: &Arc<Removing>,
        reader: &Arc<ValueReader>,
    ) -> Self {
        RecordMover {
            reader: Arc::clone(reader),
            removing: Arc::clone(removing),
            capacity: Arc::clone(capacity),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
