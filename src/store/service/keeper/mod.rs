//! `Keeper` runs the store's periodic work on a thread of its own: eviction, expiry and other components' tasks.

mod memory_watch;
mod rounds;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::names::tenants::TenantEditor;
use crate::store::records::Records;
use crate::store::removal::Remover;
use crate::store::service::recovery::Recovery;
use crate::store::space::evictor::Evictor;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;
use crate::store::values::mover::RecordMover;
use crate::store::values::survivors::Survivors;

/// Runs the store's periodic work.
pub(crate) struct Keeper {
    /// The number of rounds of periodic work that have begun. The background thread holds the lock during a round, so a
    /// test can take it to inspect the store between rounds.
    #[cfg(test)]
    pub(in crate::store) keeper_rounds: crate::sync::Mutex<u64>,
    recovery: Arc<Recovery>,
    tenants: Arc<TenantEditor>,
    survivors: Arc<Survivors>,
    mover: Arc<RecordMover>,
    remover: Arc<Remover>,
    evictor: Arc<Evictor>,
    lifetimes: Arc<KeyLifetimes>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl Keeper {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        lifetimes: &Arc<KeyLifetimes>,
        evictor: &Arc<Evictor>,
        remover: &Arc<Remover>,
        mover: &Arc<RecordMover>,
        survivors: &Arc<Survivors>,
        tenants: &Arc<TenantEditor>,
        recovery: &Arc<Recovery>,
    ) -> Self {
        Keeper {
            #[cfg(test)]
            keeper_rounds: Default::default(),
            recovery: Arc::clone(recovery),
            tenants: Arc::clone(tenants),
            survivors: Arc::clone(survivors),
            mover: Arc::clone(mover),
            remover: Arc::clone(remover),
            evictor: Arc::clone(evictor),
            lifetimes: Arc::clone(lifetimes),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
