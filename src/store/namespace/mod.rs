//! `NamespaceEditor` makes, renames and deletes directories and the names of keys. It owns no state.
//!
//! It may call `TenantEditor`, `ValueWriter`, `AttributeWriter`, `RecordMover`, and the lower-level components among its fields.

mod directories;
pub mod names;
pub(super) mod on_demand;
pub(super) mod rename;

use std::sync::Arc;

use crate::store::attributes::AttributeWriter;
use crate::store::base::Base;
use crate::store::counters::Counters;
use crate::store::disk::Disk;
use crate::store::eviction::Evictor;
use crate::store::hits::HitCounter;
use crate::store::index::check::CheckedIndexLock;
use crate::store::metering::SpaceMeter;
use crate::store::moving::RecordMover;
use crate::store::open_writes::OpenWriteTable;
use crate::store::quotas::Quotas;
use crate::store::records::Records;
use crate::store::report::sizing::SharedHitRatioEstimator;
use crate::store::root::run_state::StartupRecoveryState;
use crate::store::tenants::TenantEditor;
use crate::store::writing::ValueWriter;

/// Creates directories and symbolic links, and renames and deletes keys and directories.
pub(crate) struct NamespaceEditor {
    tenants: Arc<TenantEditor>,
    writer: Arc<ValueWriter>,
    attributes: Arc<AttributeWriter>,
    mover: Arc<RecordMover>,
    hits: Arc<HitCounter>,
    evicting: Arc<Evictor>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    index: Arc<CheckedIndexLock>,
    writes: Arc<OpenWriteTable>,
    sizing: Arc<SharedHitRatioEstimator>,
    run_state: Arc<StartupRecoveryState>,
    counters: Arc<Counters>,
}

impl NamespaceEditor {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(super) fn new(
        base: &Base,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        evicting: &Arc<Evictor>,
        hits: &Arc<HitCounter>,
        mover: &Arc<RecordMover>,
        attributes: &Arc<AttributeWriter>,
        writer: &Arc<ValueWriter>,
        tenants: &Arc<TenantEditor>,
    ) -> Self {
        NamespaceEditor {
            tenants: Arc::clone(tenants),
            writer: Arc::clone(writer),
            attributes: Arc::clone(attributes),
            mover: Arc::clone(mover),
            hits: Arc::clone(hits),
            evicting: Arc::clone(evicting),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            index: Arc::clone(&base.index),
            writes: Arc::clone(&base.writes),
            sizing: Arc::clone(&base.sizing),
            run_state: Arc::clone(&base.run_state),
            counters: Arc::clone(&base.counters),
        }
    }
}
