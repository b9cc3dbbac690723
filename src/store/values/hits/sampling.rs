//! Tells the estimator of hit ratios about each use of a key.

use std::collections::BTreeMap;

use super::HitCounter;
use crate::key::{Digest, RecordKind, Tenant};
use crate::scope::Audience;
use crate::store::base::index::NodeId;
use crate::store::base::index::check::IndexLockGuard;
use crate::store::base::report::sizing::HitRatioByQuotaReport;
use crate::store::base::report::sizing::estimator::KeyUse;
use crate::store::base::report::sizing::miniature::SimulatedByteLimits;

impl HitCounter {
    /// Tells the hit-ratio estimator that a look-up found no entry `name` in a directory of a tenant.
    pub(in crate::store) fn sample_miss(
        &self,
        index: IndexLockGuard<'_>,
        tenant: &Tenant,
        dir: NodeId,
        name: &[u8],
    ) {
        let Ok(key) = index.key_of_entry(dir, name) else { return };
        drop(index);
        let digest = Digest::of(tenant, key.as_bytes(), RecordKind::File);
        self.base.sizing.0.lock().record_miss(digest.low());
    }

    /// Tells the hit-ratio estimator that a value was opened for reading.
    pub(in crate::store) fn sample_hit(&self, index: IndexLockGuard<'_>, id: NodeId, digest: Digest) {
        if let Some(access) = self.key_use_for_estimator(index, id, digest) {
            self.base.sizing.0.lock().record_hit(access);
        }
    }

    /// Tells the hit-ratio estimator that a value was published, perhaps in place of another one.
    pub(in crate::store) fn sample_put(
        &self,
        index: IndexLockGuard<'_>,
        id: NodeId,
        digest: Digest,
        replaces: bool,
    ) {
        if let Some(access) = self.key_use_for_estimator(index, id, digest) {
            self.base.sizing.0.lock().record_written_value(access, replaces);
        }
    }

    /// Tells the hit-ratio estimator that a value was renamed from one key to another, perhaps in place of another value.
    pub(in crate::store) fn report_rename_to_hit_ratio_estimator(
        &self,
        index: IndexLockGuard<'_>,
        id: NodeId,
        from: Digest,
        to: Digest,
        replaces: bool,
    ) {
        if let Some(access) = self.key_use_for_estimator(index, id, to) {
            self.base.sizing.0.lock().record_rename(from.low(), access, replaces);
        }
    }

    fn key_use_for_estimator(&self, index: IndexLockGuard<'_>, id: NodeId, digest: Digest) -> Option<KeyUse> {
        let node = index.linked(id).ok().filter(|node| node.kind == RecordKind::File)?;
        let tenant = index.tenant_of(id).ok()?;
        // Simulate a capacity halfway between the low and high watermarks, since that is a full store's average usage.
        let quota = &self.base.settings.quota;
        let store_bytes =
            self.quotas.quota_bytes() / 200 * (u64::from(quota.low_percent) + u64::from(quota.high_percent));
        Some(KeyUse {
            digest: digest.low(),
            tenant: node.tenant,
            // At least 1, since the estimator takes a tenant with 0 bytes to have no keys.
            bytes: (node.bytes()).max(1),
            limits: SimulatedByteLimits { store_bytes, tenant_bytes: tenant.quota_bytes },
            is_evictable: self.base.settings.evicts && !tenant.never_evicts(),
        })
    }

    /// The hit ratios that other quotas would give: for the store and its tenants, or for the tenant `only` alone.
    pub(crate) fn hit_ratio_estimates(&self, audience: &Audience) -> HitRatioByQuotaReport {
        let index = self.base.index.lock();
        let store_quota = self.quotas.quota_bytes();
        let estimator = self.base.sizing.0.lock();
        let mut report =
            HitRatioByQuotaReport { whole: estimator.estimates(None, store_quota), tenants: BTreeMap::new() };
        if !audience.is_store() {
            report.whole.hit_ratio = None;
            report.whole.estimates.clear();
        }
        for tenant in index.tenants().iter().filter(|t| t.live && audience.includes(&t.tenant_epoch.tenant)) {
            let quota = tenant.quota_bytes.map_or(store_quota, |own| own.min(store_quota));
            let estimates = estimator.estimates(Some(tenant.number()), quota);
            if audience.own_tenant().is_some() {
                report.whole = estimates.clone();
            }
            if estimates.hit_ratio.is_some() {
                report.tenants.insert(tenant.tenant_epoch.tenant.to_string(), estimates);
            }
        }
        report
    }
}
