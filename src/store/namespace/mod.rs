//! `NamespaceEditor` makes, renames and deletes directories and the names of keys. It owns no state.

mod directories;
pub mod names;
pub(super) mod on_demand;
pub(super) mod rename;

use std::sync::Arc;

use crate::store::attributes::AttributeWriter;
use crate::store::base::Base;
use crate::store::eviction::Evictor;
use crate::store::hits::HitCounter;
use crate::store::metering::SpaceMeter;
use crate::store::moving::RecordMover;
use crate::store::quotas::Quotas;
use crate::store::records::Records;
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
    base: Arc<Base>,
}

impl NamespaceEditor {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(super) fn new(
        base: &Arc<Base>,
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
            base: Arc::clone(base),
        }
    }
}
