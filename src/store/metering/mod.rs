//! `SpaceMeter` measures the space that a limit's usage does not show yet: that of open files, of values that cannot
//! be evicted, and of records whose size has changed. It owns no state.
//!
//! It may call `Quotas` and `Records`.

pub(super) mod holdings;
pub(super) mod recount;
pub(super) mod samples;
pub(super) mod tally;
pub(super) mod verdict;

use std::sync::Arc;

use crate::config::StoreSettings;
use crate::store::base::Base;
use crate::store::disk::Disk;
use crate::store::index::check::CheckedIndexLock;
use crate::store::open_writes::OpenWriteTable;
use crate::store::quotas::Quotas;
use crate::store::records::Records;
use crate::store::report::errors::BackgroundErrorLog;

/// Measures open files and records, and tallies the bytes that eviction cannot free.
pub(crate) struct SpaceMeter {
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    index: Arc<CheckedIndexLock>,
    writes: Arc<OpenWriteTable>,
    errors: Arc<BackgroundErrorLog>,
    settings: Arc<StoreSettings>,
}

impl SpaceMeter {
    pub(super) fn new(base: &Base, records: &Arc<Records>, quotas: &Arc<Quotas>) -> Self {
        SpaceMeter {
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            index: Arc::clone(&base.index),
            writes: Arc::clone(&base.writes),
            errors: Arc::clone(&base.errors),
            settings: Arc::clone(&base.settings),
        }
    }
}
