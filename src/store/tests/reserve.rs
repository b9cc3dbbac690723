//! Tests of a tenant's reserve: the bytes that other tenants' writes cannot evict.

use super::room::{KIB, VALUE, of_size, with_limits};
use super::*;
use crate::config::{PolicyName, limits};

const VALUE_BYTES: u64 = VALUE.len() as u64;

/// Creates the tenant `t` with `bytes` that other tenants cannot evict, and puts a value under each of `names`.
fn reserving(bench: &Bench, bytes: u64, names: &[&[u8]]) -> NodeId {
    let node = bench.make_own_tenant(b"t", 0o755).unwrap();
    bench.set_tenant_reserve(&tenant("t"), Some(bytes)).unwrap();
    for name in names {
        put_in(bench, node, name, &VALUE).unwrap();
    }
    node
}

fn names_of(store: &Store, node: NodeId) -> Vec<String> {
    let listed = store.tree.list(node, 0, usize::MAX).unwrap();
    listed.iter().map(|e| String::from_utf8_lossy(e.name).into_owned()).collect()
}

#[test]
fn others_never_take_a_tenant_below_its_reserve() {
    for policy in [PolicyName::Fifo, PolicyName::Lru] {
        let bench = with_limits(256, None, policy);
        let t = reserving(&bench, 2 * VALUE_BYTES, &[b"x", b"y", b"z"]);
        // Tenant t owns the three least recently used keys. Its reserve covers two, so only one of them is evicted.
        for n in 0..20 {
            put(&bench, format!("k{n:02}").as_bytes(), &VALUE).unwrap();
        }
        assert_eq!(names_of(&bench, t), ["y", "z"], "{policy:?}");
        assert_eq!(names(&bench), ["k18", "k19"], "{policy:?}");
        bench.evictor.evict_to_percent(0);
        assert_eq!((names_of(&bench, t).len(), names(&bench).len()), (2, 0), "{policy:?}");
        bench.sound();
        // Without the reserve, t's keys are evicted like any others.
        bench.set_tenant_reserve(&tenant("t"), None).unwrap();
        bench.evictor.evict_to_percent(0);
        assert_eq!(names_of(&bench, t), [""; 0], "{policy:?}");
        bench.sound();
    }
}

#[test]
fn what_cannot_fit_beside_reserves_evicts_nothing() {
    let bench = of_size(256);
    let t = reserving(&bench, 2 * VALUE_BYTES, &[b"x", b"y"]);
    put(&bench, b"a", &VALUE).unwrap();
    assert_eq!(put(&bench, b"large", &[1; 160 * 1024]).unwrap_err().kind(), Kind::NoSpace);
    assert_eq!((names_of(&bench, t).len(), names(&bench)), (2, vec!["a".to_owned()]));
    assert_eq!(bench.counters.evicted_keys(), 0);
    // A value that fits beside the reserve evicts only unreserved keys.
    put(&bench, b"fits", &[1; 120 * 1024]).unwrap();
    assert_eq!((names_of(&bench, t).len(), names(&bench)), (2, vec!["fits".to_owned()]));
    bench.sound();
}

#[test]
fn a_tenants_own_values_take_from_others_first_and_then_from_its_own() {
    let bench = of_size(256);
    let t = reserving(&bench, 4 * VALUE_BYTES, &[b"x"]);
    put(&bench, b"a", &VALUE).unwrap();
    for name in [b"y", b"z"] {
        put_in(&bench, t, name, &VALUE).unwrap();
    }
    // Tenant t is within its reserve, so `a` is evicted although `x` is colder.
    put_in(&bench, t, b"w", &VALUE).unwrap();
    assert_eq!(
        (names_of(&bench, t), names(&bench)),
        (["x", "y", "z", "w"].map(str::to_owned).to_vec(), vec![])
    );
    // Tenant t now fills the store, so its own coldest key is evicted.
    put_in(&bench, t, b"v", &VALUE).unwrap();
    assert_eq!(names_of(&bench, t), ["y", "z", "w", "v"]);
    // Other tenants find no room, and evict nothing.
    assert_eq!(put(&bench, b"b", &VALUE).unwrap_err().kind(), Kind::NoSpace);
    assert_eq!(names_of(&bench, t), ["y", "z", "w", "v"]);
    bench.sound();
}

