//! `TenantEditor` makes and deletes tenants, and sets their limits. It owns the declarations of the tenants file, including
//! those whose limits do not fit yet.

pub(crate) mod declared;
pub mod lives;
pub(in crate::store) mod misfits;
pub mod tenant_limits;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::removal::Remover;
use crate::store::space::evictor::Evictor;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::space::quotas::Quotas;
use crate::store::values::attributes::AttributeWriter;
use crate::store::values::tree::KeyTree;
use crate::sync::Mutex;
use declared::DeclaredSettingsByTenant;
use misfits::Misfits;

/// Makes and deletes tenants, and sets their limits.
pub(crate) struct TenantEditor {
    declared: DeclaredSettingsByTenant,
    misfits: Mutex<Misfits>,
    attributes: Arc<AttributeWriter>,
    tree: Arc<KeyTree>,
    remover: Arc<Remover>,
    evictor: Arc<Evictor>,
    lifetimes: Arc<KeyLifetimes>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

tables!(TenantEditor { declared, misfits } except { attributes, tree, remover, evictor, lifetimes, quotas, records, base });

impl TenantEditor {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        lifetimes: &Arc<KeyLifetimes>,
        evictor: &Arc<Evictor>,
        remover: &Arc<Remover>,
        tree: &Arc<KeyTree>,
        attributes: &Arc<AttributeWriter>,
    ) -> Self {
        TenantEditor {
            declared: DeclaredSettingsByTenant::default(),
            misfits: Mutex::default(),
            attributes: Arc::clone(attributes),
            tree: Arc::clone(tree),
            remover: Arc::clone(remover),
            evictor: Arc::clone(evictor),
            lifetimes: Arc::clone(lifetimes),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
