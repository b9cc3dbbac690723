//! Tests that the store reports its gets and puts to the hit-ratio estimator.

use super::*;
use crate::config::{PolicyName, Quota};
use crate::os::RenameHow;

static VALUE: [u8; 64 << 10] = [7; 64 << 10];

fn ratios(store: &Store) -> (Option<f64>, Vec<f64>) {
    let report =
        store.hits.hit_ratio_estimates(&crate::scope::Audience::Tenant(Tenant::default_tenant())).whole;
    (report.hit_ratio, report.estimates.iter().map(|estimate| estimate.hit_ratio).collect())
}

/// Gets a key and, on a miss, puts it through a temporary file and a rename, as an inference engine does.
fn get_or_put(store: &Arc<Store>, name: &str) {
    if get(store, name.as_bytes()).is_none() {
        let dir = default_dir(store);
        store.hits.note_miss_and_decide_negative_cache(1, dir, name.as_bytes());
        put(store, b"tmp", &VALUE).unwrap();
        store.namespace.rename((dir, b"tmp"), (dir, name.as_bytes()), RenameHow::Replace, None).unwrap();
    }
}

#[test]
fn gets_and_renamed_puts_give_the_ratios_of_other_quotas() {
    // The quota has room for about 15 values.
    let quota = Quota::new(Some(1 << 20), None, None, None).unwrap();
    let store =
        Bench::in_memory(StoreSettings { quota, policy: PolicyName::Lru, ..StoreSettings::default() });
    // Make five passes over 40 keys, which would all fit if the quota were four times as large. In each pass, a key is
    // put once and then read nine times.
    for turn in 0..2000 {
        assert_eq!(ratios(&store).0, None, "after {turn} uses");
        get_or_put(&store, &format!("k{}", turn / 10 % 40));
    }
    assert_eq!(ratios(&store), (Some(0.9), vec![0.9, 0.9, 0.98, 0.98]));
    // A miss on a deleted key would happen with any quota, so it lowers the estimates for larger quotas too.
    for _ in 0..20 {
        store.namespace.unlink(default_dir(&store), b"k39").unwrap();
        get_or_put(&store, "k39");
    }
    assert_eq!(ratios(&store).1[3], 0.9703);
    store.tenants.set_quota_bytes(2 << 20).unwrap();
    assert_eq!(ratios(&store), (None, Vec::new()));
}
