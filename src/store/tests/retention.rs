//! Tests of retentions, which protect keys from eviction until a deadline: limits, expiry, restarts and overwrites.

use std::sync::atomic::Ordering;

use super::room::{KIB, VALUE, of_size, with_limits};
use super::*;
use crate::config::{PolicyName, Quota};
use crate::os::{SetTime, Timespec};
use crate::store::SetAttr;
use crate::store::Writer;
use crate::store::space::lifetimes::retention::TEST_CLOCK_ADVANCE_SECONDS;

const HOUR: u64 = 3600;

/// Advances the clock of retentions by `seconds`, and ends the protection of the keys whose deadline has passed.
fn wait(store: &Store, seconds: u64) {
    TEST_CLOCK_ADVANCE_SECONDS.fetch_add(seconds as u32, Ordering::Relaxed);
    let _idle = store.keeper.keeper_rounds.lock();
    while store.lifetimes.end_due_retentions(Turn::endless()).is_zero() {}
}

fn id_of(store: &Store, name: &[u8]) -> NodeId {
    store.child(default_dir(store), name).unwrap()
}

/// The minutes, rounded up, for which a key is still protected from eviction. `None` if it has no such deadline.
fn minutes(store: &Store, name: &[u8]) -> Option<u32> {
    store.lifetimes.retention_seconds_left(id_of(store, name)).map(|seconds| seconds.div_ceil(60))
}

/// Puts values into a tenant and protects each from eviction for an hour, until that is refused. Returns how many it did.
fn retain_all_that_fit(store: &Arc<Store>, tenant: NodeId, value: &[u8]) -> usize {
    let retain = |n: usize| {
        store.attributes.set_retention(put_in(store, tenant, n.to_string().as_bytes(), value).unwrap(), HOUR)
    };
    (0..).take_while(|n| retain(*n).inspect_err(|e| assert_eq!(e.kind(), Kind::TenantQuota)).is_ok()).count()
}

fn refusals(store: &Arc<Store>) -> u64 {
    store
        .reporter
        .tenant_counts(&store.reporter.status())
        .iter()
        .map(|counts| counts.traffic.refused_retentions)
        .sum()
}

#[test]
fn a_deadline_only_grows_and_its_end_deletes_nothing() {
    let bench = of_size(1024);
    let [a, pinned] = [b"a", b"p"].map(|name| put(&bench, name, &VALUE).unwrap());
    bench.attributes.set_pinned(pinned, true).unwrap();
    for (seconds, left) in [(HOUR, 60), (60, 60), (2 * HOUR, 120)] {
        [a, pinned].into_iter().for_each(|id| bench.attributes.set_retention(id, seconds).unwrap());
        assert_eq!((minutes(&bench, b"a"), minutes(&bench, b"p")), (Some(left), None));
    }
    assert!(!bench.node(a).is_pinned, "a copy of its pin would have no end");
    bench.attributes.set_retention(pinned, 0).unwrap();
    wait(&bench, HOUR);
    assert_eq!(bench.evictor.evict_to_percent(0), 0);
    wait(&bench, HOUR + 1);
    assert_eq!((names(&bench).len(), minutes(&bench, b"a")), (2, None));
    bench.evictor.evict_to_percent(0);
    assert_eq!(names(&bench), ["p"]);
    bench.sound();
}

#[test]
fn a_time_to_live_waits_for_the_end_of_the_retention() {
    let bench = of_size(1024);
    bench.stop_periodic_threads();
    let id = put(&bench, b"a", &VALUE).unwrap();
    bench.attributes.set_retention(id, HOUR).unwrap();
    bench.set_tenant_ttl(&Tenant::default_tenant(), Some(10)).unwrap();
    let mtime = SetTime::At(Timespec { sec: 1000, nsec: 0 });
    bench
        .attributes
        .set_attr(id, &SetAttr { mode: None, uid: None, gid: None, atime: SetTime::Keep, mtime })
        .unwrap();
    while bench.evictor.scan_deadlines_and_delete_expired(Turn::endless()).is_zero() {}
    assert!(get(&bench, b"a").is_some());
    wait(&bench, HOUR + 1);
    assert_eq!(bench.attributes.set_retention(id, HOUR).unwrap_err().kind(), Kind::NotFound);
    bench.evictor.scan_deadlines_and_delete_expired(Turn::endless());
    assert_eq!(names(&bench), [""; 0]);
}

