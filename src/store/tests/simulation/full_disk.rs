//! Tests that need an exact amount of free space, which only the simulation's disk can give.

use super::disk::Disk;
use crate::config::{StoreSettings, limits};
use crate::error::Kind;
use crate::key::Tenant;
use crate::store::tests::room::VALUE;
use crate::store::tests::{GLOBAL, default_dir, open_store, put, stage};

#[test]
fn a_create_evicts_nothing_if_that_could_make_no_room_for_its_first_block() {
    let _global = GLOBAL.lock();
    let disk = Disk::of("ext4");
    if !disk.is_mounted() {
        return;
    }
    crate::step::set_single_threaded(true);
    let too_few = limits::FULL_DISK_BYTES / VALUE.len() as u64;
    for (keys, evicts) in [(too_few, false), (too_few + 1, true)] {
        disk.wipe();
        let store = open_store(&disk.store(), &StoreSettings::default()).unwrap();
        for n in 0..keys {
            put(&store, n.to_string().as_bytes(), &VALUE).unwrap();
        }
        store.horizon.sync_filesystem_and_save_time().unwrap();
        disk.fill();
        assert_eq!(store.quotas.sample_disk(0).unwrap().available_bytes, 0);
        stage(&store, default_dir(&store), b"new", b"").unwrap();
        assert_eq!(store.counters.evicted_keys() > 0, evicts, "{keys} keys");
    }
    crate::step::set_single_threaded(false);
}

#[test]
fn a_value_above_its_tenants_quota_is_discarded_on_a_short_disk_with_that_quotas_error() {
    let _global = GLOBAL.lock();
    let disk = Disk::of("ext4");
    if !disk.is_mounted() {
        return;
    }
    crate::step::set_single_threaded(true);
    let store = open_store(&disk.store(), &StoreSettings::default()).unwrap();
    store.set_tenant_quota(&Tenant::default_tenant(), Some(1 << 20)).unwrap();
    let staged = stage(&store, default_dir(&store), b"k", &VALUE.repeat(64)).unwrap();
    store.watch.sample_writes();
    assert!(!staged.is_doomed());
    disk.leave_bytes(4 << 20);
    store.watch.sample_writes();
    assert_eq!(staged.lost().kind(), Kind::TenantQuota);
    crate::step::set_single_threaded(false);
}
