//! `HitCounter` counts hits and misses, and feeds the estimator of hit ratios. It owns the hits and misses that are
//! not certain yet. The counts themselves are in `counting/`.

pub(in crate::store) mod carried;
pub(in crate::store) mod client_threads;
pub(in crate::store) mod counting;
mod sampling;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::space::quotas::Quotas;
use client_threads::ClientThreads;
use counting::UndecidedHitsAndMisses;

/// Counts hits and misses.
pub(crate) struct HitCounter {
    pending_hits: UndecidedHitsAndMisses,
    clients: ClientThreads,
    quotas: Arc<Quotas>,
    base: Arc<Base>,
}

tables!(HitCounter { pending_hits, clients } except { quotas, base });

impl HitCounter {
    pub(in crate::store) fn new(base: &Arc<Base>, quotas: &Arc<Quotas>) -> Self {
        HitCounter {
            pending_hits: UndecidedHitsAndMisses::default(),
            clients: ClientThreads::default(),
            quotas: Arc::clone(quotas),
            base: Arc::clone(base),
        }
    }
}
