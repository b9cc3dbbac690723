//! Tracks whether another tenant is using the mount, which limits how far a tenant reads ahead.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long a tenant counts as active after it has opened, read or written a file.
const ACTIVE_FOR: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
struct TenantUse {
    tenant: u32,
    at: Instant,
}

/// The latest use of any file, and the latest use by a different tenant than that one.
#[derive(Default)]
pub(in crate::fuse) struct Activity(Mutex<[Option<TenantUse>; 2]>);

impl Activity {
    pub(in crate::fuse) fn note(&self, tenant: u32, now: Instant) {
        let [latest, other] = &mut *self.0.lock();
        let before = latest.replace(TenantUse { tenant, at: now });
        if before.is_some_and(|before| before.tenant != tenant) {
            *other = before;
        }
    }

    /// Whether another tenant is active.
    pub(crate) fn has_neighbour(&self, tenant: u32, now: Instant) -> bool {
        self.0.lock().iter().flatten().any(|it| it.tenant != tenant && now < it.at + ACTIVE_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_neighbour_counts_for_a_while_however_busy_the_tenant_is() {
        let activity = Activity::default();
        let begun = Instant::now();
        activity.note(1, begun);
        assert_eq!([1, 2].map(|tenant| activity.has_neighbour(tenant, begun)), [false, true]);
        for _ in 0..3 {
            activity.note(2, begun + ACTIVE_FOR / 2);
        }
        assert!(activity.has_neighbour(2, begun + ACTIVE_FOR / 2));
        assert_eq!([1, 2].map(|tenant| activity.has_neighbour(tenant, begun + ACTIVE_FOR)), [true, false]);
    }
}
