//! Saves the counts and the estimator of hit ratios at a hand-over, and continues from them in the next daemon.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};

use super::HitCounter;
use crate::store::base::counting::counters::Counters;
use crate::store::base::counting::traffic::TenantTraffic;
use crate::store::base::report::sizing::saved::SavedEstimator;

/// What one daemon has counted, in a form that daemons of all releases share.
#[derive(Serialize, Deserialize)]
pub(crate) struct CarriedCounts {
    since_ms: u64,
    store: BTreeMap<String, u64>,
    tenants: BTreeMap<String, (BTreeMap<String, u64>, TenantTraffic)>,
    pub(crate) sizing: Option<SavedEstimator>,
}

fn read(counters: &Counters) -> BTreeMap<String, u64> {
    counters.carried().map(|(name, n)| (name, n.load(Ordering::Relaxed))).filter(|(_, n)| *n > 0).collect()
}

fn write(counters: &Counters, saved: &BTreeMap<String, u64>) {
    for (name, n) in counters.carried() {
        n.fetch_add(saved.get(&name).copied().unwrap_or(0), Ordering::Relaxed);
    }
}

impl HitCounter {
    pub(crate) fn save_counts(&self) -> CarriedCounts {
        self.count_all_pending_misses();
        let index = self.base.index.lock();
        let live = index.tenants().iter().filter(|tenant| tenant.live);
        let live: Vec<_> =
            live.map(|it| (it.tenant_epoch.clone(), index.traffic.traffic_of_tenant(it.number()))).collect();
        drop(index);
        let names = live
            .iter()
            .map(|(tenant_epoch, _)| (tenant_epoch.number, tenant_epoch.tenant.to_string()))
            .collect();
        let counters = &self.base.counters;
        CarriedCounts {
            since_ms: counters.since_ms.load(Ordering::Relaxed),
            store: read(counters),
            tenants: live
                .iter()
                .map(|(tenant_epoch, traffic)| {
                    (tenant_epoch.tenant.to_string(), (read(&tenant_epoch.counters), *traffic))
                })
                .collect(),
            sizing: Some(self.base.sizing.0.lock().save(names, self.quotas.quota_bytes())),
        }
    }

    /// Call it before the daemon serves a request.
    pub(crate) fn continue_counts(&self, saved: &CarriedCounts) {
        let counters = &self.base.counters;
        counters.since_ms.store(saved.since_ms, Ordering::Relaxed);
        write(counters, &saved.store);
        let homes: Vec<_> = self
            .base
            .index
            .lock()
            .tenants()
            .iter()
            .filter(|it| it.live)
            .map(|it| it.tenant_epoch.clone())
            .collect();
        for tenant_epoch in &homes {
            if let Some((counts, traffic)) = saved.tenants.get(tenant_epoch.tenant.as_str()) {
                write(&tenant_epoch.counters, counts);
                self.base.index.lock().traffic.restore(tenant_epoch.number, *traffic);
            }
        }
        if let Some(sizing) = &saved.sizing {
            let numbers = homes
                .iter()
                .map(|tenant_epoch| (tenant_epoch.tenant.as_str(), tenant_epoch.number))
                .collect();
            self.base.sizing.0.lock().restore(sizing, &numbers, self.quotas.quota_bytes());
        }
    }
}
