//! Each background task stops when its time slice is over, and continues in the next round with the current settings.

use std::time::Duration;

use super::room::{KIB, VALUE};
use super::*;
use crate::config::{BytesOrDiskPercent, Quota};
use crate::os::{SetTime, Timespec};
use crate::store::SetAttr;

/// A time slice so short that a background task handles only one key in it.
fn shortest() -> Turn {
    Turn::of(Duration::ZERO)
}

/// A store for 16 values, without background threads. Eviction starts above 12 values and stops at 8.
fn without_keeper() -> Bench {
    let quota = Quota { size_bytes: Some(1024 * KIB), max_keys: None, high_percent: 75, low_percent: 50 };
    let bench = Bench::new(StoreSettings { quota, ..StoreSettings::default() });
    bench.stop_periodic_threads();
    drop(bench.keeper.keeper_rounds.lock());
    bench
}

fn put_values(bench: &Bench, dir: NodeId, count: usize) -> Vec<NodeId> {
    (0..count).map(|n| put_in(bench, dir, n.to_string().as_bytes(), &VALUE).unwrap()).collect()
}

#[test]
fn an_eviction_goes_on_to_the_low_watermark_in_later_turns() {
    let bench = without_keeper();
    put_values(&bench, default_dir(&bench), 13);
    let mut keys = Vec::new();
    while bench.evictor.run_background_eviction_round(shortest()) {
        keys.push(names(&bench).len());
    }
    assert_eq!(keys, [12, 11, 10, 9, 8]);
}

#[test]
fn an_eviction_ends_when_the_quota_is_raised() {
    let bench = without_keeper();
    put_values(&bench, default_dir(&bench), 16);
    assert!(bench.evictor.run_background_eviction_round(shortest()));
    bench.quotas.set_quota(BytesOrDiskPercent::Bytes(2048 * KIB)).unwrap();
    assert!(!bench.evictor.run_background_eviction_round(shortest()));
    assert_eq!(names(&bench).len(), 15);
}

#[test]
fn tenants_above_their_watermarks_take_turns() {
    let bench = without_keeper();
    for name in ["a", "b"] {
        let dir = bench.make_own_tenant(name.as_bytes(), 0o755).unwrap();
        bench.set_tenant_quota(&tenant(name), Some(384 * KIB)).unwrap();
        put_values(&bench, dir, 6);
    }
    for _ in 0..2 {
        assert!(bench.evictor.run_background_eviction_round(shortest()));
    }
    assert_eq!(["a", "b"].map(|name| bench.quotas.usage(Some(&tenant(name))).1), [5, 5]);
}

#[test]
fn expiry_goes_on_in_later_turns() {
    let bench = without_keeper();
    let mtime = SetTime::At(Timespec { sec: 1000, nsec: 0 });
    for id in put_values(&bench, default_dir(&bench), 3) {
        bench
            .attributes
            .set_attr(id, &SetAttr { mode: None, uid: None, gid: None, atime: SetTime::Keep, mtime })
            .unwrap();
    }
    bench.set_tenant_ttl(&Tenant::default_tenant(), Some(100)).unwrap();
    for left in [2, 1, 0] {
        assert_eq!(bench.evictor.scan_deadlines_and_delete_expired(shortest()), Duration::ZERO);
        assert_eq!(bench.quotas.usage(None).1, left);
    }
}
