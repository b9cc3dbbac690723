//! The sizes that the store keeps to after a quota of its filesystem has refused a write.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::key::TenantNumber;
use crate::sync::Mutex;

/// How long the store limits itself to the size at which a filesystem quota refused a write. The quota may have room later.
const LEARNED_FS_QUOTA_LIFETIME: Duration = Duration::from_secs(600);

/// The backing filesystem's quotas, inferred from usage: bytes and expiry time, by tenant number (`None` is the store).
#[derive(Default)]
pub(in crate::store) struct LearnedFilesystemQuotas(Mutex<HashMap<Option<TenantNumber>, (u64, Instant)>>);

tables!(LearnedFilesystemQuotas { 0 });

impl LearnedFilesystemQuotas {
    pub(in crate::store) fn learn(&self, tenant: Option<TenantNumber>, bytes: u64) {
        self.0.lock().insert(tenant, (bytes, Instant::now() + LEARNED_FS_QUOTA_LIFETIME));
    }

    pub(in crate::store) fn bytes_of(&self, tenant: Option<TenantNumber>) -> Option<u64> {
        self.0.lock().get(&tenant).map(|(bytes, _)| *bytes)
    }

    /// Forgets the expired sizes, and those of deleted tenants. Returns the tenants that still have a size.
    pub(in crate::store) fn prune_and_list_tenants(
        &self,
        now: Instant,
        exists: impl Fn(TenantNumber) -> bool,
    ) -> Vec<TenantNumber> {
        let mut sizes = self.0.lock();
        sizes.retain(|tenant, (_, end)| now < *end && tenant.is_none_or(&exists));
        sizes.keys().flatten().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_ends_with_its_time_or_its_tenant() {
        let sizes = LearnedFilesystemQuotas::default();
        for tenant in [None, Some(TenantNumber(1)), Some(TenantNumber(2))] {
            sizes.learn(tenant, 9);
        }
        assert_eq!(
            sizes.prune_and_list_tenants(Instant::now(), |tenant| tenant == TenantNumber(1)),
            [TenantNumber(1)]
        );
        assert_eq!(sizes.bytes_of(None), Some(9));
        assert!(
            sizes.prune_and_list_tenants(Instant::now() + LEARNED_FS_QUOTA_LIFETIME, |_| true).is_empty()
        );
        assert_eq!(sizes.bytes_of(None), None);
    }
}
