//! `NamespaceEditor` makes, renames and deletes directories and the names of keys. It owns no state.

mod directories;
pub mod names;
pub(in crate::store) mod on_demand;
pub(in crate::store) mod rename;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::names::tenants::TenantEditor;
use crate::store::records::Records;
use crate::store::space::evictor::Evictor;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;
use crate::store::values::attributes::AttributeWriter;
use crate::store::values::hits::HitCounter;
use crate::store::values::mover::RecordMover;
use crate::store::values::writer::ValueWriter;

/// Creates directories and symbolic links, and renames and deletes keys and directories.
pub(crate) struct NamespaceEditor {
    tenants: Arc<TenantEditor>,
    writer: Arc<ValueWriter>,
    attributes: Arc<AttributeWriter>,
    mover: Arc<RecordMover>,
    hits: Arc<HitCounter>,
    evictor: Arc<Evictor>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl NamespaceEditor {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        evictor: &Arc<Evictor>,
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
            evictor: Arc::clone(evictor),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
