//! `Lifecycle` takes the steps of a start and of a stop, in their order. It owns no state.
//!
//! It may call `Recovery`, `DiskCheck`, `TenantEditor`, and the lower components among its fields.

pub(super) mod opening;
mod running;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::disk::Disk;
use crate::store::disk_check::DiskCheck;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::metering::SpaceMeter;
use crate::store::moving::RecordMover;
use crate::store::open_writes::OpenWriteTable;
use crate::store::quotas::Quotas;
use crate::store::records::Records;
use crate::store::recovery::Recovery;
use crate::store::removal::Removing;
use crate::store::report::errors::BackgroundErrorLog;
use crate::store::root::run_state::StartupRecoveryState;
use crate::store::root::store_root::StoreRoot;
use crate::store::space::SpaceAllocator;
use crate::store::survivors::InheritedOpenFileTracker;
use crate::store::tenants::TenantEditor;
use crate::store::write_watch::WriteWatch;

/// Starts and closes a store.
pub(crate) struct Lifecycle {
    recovery: Arc<Recovery>,
    disk_check: Arc<DiskCheck>,
    tenants: Arc<TenantEditor>,
    watch: Arc<WriteWatch>,
    survivors: Arc<InheritedOpenFileTracker>,
    mover: Arc<RecordMover>,
    removing: Arc<Removing>,
    capacity: Arc<SpaceAllocator>,
    lifetimes: Arc<KeyLifetimes>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    writes: Arc<OpenWriteTable>,
    errors: Arc<BackgroundErrorLog>,
    run_state: Arc<StartupRecoveryState>,
    root: Arc<StoreRoot>,
}

impl Lifecycle {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(super) fn new(
        base: &Base,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        lifetimes: &Arc<KeyLifetimes>,
        capacity: &Arc<SpaceAllocator>,
        removing: &Arc<Removing>,
        mover: &Arc<RecordMover>,
        survivors: &Arc<InheritedOpenFileTracker>,
        watch: &Arc<WriteWatch>,
        tenants: &Arc<TenantEditor>,
        disk_check: &Arc<DiskCheck>,
        recovery: &Arc<Recovery>,
    ) -> Self {
        Lifecycle {
            recovery: Arc::clone(recovery),
            disk_check: Arc::clone(disk_check),
            tenants: Arc::clone(tenants),
            watch: Arc::clone(watch),
            survivors: Arc::clone(survivors),
            mover: Arc::clone(mover),
            removing: Arc::clone(removing),
            capacity: Arc::clone(capacity),
            lifetimes: Arc::clone(lifetimes),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            writes: Arc::clone(&base.writes),
            errors: Arc::clone(&base.errors),
            run_state: Arc::clone(&base.run_state),
            root: Arc::clone(&base.root),
        }
    }
}