#[test]
fn retentions_survive_every_kind_of_restart() {
    let mut bench = of_size(1024);
    bench.namespace.make_dir(default_dir(&bench), b"d", owner()).unwrap();
    for (name, seconds) in [(b"a", HOUR), (b"b", 0), (b"c", 2 * HOUR), (b"u", HOUR)] {
        bench.attributes.set_retention(put(&bench, name, &VALUE).unwrap(), seconds).unwrap();
    }
    bench.attributes.set_pinned(id_of(&bench, b"u"), false).unwrap();
    // Without the file `retentions`, this imitates an older release, which writes only the checkpoint.
    for (is_clean, has_file) in [(true, true), (false, false), (true, false), (true, true)] {
        if is_clean {
            bench.close().unwrap();
            let bytes = std::fs::read(bench.root().join("checkpoint")).unwrap();
            let checkpoint = crate::format::checkpoint::tests::read_whole(&bytes).unwrap();
            assert!(checkpoint.entries().unwrap().iter().all(|entry| !entry.pinned));
        }
        if is_clean && !has_file {
            std::fs::remove_file(bench.root().join("retentions")).unwrap();
        }
        bench.reopen();
        assert_eq!(bench.run_state.is_from_checkpoint(), has_file);
        assert_eq!(
            [b"a", b"b", b"c", b"u"].map(|name| minutes(&bench, name)),
            [Some(60), None, Some(120), None]
        );
        bench.sound();
    }
    bench.close().unwrap();
    TEST_CLOCK_ADVANCE_SECONDS.fetch_add(HOUR as u32 + 1, Ordering::Relaxed);
    bench.reopen();
    bench.evictor.evict_to_percent(0);
    assert_eq!(names(&bench), ["d", "c"]);
}

#[test]
fn an_overwrite_keeps_the_retention_if_there_is_room_and_succeeds_if_not() {
    let mut bench = of_size(1024);
    bench.set_tenant_quota(&Tenant::default_tenant(), Some(512 * KIB)).unwrap();
    bench.attributes.set_retention(put(&bench, b"a", &VALUE).unwrap(), HOUR).unwrap();
    for (value, left, refused) in [(&VALUE.repeat(2), Some(60), 0), (&VALUE.repeat(5), None, 1)] {
        let mut staged = stage(&bench, default_dir(&bench), b"a", value).unwrap();
        staged.overwrites = Some(0);
        staged.inherit_at_publication();
        bench.writer.publish(&mut staged, Writer::Closed).unwrap();
        drop(staged);
        assert_eq!((minutes(&bench, b"a"), refusals(&bench)), (left, refused));
        bench.sound();
        bench.reopen();
        assert_eq!((minutes(&bench, b"a"), bench.node(id_of(&bench, b"a")).is_pinned), (left, false));
    }
}

#[test]
fn retentions_leave_room_for_new_values_and_for_reserves() {
    let bench = of_size(4096);
    let [reserving, small, others @ ..] =
        [b"r", b"s", b"t", b"u", b"v", b"w"].map(|name| bench.make_own_tenant(name, 0o755).unwrap());
    bench.set_tenant_reserve(&tenant("r"), Some(1100 * KIB)).unwrap();
    bench.set_tenant_quota(&tenant("s"), Some(550 * KIB)).unwrap();
    assert_eq!(retain_all_that_fit(&bench, small, &VALUE), 4, "half of its quota");
    let counts = others.map(|tenant| retain_all_that_fit(&bench, tenant, &VALUE));
    assert!(counts[0] > 25 && counts[3] == 0, "{counts:?}");
    assert!(bench.reporter.status().pinned_bytes <= (4096 * 9 / 10 - 1100 + 4) * KIB);
    bench.set_tenant_reserve(&tenant("w"), Some(2900 * KIB)).unwrap();
    assert_eq!(retain_all_that_fit(&bench, reserving, &VALUE), 8, "half of its reserve");
    assert_eq!(refusals(&bench), 6);
    bench.sound();
}

#[test]
fn empty_keys_cannot_be_retained_up_to_the_limit_on_keys() {
    let bench = with_limits(1024, Some(100), PolicyName::Lru);
    let other = bench.make_own_tenant(b"t", 0o755).unwrap();
    assert_eq!([default_dir(&bench), other].map(|tenant| retain_all_that_fit(&bench, tenant, b"")), [45, 22]);
}

#[test]
fn a_put_passes_a_quota_rather_than_fail_for_retained_keys() {
    for of_tenant in [false, true] {
        let bench = of_size(1024);
        bench.stop_periodic_threads();
        bench.set_tenant_quota(&Tenant::default_tenant(), of_tenant.then_some(768 * KIB)).unwrap();
        let retained = retain_all_that_fit(&bench, default_dir(&bench), &VALUE);
        put(&bench, b"large", &VALUE.repeat(11)).unwrap();
        let (values, refusal) = if of_tenant { (13, Kind::TenantQuota) } else { (17, Kind::NoSpace) };
        assert_eq!(put(&bench, b"too large", &VALUE.repeat(values)).unwrap_err().kind(), refusal);
        bench.evictor.evict_to_watermarks();
        assert_eq!(names(&bench).len(), retained);
        bench.sound();
    }
}

fn put_pinned(store: &Arc<Store>, tenant: NodeId, name: &[u8], value: &[u8], owner: Owner) -> Result<NodeId> {
    let mut staged = store.writer.stage(tenant, name, RecordKind::File, owner)?;
    (&**staged.file()).write_all(value).unwrap();
    staged.pinned = true;
    store.writer.publish(&mut staged, Writer::Closed).map(|_| staged.node())
}

