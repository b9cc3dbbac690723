//! A quota that the filesystem sets for a user. The tests imitate its refusals.

use super::room::{KIB, VALUE, of_size};
use super::*;
use crate::error::Error;

/// Runs a mock write for a tenant. It fails with EDQUOT, as under a disk quota, while the store holds over `most_kib`.
fn write_under_quota(store: &Store, name: &str, most_kib: u64) -> Result<()> {
    let write = || match store.quotas.usage(None).0 > most_kib * KIB {
        true => Err(Error::os("cannot write", rustix::io::Errno::DQUOT)),
        false => Ok(()),
    };
    store
        .allocator
        .run_with_eviction_on_filesystem_quota(store.tenant_epoch(&tenant(name)).unwrap().number, write)
}

fn fill(store: &Arc<Store>, dir: NodeId, keys: std::ops::Range<u32>) {
    for n in keys {
        put_in(store, dir, n.to_string().as_bytes(), &VALUE).unwrap();
    }
}

#[test]
fn only_the_tenants_of_the_refused_user_pay_and_none_below_its_reserve() {
    let bench = of_size(100_000);
    if bench.disk.records_share_one_filesystem_quota() {
        return eprintln!("skipped: a quota for each user needs root, and another filesystem than btrfs");
    }
    for (name, uid, keys) in [("other", 1000, 20), ("large", 2000, 16), ("writer", 2000, 0)] {
        fill(&bench, bench.tenants.make_tenant(name.as_bytes(), 0o755, uid, uid).unwrap(), 0..keys);
    }
    bench.set_tenant_reserve(&tenant("large"), Some(6 * 64 * KIB)).unwrap();
    let keys = || ["other", "large"].map(|name| bench.quotas.usage(Some(&tenant(name))).1);
    write_under_quota(&bench, "writer", 35 * 64).unwrap();
    assert_eq!(keys(), [20, 12]);
    assert!(!bench.disk.has_ample_free_space(), "the daemon must see every write");
    assert_eq!(write_under_quota(&bench, "writer", 0).unwrap_err().errno(), libc::EDQUOT);
    assert_eq!(keys(), [20, 6]);
}

#[test]
fn the_keeper_stays_below_a_quota_that_has_refused_a_write() {
    let bench = of_size(100_000);
    let _keeper_rests = bench.keeper.keeper_rounds.lock();
    fill(&bench, default_dir(&bench), 0..16);
    write_under_quota(&bench, "default", 15 * 64).unwrap();
    fill(&bench, default_dir(&bench), 16..19);
    bench.evictor.evict_to_watermarks();
    assert!((11..=12).contains(&bench.quotas.usage(None).1), "{:?}", bench.quotas.usage(None));
}
