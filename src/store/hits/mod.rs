//! `HitCounter` counts hits and misses, and feeds the estimator of hit ratios. It owns the hits and misses that are
//! not certain yet. The counts themselves are in `counting/`.
//!
//! It may call `Quotas`.

pub(super) mod carried;
pub(super) mod client_threads;
pub(super) mod counting;
mod sampling;

use std::sync::Arc;

use crate::config::StoreSettings;
use crate::store::base::Base;
use crate::store::counters::Counters;
use crate::store::index::check::CheckedIndexLock;
use crate::store::quotas::Quotas;
use crate::store::report::sizing::SharedHitRatioEstimator;
use client_threads::ClientThreads;
use counting::UndecidedHitsAndMisses;

/// Counts hits and misses.
pub(crate) struct HitCounter {
    pending_hits: UndecidedHitsAndMisses,
    clients: ClientThreads,
    quotas: Arc<Quotas>,
    index: Arc<CheckedIndexLock>,
    sizing: Arc<SharedHitRatioEstimator>,
    counters: Arc<Counters>,
    settings: Arc<StoreSettings>,
}

tables!(HitCounter { pending_hits, clients } except { quotas, index, sizing, settings });

impl HitCounter {
    pub(super) fn new(base: &Base, quotas: &Arc<Quotas>) -> Self {
        HitCounter {
            pending_hits: UndecidedHitsAndMisses::default(),
            clients: ClientThreads::default(),
            quotas: Arc::clone(quotas),
            index: Arc::clone(&base.index),
            sizing: Arc::clone(&base.sizing),
            counters: Arc::clone(&base.counters),
            settings: Arc::clone(&base.settings),
        }
    }
}