#[test]
fn puts_pass_a_limit_by_no_more_than_is_retained() {
    let bench = with_limits(1024, Some(10), PolicyName::Lru);
    for name in [b"a", b"b"] {
        bench.attributes.set_retention(put(&bench, name, b"").unwrap(), HOUR).unwrap();
    }
    let fits =
        |n: &u32| put_pinned(&bench, default_dir(&bench), n.to_string().as_bytes(), b"", owner()).is_ok();
    assert_eq!((0..20).take_while(fits).count(), 10);
    bench.sound();
}

#[test]
fn retentions_stop_a_new_pin_but_no_write_of_a_pinned_value() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: needs root");
    }
    let bench = of_size(2048);
    let user = Owner { uid: 1502, gid: 1502, ..owner() };
    let [own, other] = [b"t", b"u"].map(|name| bench.tenants.make_tenant(name, 0o755, 1502, 1502).unwrap());
    let [plain, retained] = [b"a", b"b"].map(|name| put_pinned(&bench, own, name, &VALUE, user).unwrap());
    [plain, retained].into_iter().for_each(|id| bench.attributes.set_pinned(id, false).unwrap());
    bench.attributes.set_retention(retained, HOUR).unwrap();
    put_pinned(&bench, own, b"k", &VALUE, user).unwrap();
    for tenant in [other, own] {
        assert!(retain_all_that_fit(&bench, tenant, &VALUE) > 0);
    }
    assert_eq!(bench.attributes.set_pinned(plain, true).unwrap_err().kind(), Kind::TenantQuota);
    let id = put_pinned(&bench, own, b"k", &VALUE.repeat(15), user).unwrap();
    let grows_to = |kib| bench.quotas.check_pin_limit_for_growth(id, user.uid, kib * KIB).is_ok();
    assert_eq!([1024, 1028].map(grows_to), [true, false]);
    // The limit on pinned bytes also applies when a key's temporary protection is turned into a permanent pin.
    put_pinned(&bench, own, b"l", &VALUE[..4096], user).unwrap();
    assert_eq!(bench.attributes.set_pinned(retained, true).unwrap_err().kind(), Kind::TenantQuota);
    assert_eq!(put_pinned(&bench, own, b"b", &VALUE, user).unwrap_err().kind(), Kind::TenantQuota);
    bench.sound();
}

#[test]
fn retentions_take_no_room_from_an_edit() {
    let bench = of_size(1024);
    let [plain, retained, pinned] = [b"a", b"r", b"p"].map(|name| put(&bench, name, &VALUE).unwrap());
    bench.attributes.set_retention(retained, HOUR).unwrap();
    bench.attributes.set_pinned(pinned, true).unwrap();
    assert!(retain_all_that_fit(&bench, bench.make_own_tenant(b"t", 0o755).unwrap(), &VALUE) > 0);
    let beside_pin = 1024 * KIB - bench.index.lock().counted_bytes(pinned);
    assert_eq!(
        [plain, retained, pinned].map(|id| bench.allocator.max_bytes_for_in_place_edit(id)),
        [beside_pin, beside_pin, 1024 * KIB]
    );
}

#[test]
fn retained_keys_cost_no_reserved_value_under_the_limit_on_keys() {
    let bench = with_limits(1024, Some(10), PolicyName::Lru);
    bench.stop_periodic_threads();
    for name in [b"a", b"b", b"c"] {
        bench.attributes.set_retention(put(&bench, name, b"").unwrap(), HOUR).unwrap();
    }
    let reserving = bench.make_own_tenant(b"r", 0o755).unwrap();
    bench.set_tenant_reserve(&tenant("r"), Some(512 * KIB)).unwrap();
    for n in 1..=12_u64 {
        put_in(&bench, reserving, n.to_string().as_bytes(), b"value").unwrap();
        assert_eq!(bench.quotas.usage(Some(&tenant("r"))).1, n.min(10));
    }
    bench.sound();
}

#[test]
fn retentions_leave_room_below_the_low_watermark() {
    for (low_percent, of_tenant, most) in [(75, None, 10), (40, Some(800 * KIB), 4)] {
        let quota = Quota { size_bytes: Some(1000 * KIB), max_keys: None, high_percent: 85, low_percent };
        let bench = Bench::new(StoreSettings { quota, ..StoreSettings::default() });
        bench.set_tenant_quota(&Tenant::default_tenant(), of_tenant).unwrap();
        assert_eq!(retain_all_that_fit(&bench, default_dir(&bench), &VALUE), most);
    }
}

#[test]
fn a_retained_key_leaves_the_keys_that_are_set_aside() {
    let bench = of_size(1024);
    let id = put(&bench, b"a", &VALUE).unwrap();
    {
        let mut index = bench.index.lock();
        let number = index.at(id.slot()).tenant;
        index.order.set_aside(id.slot(), number);
        assert_eq!(index.order.set_aside_len(), 1);
    }
    bench.attributes.set_retention(id, HOUR).unwrap();
    assert_eq!(bench.index.lock().order.set_aside_len(), 0);
    bench.sound();
}
