//! `Importer` copies the values of Mooncake's directories into the store. It owns no state.
//!
//! It may call `TenantEditor`, `ValueWriter`, `ValueReader`, and the lower-level components among its fields.

pub(crate) mod copying;
pub(crate) mod ranks;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::disk::Disk;
use crate::store::disk::horizon::LastSyncTracker;
use crate::store::index::check::CheckedIndexLock;
use crate::store::quotas::Quotas;
use crate::store::reading::ValueReader;
use crate::store::records::Records;
use crate::store::removal::Removing;
use crate::store::root::run_state::StartupRecoveryState;
use crate::store::tenants::TenantEditor;
use crate::store::tree::KeyTree;
use crate::store::writing::ValueWriter;

/// Imports Mooncake's directories.
pub(crate) struct Importer {
    tenants: Arc<TenantEditor>,
    writer: Arc<ValueWriter>,
    reader: Arc<ValueReader>,
    tree: Arc<KeyTree>,
    removing: Arc<Removing>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    horizon: Arc<LastSyncTracker>,
    index: Arc<CheckedIndexLock>,
    run_state: Arc<StartupRecoveryState>,
}

impl Importer {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(super) fn new(
        base: &Base,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        removing: &Arc<Removing>,
        tree: &Arc<KeyTree>,
        reader: &Arc<ValueReader>,
        writer: &Arc<ValueWriter>,
        tenants: &Arc<TenantEditor>,
    ) -> Self {
        Importer {
            tenants: Arc::clone(tenants),
            writer: Arc::clone(writer),
            reader: Arc::clone(reader),
            tree: Arc::clone(tree),
            removing: Arc::clone(removing),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            horizon: Arc::clone(&base.horizon),
            index: Arc::clone(&base.index),
            run_state: Arc::clone(&base.run_state),
        }
    }
}
