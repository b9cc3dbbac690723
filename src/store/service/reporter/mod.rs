//! `StatusReporter` gathers the store's status from other components, and compares the index with the disk. It has no
//! state.

mod check;
pub(crate) mod served;
pub mod status;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::removal::Remover;
use crate::store::service::disk_check::DiskCheck;
use crate::store::service::recovery::Recovery;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;
use crate::store::values::hits::HitCounter;
use crate::store::values::watch::WriteWatch;

/// Gathers the store's status.
pub(crate) struct StatusReporter {
    recovery: Arc<Recovery>,
    disk_check: Arc<DiskCheck>,
    watch: Arc<WriteWatch>,
    hits: Arc<HitCounter>,
    remover: Arc<Remover>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    base: Arc<Base>,
}

impl StatusReporter {
    #[expect(clippy::too_many_arguments, reason = "the arguments are the components that this one may call")]
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        remover: &Arc<Remover>,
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
            remover: Arc::clone(remover),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            base: Arc::clone(base),
        }
    }
}
