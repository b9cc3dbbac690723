//! `StatusReporter` gathers the store's status from other components, and compares the index with the disk. It has no
//! state.
//!
//! It may call `Recovery`, `DiskCheck`, `WriteWatch`, and the lower-level components among its fields.

mod check;
pub(crate) mod served;
pub mod status;

use std::sync::Arc;

use crate::config::StoreSettings;
use crate::store::base::Base;
use crate::store::counters::Counters;
use crate::store::disk::Disk;
use crate::store::disk_check::DiskCheck;
use crate::store::hits::HitCounter;
use crate::store::index::check::CheckedIndexLock;
use crate::store::metering::SpaceMeter;
use crate::store::open_writes::OpenWriteTable;
use crate::store::quotas::Quotas;
use crate::store::records::Records;
use crate::store::recovery::Recovery;
use crate::store::removal::Removing;
use crate::store::report::errors::BackgroundErrorLog;
use crate::store::root::store_root::StoreRoot;
use crate::store::write_watch::WriteWatch;

/// Gathers the store's status.
pub(crate) struct StatusReporter {
    recovery: Arc<Recovery>,
    disk_check: Arc<DiskCheck>,
    watch: Arc<WriteWatch>,
    hits: Arc<HitCounter>,
    removing: Arc<Removing>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    index: Arc<CheckedIndexLock>,
    writes: Arc<OpenWriteTable>,
    errors: Arc<BackgroundErrorLog>,
    counters: Arc<Counters>,
    settings: Arc<StoreSettings>,
    root: Arc<StoreRoot>,
}

impl StatusReporter {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(super) fn new(
        base: &Base,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        removing: &Arc<Removing>,
        hits: &Arc<HitCounter>,
        watch: &Arc<WriteWatch>,
        disk_check: &Arc<DiskCheck>,
        recovery: &Arc<Recovery>,
    ) -> Self {
        StatusReporter {
            recovery: Arc::clone(recovery),
            disk_check: Arc::clone(disk_check),
            watch: Arc::clone(watch),
            hits: Arc::clone(hits),
            removing: Arc::clone(removing),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            index: Arc::clone(&base.index),
            writes: Arc::clone(&base.writes),
            errors: Arc::clone(&base.errors),
            counters: Arc::clone(&base.counters),
            settings: Arc::clone(&base.settings),
            root: Arc::clone(&base.root),
        }
    }
}
