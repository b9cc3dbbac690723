//! The estimated hit ratios at other quotas, as metrics.

use super::prometheus::Metrics;
use crate::scope::Audience;
use crate::store::Store;
use crate::store::sizing::HitRatioEstimatesByQuota;

/// Adds the estimated hit ratios at other quotas to the metrics: for each tenant of `audience`, and as a whole for the
/// audience's own tenant, or else for `totals`.
pub(super) fn add_sizing_metrics(m: &mut Metrics, store: &Store, audience: &Audience, totals: &Audience) {
    let mut report = store.hits.hit_ratio_estimates(audience);
    if audience != totals && audience.own_tenant().is_none() {
        report.whole = store.hits.hit_ratio_estimates(totals).whole;
    }
    let help = "Whether there was enough traffic to estimate hit ratios at other quotas.";
    m.gauge("fencefs_sizing_ready", help, report.whole.hit_ratio.is_some());
    let help = "Estimated hits as a share of hits and puts, if all quotas were multiplied by the factor.";
    let mut family = m.gauges("fencefs_sizing_hit_ratio", help);
    for (factor, ratio) in hit_ratios_by_quota_factor(&report.whole) {
        family.sample(&[("factor", &factor)], ratio);
    }
    let help = "Estimated hit ratio by factor, for each tenant with enough traffic.";
    let mut family = m.gauges("fencefs_tenant_sizing_hit_ratio", help);
    for (tenant, estimates) in &report.tenants {
        for (factor, ratio) in hit_ratios_by_quota_factor(estimates) {
            family.sample(&[("tenant", tenant), ("factor", &factor)], ratio);
        }
    }
}

fn hit_ratios_by_quota_factor(of: &HitRatioEstimatesByQuota) -> impl Iterator<Item = (String, f64)> {
    let now = of.hit_ratio.map(|ratio| ("1".to_owned(), ratio));
    now.into_iter().chain(of.estimates.iter().map(|e| (e.factor.to_string(), e.hit_ratio)))
}
