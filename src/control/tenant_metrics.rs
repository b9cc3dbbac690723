//! The metrics that have a sample for each tenant.

use super::prometheus::{Family, Metrics};
use crate::store::Store;
use crate::store::status::{STATE_DISK_FAILED, StoreStatus, TenantCounts, TenantStatus};

pub(super) fn add_tenant_metrics(m: &mut Metrics, store: &Store, status: &StoreStatus) {
    let counts = store.reporter.tenant_counts(status);
    let of_status = |family: Family<'_>, value: fn(&TenantStatus) -> u64| {
        add_sample_per_tenant(family, status, status.tenants.iter().map(value));
    };
    let of_counts = |family: Family<'_>, value: fn(&TenantCounts) -> u64| {
        add_sample_per_tenant(family, status, counts.iter().map(value));
    };

    of_status(m.gauges("fencefs_tenant_used_bytes", "Allocated bytes, by tenant."), |t| t.bytes);
    let help = "The tenant's own quota; 0 is none.";
    of_status(m.gauges("fencefs_tenant_quota_bytes", help), |t| t.quota_bytes.unwrap_or(0));
    let help = "Bytes of the tenant that other tenants' writes cannot evict; 0 is none.";
    of_status(m.gauges("fencefs_tenant_reserve_bytes", help), |t| t.reserve_bytes.unwrap_or(0));
    let help = "How long a tenant's keys live after their last change; 0 is for ever.";
    of_status(m.gauges("fencefs_tenant_ttl_seconds", help), |t| t.ttl_seconds.unwrap_or(0));
    of_status(m.gauges("fencefs_tenant_keys", "Keys, by tenant."), |t| t.keys);
    of_status(m.gauges("fencefs_tenant_epoch", "Epoch of new writes, by tenant."), |t| t.epoch);
    let help = "Whether a tenant accepts writes: 0 while a removal blocks it or the disk has failed.";
    let is_ready =
        |tenant: &TenantStatus| u64::from(tenant.state == "ready" && status.state != STATE_DISK_FAILED);
    add_sample_per_tenant(
        m.gauges("fencefs_tenant_ready", help),
        status,
        status.tenants.iter().map(is_ready),
    );

    of_counts(m.gauges("fencefs_tenant_directories", "Directories, by tenant."), |c| c.directories);
    let help = "Allocated bytes of files being written and of deleted files that are still open, by tenant.";
    of_counts(m.gauges("fencefs_tenant_open_bytes", help), |c| c.open_bytes);
    let help = "Allocated bytes of retained values, by tenant.";
    of_counts(m.gauges("fencefs_tenant_retained_bytes", help), |c| c.retained_bytes);

    of_counts(m.counters("fencefs_tenant_hits_total", "Values opened for reading, by tenant."), |c| c.hits);
    let help = "Look-ups of missing keys, by tenant.";
    of_counts(m.counters("fencefs_tenant_misses_total", help), |c| c.misses);
    of_counts(m.counters("fencefs_tenant_publications_total", "Values published, by tenant."), |c| {
        c.publications
    });
    let help = "Values published, or refused for lack of room, by tenant.";
    of_counts(m.counters("fencefs_tenant_puts_total", help), |c| c.puts);
    let help = "Puts that were refused for lack of room, by tenant and cause.";
    let mut family = m.counters("fencefs_tenant_refused_puts_total", help);
    for (tenant, counts) in status.tenants.iter().zip(&counts) {
        for (cause, n) in counts.refusals.by_cause() {
            family.sample(&[("tenant", &tenant.name), ("cause", cause)], n);
        }
    }
    let help = "Lengths of the values opened for reading, by tenant; also with passthrough.";
    of_counts(m.counters("fencefs_tenant_read_bytes_total", help), |c| c.traffic.read_bytes);
    let help = "Lengths of the values published, and growth in place, by tenant; also with passthrough.";
    of_counts(m.counters("fencefs_tenant_written_bytes_total", help), |c| c.traffic.written_bytes);
    of_counts(m.counters("fencefs_tenant_evictions_total", "Keys evicted, by tenant."), |c| c.evicted_keys);
    let help = "Allocated bytes of evicted values, by tenant.";
    of_counts(m.counters("fencefs_tenant_evicted_bytes_total", help), |c| c.evicted_bytes);
    let help =
        "Allocated bytes of values that one daemon both published and evicted without a hit, by tenant.";
    of_counts(m.counters("fencefs_tenant_evicted_unread_bytes_total", help), |c| {
        c.traffic.evicted_unread_bytes
    });
    let help = "Retentions that found no room, by tenant.";
    of_counts(m.counters("fencefs_tenant_refused_retentions_total", help), |c| c.traffic.refused_retentions);

    let help = "Time from a value's modification time to its eviction, by tenant.";
    let mut family = m.histograms("fencefs_tenant_eviction_age_seconds", help);
    for (tenant, counts) in status.tenants.iter().zip(&counts) {
        let ages = &counts.traffic.eviction_age_seconds;
        family.histogram(("tenant", &tenant.name), ages.buckets(), ages.sum_seconds());
    }
}

/// Adds a sample for each tenant of `status`. `values` are in the order of those tenants.
fn add_sample_per_tenant(mut family: Family<'_>, status: &StoreStatus, values: impl Iterator<Item = u64>) {
    for (tenant, value) in status.tenants.iter().zip(values) {
        family.sample(&[("tenant", &tenant.name)], value);
    }
}
