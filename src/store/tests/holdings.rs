//! Tests of which tenant's writes are refused when open files take too much room.

use super::room::{KIB, VALUE, of_size};
use super::*;
use crate::store::base::index::open_nodes::BytesByTenant;
use crate::store::space::meter::holdings::OpenFileSpaceShortage;
use crate::store::space::meter::samples::FileGrowthFacts;
use crate::store::space::meter::verdict::{
    FileGrowthVerdict, GrowthCheckOccasion, GrowthRefusalCause, decide_whether_file_may_grow,
};

#[test]
fn a_small_edit_pays_only_if_the_written_files_alone_exceed_the_quota() {
    let bench = of_size(256);
    let node = put(&bench, b"deleted", &VALUE.repeat(3)).unwrap();
    let _open = bench.tree.count_as_open(node);
    bench.namespace.unlink(default_dir(&bench), b"deleted").unwrap();
    bench.set_tenant_quota(&Tenant::default_tenant(), Some(128 * KIB)).unwrap();
    let tenant = bench.tenant_epoch(&Tenant::default_tenant()).unwrap().number;
    let shortage = OpenFileSpaceShortage::AboveQuota;
    for (bytes, expected) in [
        (128 * KIB, FileGrowthVerdict::Proceed),
        (132 * KIB, FileGrowthVerdict::Discard(GrowthRefusalCause::Shortage(shortage))),
    ] {
        let holdings = bench.meter.snapshot_open_file_space(&BytesByTenant::from([(tenant, bytes)]), None);
        let edit = FileGrowthFacts {
            tenant,
            bytes,
            most_bytes: 256 * KIB,
            is_edited: true,
            ..FileGrowthFacts::default()
        };
        let moment = GrowthCheckOccasion::Shortage { holdings: &holdings, shortage, uncounted_bytes: bytes };
        assert_eq!(decide_whether_file_may_grow(&edit, moment), expected, "{bytes}");
    }
}

/// Eviction for growing files spares keys worth an eighth of the disk. Only further keys make room for guaranteed bytes.
#[test]
fn a_writer_pays_for_a_reserve_unless_eviction_can_make_the_room() {
    let bench = of_size(8192);
    bench.namespace.make_dir(ROOT, b"guarded", owner()).unwrap();
    bench.set_tenant_reserve(&tenant("guarded"), Some(64 * KIB)).unwrap();
    let writer = bench.tenant_epoch(&Tenant::default_tenant()).unwrap().number;
    let written = BytesByTenant::from([(writer, 1024 * KIB)]);
    let space = os::FsSpace {
        total_bytes: 8192 * KIB,
        available_bytes: 512 * KIB,
        total_inodes: 0,
        available_inodes: 0,
    };
    put(&bench, b"spared", &VALUE.repeat(16)).unwrap();
    assert!(bench.meter.snapshot_open_file_space(&written, Some(space)).is_any_tenant_refused());
    put(&bench, b"evictable", &VALUE.repeat(16)).unwrap();
    assert!(!bench.meter.snapshot_open_file_space(&written, Some(space)).is_any_tenant_refused());
}

#[test]
fn a_tenant_pays_for_its_deleted_open_files_with_its_own_keys() {
    let bench = of_size(8192);
    bench.set_tenant_quota(&Tenant::default_tenant(), Some(4 * VALUE.len() as u64)).unwrap();
    let [a, b, ..] = [b"a", b"b", b"c", b"d"].map(|name| put(&bench, name, &VALUE).unwrap());
    let held = [a, b].map(|id| bench.tree.count_as_open(id));
    for name in [b"e", b"f", b"g", b"h"] {
        put(&bench, name, &VALUE).unwrap();
    }
    assert_eq!(names(&bench), ["b", "g", "h"], "`a` is evicted, and evicting `b` would free nothing");
    drop(held);
    put(&bench, b"i", &VALUE).unwrap();
    assert_eq!(names(&bench), ["b", "g", "h", "i"]);
}

#[test]
fn a_tenant_cannot_hold_more_than_its_quota_open_although_the_store_has_room() {
    for evict in [crate::config::TenantEviction::Auto, crate::config::TenantEviction::Never] {
        for unlinks in [false, true] {
            let bench = of_size(8192);
            let limit = |limits: &mut crate::store::records::tenant_limits::TenantLimits| {
                limits.quota_bytes = Some(4 * VALUE.len() as u64);
                limits.evict = evict;
            };
            bench.tenants.change_tenant_limits(&Tenant::default_tenant(), limit).unwrap();
            let mut held = Vec::new();
            let refusal = (0..20u8).map(|n| [b'a' + n]).try_for_each(|name| {
                held.push(bench.tree.count_as_open(put(&bench, &name, &VALUE)?));
                if unlinks { bench.namespace.unlink(default_dir(&bench), &name).map(drop) } else { Ok(()) }
            });
            assert_eq!(refusal.map_err(|e| e.kind()), Err(Kind::TenantQuota), "{evict:?}, {unlinks}");
            assert!((3..=5).contains(&held.len()), "{evict:?}, {unlinks}: {}", held.len());
            bench.sound();
        }
    }
}
