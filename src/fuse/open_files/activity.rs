//! Tracks whether another tenant is using the mount, which limits how far a tenant reads ahead.

use crate::key::TenantNumber;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long a tenant counts as active after it has opened, read or written a file.
const TENANT_ACTIVE_PERIOD: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
struct TenantLastUse {
    tenant: TenantNumber,
    at: Instant,
}

/// The latest use of any file, and the latest use by a different tenant than that one.
#[derive(Default)]
pub(in crate::fuse) struct RecentTenantActivity(Mutex<[Option<TenantLastUse>; 2]>);

impl RecentTenantActivity {
    pub(in crate::fuse) fn record_tenant_use(&self, tenant: TenantNumber, now: Instant) {
        let [latest, other] = &mut *self.0.lock();
        let before = latest.replace(TenantLastUse { tenant, at: now });
        if before.is_some_and(|before| before.tenant != tenant) {
            *other = before;
        }
    }

    pub(crate) fn is_other_tenant_active(&self, tenant: TenantNumber, now: Instant) -> bool {
        self.0.lock().iter().flatten().any(|it| it.tenant != tenant && now < it.at + TENANT_ACTIVE_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_neighbour_counts_for_a_while_however_busy_the_tenant_is() {
        let activity = RecentTenantActivity::default();
        let begun = Instant::now();
        activity.record_tenant_use(TenantNumber(1), begun);
        assert_eq!(
            [1, 2].map(|tenant| activity.is_other_tenant_active(TenantNumber(tenant), begun)),
            [false, true]
        );
        for _ in 0..3 {
            activity.record_tenant_use(TenantNumber(2), begun + TENANT_ACTIVE_PERIOD / 2);
        }
        assert!(activity.is_other_tenant_active(TenantNumber(2), begun + TENANT_ACTIVE_PERIOD / 2));
        assert_eq!(
            [1, 2]
                .map(|tenant| activity
                    .is_other_tenant_active(TenantNumber(tenant), begun + TENANT_ACTIVE_PERIOD)),
            [true, false]
        );
    }
}
