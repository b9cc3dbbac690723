//! Tests that the quota of a tenant that never evicts also limits changes that write no content. For example, an
//! extended attribute can take a block on ext4.

use super::*;
use crate::config::TenantEviction;
use crate::os::RenameHow;

/// Makes tenant `default` never evict, with `spare_bytes` of quota left. Returns the quota.
fn cap(store: &Store, spare_bytes: u64) -> u64 {
    let quota = store.quotas.usage(None).0 + spare_bytes;
    let change = |limits: &mut crate::store::names::tenants::tenant_limits::TenantLimits| {
        (limits.evict, limits.quota_bytes) = (TenantEviction::Never, Some(quota));
    };
    store.tenants.change_tenant_limits(&Tenant::default_tenant(), change).unwrap();
    quota
}

#[test]
fn a_rename_to_a_key_that_is_no_longer_takes_no_space() {
    let bench = Bench::new(StoreSettings::default());
    let dir = default_dir(&bench);
    let [a, b, c] = b"abc".map(|letter| [letter; 24]);
    put(&bench, &a, b"a").unwrap();
    put(&bench, &b, b"b").unwrap();
    let inner = bench.namespace.make_dir(dir, &c, owner()).unwrap();
    put_in(&bench, inner, b"k", b"k").unwrap();
    let quota = cap(&bench, 0);
    let renames = [
        (&a, &b[..], RenameHow::Exchange),
        (&a, &a[..20], RenameHow::Replace),
        (&c, &c[..20], RenameHow::Replace),
    ];
    for (from, to, how) in renames {
        bench.namespace.rename((dir, from), (dir, to), how, None).unwrap();
        assert!(bench.quotas.usage(None).0 <= quota, "{how:?}");
        bench.sound();
    }
}

#[test]
fn a_full_tenant_gets_no_block_for_a_longer_key_or_a_time_to_live() {
    let bench = Bench::new(StoreSettings::default());
    let dir = default_dir(&bench);
    let empty = [b'e'; 28];
    let long = [b'l'; 200];
    let id = put(&bench, &empty, b"").unwrap();
    put(&bench, &long, b"long").unwrap();
    put(&bench, b"k", b"k").unwrap();
    let quota = cap(&bench, 0);
    for (to, how) in [(&empty[..], RenameHow::Replace), (&long, RenameHow::Exchange)] {
        assert_eq!(
            bench.namespace.rename((dir, b"k"), (dir, to), how, None).unwrap_err().kind(),
            Kind::TenantQuota
        );
    }
    // Setting the time to live succeeds only if the attribute fits in the inode.
    if let Err(e) = bench.attributes.set_ttl(id, Some(1_000_000)) {
        assert_eq!((e.kind(), bench.lifetimes.expiry_deadline(id)), (Kind::TenantQuota, None));
    }
    assert_eq!(bench.quotas.usage(None).0, quota);
    bench.sound();
}

#[cfg(feature = "failpoints")]
#[test]
fn blocks_stay_reserved_until_the_records_have_their_longer_keys() {
    let bench = Bench::new(StoreSettings::default());
    let _scenario = fail::FailScenario::setup();
    let dir = default_dir(&bench);
    let inner = bench.namespace.make_dir(dir, b"d", owner()).unwrap();
    put_in(&bench, inner, b"k", b"k").unwrap();
    cap(&bench, 2 * 4096);
    fail::cfg("rename.follow", "return").unwrap();
    bench.namespace.rename((dir, b"d"), (dir, &[b'd'; 200]), RenameHow::Replace, None).unwrap();
    assert_eq!(put(&bench, b"new", b"new").unwrap_err().kind(), Kind::TenantQuota);
}

#[test]
fn filling_a_hole_beside_a_block_of_attributes_needs_room() {
    let bench = Bench::new(StoreSettings::default());
    let id = put(&bench, &[b'l'; 200], b"first block").unwrap();
    bench.editor.truncate(id, 8192).unwrap();
    cap(&bench, 0);
    let (file, _) = bench.begin_changing_edit(id).unwrap().unwrap();
    assert_eq!(
        bench.allocator.grant_space_up_to_offset(id, &file, 8192).unwrap_err().kind(),
        Kind::TenantQuota
    );
}

#[test]
fn a_truncated_file_keeps_the_grant_for_its_rest_and_its_attributes() {
    let bench = Bench::new(StoreSettings::default());
    cap(&bench, 1 << 20);
    let staged = stage(&bench, default_dir(&bench), b"k", b"").unwrap();
    let file = &**staged.file();
    for size_bytes in [65536, 8192, 0] {
        bench
            .allocator
            .truncate_and_adjust_space_grant(staged.node(), file, size_bytes, || {
                os::truncate(file, size_bytes)
            })
            .unwrap();
        assert_eq!(bench.index.lock().usage_against_store_quota().bytes, size_bytes + 4096);
    }
}