#[test]
fn reserves_that_cannot_be_kept_are_refused() {
    let mut bench = of_size(256);
    for name in [b"t", b"u"] {
        bench.make_own_tenant(name, 0o755).unwrap();
    }
    let t = tenant("t");
    let u = tenant("u");
    bench.set_tenant_reserve(&t, Some(200 * KIB)).unwrap();
    let refused = |result: Result<()>, says: &str| {
        let e = result.unwrap_err();
        assert_eq!(e.kind(), Kind::Invalid);
        assert!(e.to_string().contains(says), "{e}");
    };
    refused(bench.set_tenant_reserve(&u, Some(57 * KIB)), "more than the store's quota of 256 KiB");
    refused(bench.set_tenant_reserve(&u, Some(u64::MAX)), "store's quota");
    refused(bench.tenants.set_quota_bytes(199 * KIB), "store's quota");
    refused(bench.set_tenant_quota(&t, Some(100 * KIB)), "more than the quota of tenant t");
    assert_eq!(
        (bench.quotas.quota_bytes(), bench.tree.tenant_limits(&u).unwrap()),
        (256 * KIB, Default::default())
    );
    bench.set_tenant_quota(&t, Some(200 * KIB)).unwrap();
    refused(bench.set_tenant_reserve(&t, Some(201 * KIB)), "more than the quota of tenant t");
    // When a quota and a reserve change together, only the resulting pair is validated.
    bench
        .tenants
        .change_tenant_limits(&t, |l| (l.quota_bytes, l.reserve_bytes) = (Some(100 * KIB), Some(50 * KIB)))
        .unwrap();
    bench.tenants.set_quota_bytes(199 * KIB).unwrap();
    bench.tenants.set_quota_bytes(256 * KIB).unwrap();
    // The limits survive a restart, and a start with a smaller quota raises it to the reserves.
    bench.close_and_reopen();
    let limits = bench.tree.tenant_limits(&t).unwrap();
    assert_eq!((limits.quota_bytes, limits.reserve_bytes), (Some(100 * KIB), Some(50 * KIB)));
    bench.close().unwrap();
    bench.drop_store();
    let mut less = bench.settings.clone();
    less.quota.size_bytes = Some(49 * KIB);
    let status = open_when_free(&bench.root(), &less).unwrap().reporter.status();
    assert!(status.quota_bytes >= 50 * KIB && status.last_error.unwrap().contains("instead of 49 KiB"));
    bench.drop_store();
    // Deleting a tenant releases its reserve.
    bench.open();
    bench.tenants.remove_tenant(b"t").unwrap();
    bench.set_tenant_reserve(&u, Some(256 * KIB)).unwrap();
}

/// When the search for a victim meets a key that a reserve protects, it takes the key out of the eviction order, so
/// that later searches need not skip it again. One call takes out only a bounded number of keys. The keys that are
/// taken out keep their order within their tenant.
#[test]
fn protected_keys_are_stepped_over_once() {
    const COLD: usize = limits::SET_ASIDE_AT_ONCE + 200;
    let mut bench = of_size(COLD as u64 * 4 + 256);
    let t = reserving(&bench, COLD as u64 * 4 * KIB, &[]);
    for n in 0..COLD {
        put_in(&bench, t, format!("{n:04}").as_bytes(), &[1; 4096]).unwrap();
    }
    assert_eq!(
        bench.quotas.usage(Some(&tenant("t"))).0,
        COLD as u64 * 4 * KIB,
        "blocks of 4 KiB are what this counts in"
    );
    // Restart, so that the keys lose the brief protection from eviction that just-closed values have.
    bench.close_and_reopen();
    let t = bench.tree.tenant_node(&tenant("t")).unwrap();
    let in_order = |bench: &Bench| {
        let index = bench.index.lock();
        index.order.len() - index.order.set_aside_len()
    };
    assert_eq!(in_order(&bench), COLD);
    assert_eq!(
        bench.index.lock().victim_of(None, None, &[]),
        crate::store::base::index::victims::Search::Again
    );
    assert_eq!(in_order(&bench), COLD - limits::SET_ASIDE_AT_ONCE);
    for n in 0..8 {
        put(&bench, &[b'a' + n], &VALUE).unwrap();
    }
    assert_eq!((in_order(&bench), names(&bench).len()), (4, 4));
    bench.sound();
    // Using a protected key puts it back into the eviction order. Once the tenant exceeds its reserve, the least
    // recently used of its other keys is evicted.
    let first = bench.child(t, b"0000").unwrap();
    bench.hits.record_use_and_count_hit(first, None);
    assert_eq!(in_order(&bench), 5);
    put_in(&bench, t, b"new", &[1; 4096]).unwrap();
    put(&bench, b"z", &VALUE).unwrap();
    assert!(bench.child(t, b"0000").is_some() && bench.child(t, b"0001").is_none());
    assert_eq!(names_of(&bench, t).len(), COLD);
    // The order of the protected keys survives a restart.
    bench.close_and_reopen();
    let t = bench.tree.tenant_node(&tenant("t")).unwrap();
    bench.set_tenant_reserve(&tenant("t"), None).unwrap();
    bench.evictor.evict_to_percent(99);
    assert!(bench.child(t, b"0000").is_some() && bench.child(t, b"0002").is_none());
    bench.sound();
}

