//! `TenantEditor` makes and deletes tenants, and sets their limits. It owns the declarations of the tenants file, including
//! those whose limits do not fit yet.
//!
//! It may call `AttributeWriter`, `KeyTree`, `Removing`, and the lower-level components among its fields.

pub(crate) mod declared;
pub mod lives;
pub(super) mod misfits;
pub mod tenant_limits;

use std::sync::Arc;

use crate::store::attributes::AttributeWriter;
use crate::store::base::Base;
use crate::store::disk::Disk;
use crate::store::eviction::Evictor;
use crate::store::index::check::CheckedIndexLock;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::quotas::Quotas;
use crate::store::records::Records;
use crate::store::removal::Removing;
use crate::store::report::errors::BackgroundErrorLog;
use crate::store::report::events::StoreEventChannels;
use crate::store::report::sizing::SharedHitRatioEstimator;
use crate::store::root::store_root::StoreRoot;
use crate::store::tree::KeyTree;
use crate::sync::Mutex;
use declared::DeclaredSettingsByTenant;
use misfits::UnappliedTenantLimits;

/// Makes and deletes tenants, and sets their limits.
pub(crate) struct TenantEditor {
    declared: DeclaredSettingsByTenant,
    misfits: Mutex<UnappliedTenantLimits>,
    attributes: Arc<AttributeWriter>,
    tree: Arc<KeyTree>,
    removing: Arc<Removing>,
    evicting: Arc<Evictor>,
    lifetimes: Arc<KeyLifetimes>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    index: Arc<CheckedIndexLock>,
    events: Arc<StoreEventChannels>,
    errors: Arc<BackgroundErrorLog>,
    sizing: Arc<SharedHitRatioEstimator>,
    root: Arc<StoreRoot>,
}

tables!(TenantEditor { declared, misfits } except { attributes, tree, removing, evicting, lifetimes, quotas, records, disk, index, errors, sizing, root });

impl TenantEditor {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(super) fn new(
        base: &Base,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        lifetimes: &Arc<KeyLifetimes>,
        evicting: &Arc<Evictor>,
        removing: &Arc<Removing>,
        tree: &Arc<KeyTree>,
        attributes: &Arc<AttributeWriter>,
    ) -> Self {
        TenantEditor {
            declared: DeclaredSettingsByTenant::default(),
            misfits: Mutex::default(),
            attributes: Arc::clone(attributes),
            tree: Arc::clone(tree),
            removing: Arc::clone(removing),
            evicting: Arc::clone(evicting),
            lifetimes: Arc::clone(lifetimes),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            disk: Arc::clone(&base.disk),
            index: Arc::clone(&base.index),
            events: Arc::clone(&base.events),
            errors: Arc::clone(&base.errors),
            sizing: Arc::clone(&base.sizing),
            root: Arc::clone(&base.root),
        }
    }
}