#[test]
fn a_reserve_does_not_let_empty_keys_evict_other_tenants() {
    let bench = with_limits(16384, Some(100), PolicyName::Lru);
    let t = reserving(&bench, 2 * VALUE_BYTES, &[b"value"]);
    for n in 0..60 {
        put_in(&bench, t, format!("empty{n}").as_bytes(), b"").unwrap();
    }
    bench.set_tenant_quota(&tenant("t"), Some(4 * VALUE_BYTES)).unwrap();
    for n in 0..60 {
        put(&bench, format!("k{n}").as_bytes(), b"x").unwrap();
    }
    assert_eq!((names(&bench).len(), names_of(&bench, t).len()), (60, 40));
    assert!(bench.child(t, b"value").is_some(), "its reserve protects the value");
    bench.sound();
}

#[test]
fn a_leaving_victim_takes_its_shadow_from_the_reserve() {
    let bench = of_size(1024);
    let t = reserving(&bench, 2 * VALUE_BYTES, &[b"x", b"y", b"z"]);
    let [victim, other] = [b"x", b"y"].map(|name| bench.child(t, name).unwrap());
    let mut index = bench.index.lock();
    let number = index.at(victim.slot()).tenant;
    let key = index.key_of(victim.slot()).unwrap();
    index.add_shadow(number, key, VALUE_BYTES);
    assert!(!index.is_protected_by_reserve(other.slot()));
    index.begin_eviction(victim, crate::store::base::index::waiting::PutQueuePosition::LAST);
    assert!(index.is_protected_by_reserve(other.slot()));
    assert_eq!(index.usage_being_evicted(None).bytes, 2 * VALUE_BYTES);
}

/// The store has room for 400 keys, so each MiB of a tenant's quota or reserve is a share of 25.
#[test]
fn the_tenant_that_is_furthest_above_its_share_of_the_keys_gives_them_up() {
    use crate::config::TenantEviction::{Auto, Never};
    const MIB: u64 = 1 << 20;
    // The hoarder's quota, reserve and mode, and the neighbour's quota, which is also its reserve.
    for (quota, reserve, evict, of_neighbour, wanted) in [
        (Some(4 * MIB), None, Auto, 4 * MIB, 150),
        (Some(4 * MIB), Some(4 * MIB), Auto, 4 * MIB, 150),
        (None, Some(4 * MIB), Auto, 4 * MIB, 150),
        (Some(4 * MIB), None, Never, 8 * MIB, 190),
    ] {
        let case = format!("{quota:?}, {reserve:?}, {evict:?}");
        let bench = with_limits(16 * 1024, Some(400), PolicyName::Lru);
        let t = reserving(&bench, of_neighbour, &[]);
        bench.set_tenant_quota(&tenant("t"), Some(of_neighbour)).unwrap();
        bench
            .tenants
            .change_tenant_limits(&Tenant::default_tenant(), |limits| {
                (limits.quota_bytes, limits.reserve_bytes, limits.evict) = (quota, reserve, evict);
            })
            .unwrap();
        let stored = (0..400).take_while(|n| put(&bench, format!("{n}").as_bytes(), b"v").is_ok()).count();
        assert_eq!(stored, if evict == Never { 200 } else { 400 }, "{case}");
        for n in 0..wanted {
            put_in(&bench, t, format!("{n}").as_bytes(), b"v").unwrap();
        }
        assert_eq!(names_of(&bench, t).len(), wanted, "{case}");
        bench.sound();
    }
}

#[test]
fn a_tenant_above_its_share_of_the_keys_pays_before_one_without_a_reserve() {
    let bench = with_limits(16 * 1024, Some(400), PolicyName::Lru);
    let t = bench.make_own_tenant(b"t", 0o755).unwrap();
    bench.set_tenant_quota(&tenant("t"), Some(4 << 20)).unwrap();
    for (top, numbers) in [(default_dir(&bench), 0..50), (t, 0..300), (default_dir(&bench), 50..200)] {
        numbers.for_each(|n| _ = put_in(&bench, top, format!("{n}").as_bytes(), b"v").unwrap());
    }
    assert_eq!(names(&bench).len(), 200);
}
