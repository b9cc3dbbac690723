//! Tests of quotas, of eviction, and of how puts reserve space.

use std::fs::File;
use std::sync::atomic::Ordering;

use super::*;
use crate::config::{PolicyName, Quota};
use crate::store::Writer;
use crate::store::counters::Reason;

pub(super) const KIB: u64 = 1024;
pub(super) static VALUE: [u8; 64 * 1024] = [7; 64 * 1024];

/// Creates a store with a quota of `kib` KiB, and watermarks at 100 % so that nothing is evicted until the quota is
/// reached.
pub(super) fn of_size(kib: u64) -> Bench {
    with_limits(kib, None, PolicyName::Lru)
}

pub(super) fn with_limits(kib: u64, max_keys: Option<u64>, policy: PolicyName) -> Bench {
    let quota = Quota { size_bytes: Some(kib * KIB), max_keys, high_percent: 100, low_percent: 100 };
    Bench::new(StoreSettings { quota, policy, ..StoreSettings::default() })
}

/// A store of 256 KiB that holds `a`, `b`, `c`, 64 KiB each, in this order.
fn three() -> Bench {
    let bench = of_size(256);
    for name in [b"a", b"b", b"c"] {
        put(&bench, name, &VALUE).unwrap();
    }
    bench
}

fn pin(bench: &Bench, name: &[u8]) {
    bench.attributes.set_pinned(bench.child(default_dir(bench), name).unwrap(), true).unwrap();
}

#[test]
fn a_value_larger_than_the_quota_fails_without_evicting() {
    let bench = three();
    assert_eq!(put(&bench, b"d", &[1; 300 * 1024]).unwrap_err().kind(), Kind::NoSpace);
    assert_eq!(put(&bench, b"a", &[1; 300 * 1024]).unwrap_err().kind(), Kind::NoSpace);
    assert_eq!((names(&bench).len(), bench.counters.evicted_keys()), (3, 0));
    bench.sound();
}

#[test]
fn what_is_pinned_counts_before_anything_is_evicted() {
    let bench = three();
    pin(&bench, b"a");
    pin(&bench, b"b");
    assert_eq!(put(&bench, b"d", &[1; 130 * 1024]).unwrap_err().kind(), Kind::NoSpace);
    assert_eq!(names(&bench), ["a", "b", "c"]);
    bench.sound();
}

/// Even if the users of two tenants pin all they can, other writes still find room.
#[test]
fn pins_leave_room_for_other_tenants() {
    let bench = of_size(2048);
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: needs root");
    }
    let user = Owner { uid: 1502, gid: 1502, ..owner() };
    let put_pinned = |dir, name: &str, owner| {
        let mut staged = bench.writer.stage(dir, name.as_bytes(), RecordKind::File, owner).unwrap();
        (&**staged.file()).write_all(&VALUE).unwrap();
        staged.pinned = true;
        bench.writer.publish(&mut staged, Writer::Closed).map(|_| staged.node())
    };
    let tenants =
        ["t", "u"].map(|name| (name, bench.tenants.make_tenant(name.as_bytes(), 0o755, 1502, 1502).unwrap()));
    for (name, dir) in tenants {
        let pinned = (0..40).take_while(|n| put_pinned(dir, &n.to_string(), user).is_ok()).count();
        assert!(pinned >= 7, "{pinned}");
        let refused = put_pinned(dir, "more", user).unwrap_err();
        assert_eq!(refused.kind(), Kind::TenantQuota);
        // Pinning an existing value is refused too, but rewriting a pinned one at the same size is not.
        let plain = put_in(&bench, dir, b"plain", &VALUE).unwrap();
        let record = File::open(record_path(&bench.root(), name, b"plain", RecordKind::File)).unwrap();
        crate::os::chown(&record, Some(1502), None).unwrap();
        assert_eq!(bench.attributes.set_pinned(plain, true).unwrap_err().kind(), Kind::TenantQuota);
        put_pinned(dir, "0", user).unwrap();
    }
    put(&bench, b"other", &VALUE).unwrap();
    // The limit on pinned bytes does not apply to root.
    put_pinned(tenants[0].1, "root", owner()).unwrap();
    bench.sound();
}

/// A pinned value cannot exceed the limit on pinned bytes, whether it is replaced or grows in place.
#[test]
fn a_pinned_value_does_not_outgrow_what_may_be_pinned() {
    let bench = of_size(2048);
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: needs root");
    }
    let user = Owner { uid: 1502, gid: 1502, ..owner() };
    let dir = bench.tenants.make_tenant(b"t", 0o755, 1502, 1502).unwrap();
    bench.tenants.make_tenant(b"u", 0o755, 1502, 1502).unwrap();
    let put_pinned = |bytes: usize| {
        let mut staged = bench.writer.stage(dir, b"k", RecordKind::File, user).unwrap();
        (&**staged.file()).write_all(&vec![7; bytes]).unwrap();
        staged.pinned = true;
        bench.writer.publish(&mut staged, Writer::Closed).map(|_| staged.node())
    };
    put_pinned(64 << 10).unwrap();
    assert_eq!(put_pinned(1500 << 10).unwrap_err().kind(), Kind::TenantQuota, "replaced by a larger one");
    let id = bench.child(dir, b"k").unwrap();
    assert!(bench.node(id).is_pinned);
    let (file, _) = bench.begin_changing_edit(id).unwrap().unwrap();
    bench.editor.enforce_limits_at_edit_close(id, &file).unwrap();
    // A write that goes through the daemon is refused in advance.
    assert_eq!(
        bench
            .allocator
            .check_edit_growth_or_evict_value(id, &crate::os::stat(&*file).unwrap(), 0..1500 << 10, false)
            .unwrap_err()
            .kind(),
        Kind::TenantQuota
    );
    bench
        .allocator
        .check_edit_growth_or_evict_value(id, &crate::os::stat(&*file).unwrap(), 0..200 << 10, false)
        .unwrap();
    assert!(bench.node(id).is_pinned);
    // A passthrough write cannot be refused. The value is kept but unpinned, and the close fails.
    (&*file).write_all(&vec![8; 1500 << 10]).unwrap();
    assert_eq!(bench.editor.enforce_limits_at_edit_close(id, &file).unwrap_err().kind(), Kind::TenantQuota);
    assert!(!bench.node(id).is_pinned);
    bench.editor.end_edit(id, &file).unwrap();
    drop(file);
    assert_eq!(read(&bench, id).unwrap().len(), 1500 << 10);
    // The value is no longer pinned, so other tenants' puts can evict it.
    for n in 0..16 {
        put(&bench, format!("other{n}").as_bytes(), &VALUE).unwrap();
    }
    assert!(bench.child(dir, b"k").is_none());
    bench.sound();
}

#[test]
fn pinned_values_are_never_evicted() {
    let bench = three();
    pin(&bench, b"a");
    put(&bench, b"d", &VALUE).unwrap();
    put(&bench, b"e", &VALUE).unwrap();
    assert_eq!(names(&bench), ["a", "c", "d", "e"]);
    bench.evictor.evict_to_percent(0);
    assert_eq!(names(&bench), ["a"]);
    bench.sound();
}

#[test]
fn a_quota_below_what_is_pinned_is_refused() {
    let bench = three();
    pin(&bench, b"a");
    pin(&bench, b"b");
    let default = tenant("default");
    for refused in
        [bench.tenants.set_quota_bytes(100 * KIB), bench.set_tenant_quota(&default, Some(100 * KIB))]
    {
        let e = refused.unwrap_err();
        assert_eq!(e.kind(), Kind::Invalid);
        assert!(e.to_string().contains("unpin some first"), "{e}");
    }
    assert_eq!(
        (bench.quotas.quota_bytes(), bench.tree.tenant_limits(&default).unwrap().quota_bytes),
        (256 * KIB, None)
    );
    bench.set_tenant_quota(&default, Some(150 * KIB)).unwrap();
    bench.evictor.evict_to_watermarks();
    assert_eq!(names(&bench), ["a", "b"]);
    bench.sound();
}

/// A replacement needs room for both the old and the new value until it is published. Other keys are evicted to make
/// that room, never the key that is being replaced.
#[test]
fn a_replacement_reserves_its_whole_size_and_protects_its_target() {
    let bench = three();
    put(&bench, b"a", &[1; 128 * 1024]).unwrap();
    assert_eq!(names(&bench), ["a", "c"]);
    // The old and new values together exceed the quota, so the old one stays.
    assert_eq!(put(&bench, b"a", &[2; 160 * 1024]).unwrap_err().kind(), Kind::NoSpace);
    assert_eq!(get(&bench, b"a").unwrap(), [1; 128 * 1024]);
    assert_eq!(names(&bench), ["a", "c"]);
    bench.sound();
}

#[test]
fn publications_never_pass_the_quota_whatever_their_metadata_takes() {
    // At some point the content of the next value fits in the quota, but the extra block for its long key does not.
    let bench = of_size(60);
    for n in 0..40_u32 {
        let name = [&[b'L'; 2500][..], &n.to_be_bytes().map(|b| b + b'0')].concat();
        put(&bench, &name, &[1; 4096]).unwrap();
        let (used, _, quota) = bench.quotas.usage(None);
        assert!(used <= quota, "{used} of {quota} after {n} values");
    }
    bench.sound();
}

#[test]
fn max_keys_evicts_for_a_new_key_and_not_for_a_replacement() {
    let bench = with_limits(4096, Some(3), PolicyName::Fifo);
    for name in [b"a", b"b", b"c", b"d"] {
        put(&bench, name, b"x").unwrap();
    }
    assert_eq!(names(&bench), ["b", "c", "d"]);
    put(&bench, b"d", b"y").unwrap();
    assert_eq!(names(&bench), ["b", "c", "d"]);
    bench.sound();
}

#[test]
fn a_tenant_quota_evicts_the_tenants_own_keys() {
    let bench = of_size(1024);
    put(&bench, b"a", &VALUE).unwrap();
    let node = bench.make_own_tenant(b"t", 0o755).unwrap();
    bench.set_tenant_quota(&tenant("t"), Some(128 * KIB)).unwrap();
    for name in [b"x", b"y", b"z"] {
        put_in(&bench, node, name, &VALUE).unwrap();
    }
    assert_eq!((bench.child(node, b"x"), names(&bench)), (None, vec!["a".to_owned()]));
    let large = put_in(&bench, node, b"large", &[1; 129 * 1024]).unwrap_err();
    assert_eq!(large.kind(), Kind::TenantQuota);
    // Pin the tenant's remaining keys, so that none can be evicted.
    for name in [b"y", b"z"] {
        bench.attributes.set_pinned(bench.child(node, name).unwrap(), true).unwrap();
    }
    assert_eq!(put_in(&bench, node, b"w", &VALUE).unwrap_err().kind(), Kind::TenantQuota);
    assert_eq!((bench.quotas.usage(Some(&tenant("t"))).1, names(&bench)), (2, vec!["a".to_owned()]));
    bench.sound();
}

/// A value that cannot fit beside the tenant's pinned values evicts none of its keys.
#[test]
fn a_tenant_keeps_its_keys_when_the_value_cannot_fit_anyway() {
    let bench = of_size(1024);
    let node = bench.make_own_tenant(b"t", 0o755).unwrap();
    bench.set_tenant_quota(&tenant("t"), Some(192 * KIB)).unwrap();
    put_in(&bench, node, b"pinned", &VALUE).unwrap();
    bench.attributes.set_pinned(bench.child(node, b"pinned").unwrap(), true).unwrap();
    put_in(&bench, node, b"cold", &VALUE).unwrap();
    assert_eq!(put_in(&bench, node, b"w", &[1; 160 * 1024]).unwrap_err().kind(), Kind::TenantQuota);
    assert!(bench.child(node, b"cold").is_some());
    bench.sound();
}

#[test]
fn values_that_are_being_edited_are_no_victims() {
    let bench = three();
    let a = bench.child(default_dir(&bench), b"a").unwrap();
    let (file, _) = bench.begin_changing_edit(a).unwrap().unwrap();
    bench.evictor.evict_to_percent(0);
    assert_eq!(names(&bench), ["a"]);
    bench.editor.end_edit(a, &file).unwrap();
    bench.evictor.evict_to_percent(0);
    assert_eq!(names(&bench), [""; 0]);
    bench.sound();
}

#[test]
fn readers_of_an_evicted_value_finish() {
    let bench = three();
    let a = bench.child(default_dir(&bench), b"a").unwrap();
    let mut file = bench.reader.open_value(a, None, ReadFrom::PageCache).unwrap().unwrap().file;
    bench.evictor.evict_to_percent(0);
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).unwrap();
    assert_eq!((bytes, get(&bench, b"a")), (VALUE.to_vec(), None));
}

/// The record that is next to be evicted is made undeletable with `chattr +i`. Eviction must move on to other keys.
#[test]
fn one_victim_that_cannot_be_removed_does_not_stop_eviction() {
    let bench = three();
    if !bench.set_immutable(b"a", true) {
        return;
    }
    put(&bench, b"d", &VALUE).unwrap();
    let published = put(&bench, b"e", &VALUE);
    let left = names(&bench);
    let errors = bench.counters.eviction_errors.load(Ordering::Relaxed);
    assert!(bench.set_immutable(b"a", false));
    published.unwrap();
    assert_eq!(left, ["a", "c", "d", "e"]);
    assert!(errors > 0);
    bench.sound();
}

/// A put does not have to evict by itself (inline) if background eviction has had time to make room. Puts that outrun it
/// evict inline, and still succeed.
#[test]
fn evictions_are_in_line_only_where_the_keeper_cannot_be_ahead() {
    let quota = Quota { size_bytes: Some(4096 * KIB), max_keys: None, high_percent: 97, low_percent: 95 };
    let bench = Bench::new(StoreSettings { quota, ..StoreSettings::default() });
    let inline = |bench: &Bench| bench.counters.evictions_inline.load(Ordering::Relaxed);
    let high = 4096 * KIB * 97 / 100;
    for n in 0..200_u32 {
        // Each value is 1.6 % of the quota, so it fits in the 3 % between the high watermark and the quota.
        put(&bench, &n.to_be_bytes().map(|b| b + b'0'), &VALUE).unwrap();
        while bench.quotas.usage(None).0 > high {
            std::thread::yield_now();
        }
    }
    assert!(bench.counters.evicted_keys() >= 200 - 64);
    assert_eq!(inline(&bench), 0);
    // These values exceed the gap between the low watermark and the quota, so each put must evict inline.
    let large = vec![1; 320 * 1024];
    for n in 0..8_u32 {
        put(&bench, &[b'L', n as u8 + b'0'], &large).unwrap();
    }
    assert!(inline(&bench) > 0);
    assert!(bench.quotas.usage(None).0 <= 4096 * KIB);
    bench.sound();
}

/// After a large quota cut, a put frees only twice what it adds. Background eviction frees the rest.
#[test]
fn a_put_does_not_wait_for_all_that_a_smaller_quota_asks_for() {
    let bench = of_size(16384);
    bench.stop_periodic_threads();
    let node = bench.make_own_tenant(b"t", 0o755).unwrap();
    for n in 0..100_u8 {
        put_in(&bench, node, &[n], &VALUE).unwrap();
    }
    let one = bench.quotas.usage(None).0 / 100;
    let inline = || bench.counters.evictions_inline.load(Ordering::Relaxed);
    bench.set_tenant_quota(&tenant("t"), Some(20 * one)).unwrap();
    put_in(&bench, node, b"x", &VALUE).unwrap();
    assert_eq!((bench.quotas.usage(Some(&tenant("t"))).1, inline()), (99, 2));
    bench.tenants.set_quota_bytes(40 * one).unwrap();
    put(&bench, b"y", &VALUE).unwrap();
    assert_eq!((bench.quotas.usage(None).1, inline()), (98, 4));
    // A value larger than the quota still fails, and evicts nothing.
    let large = vec![1; 21 * one as usize];
    assert_eq!(put_in(&bench, node, b"z", &large).unwrap_err().kind(), Kind::TenantQuota);
    assert_eq!((bench.quotas.usage(None).1, inline()), (98, 4));
    bench.evictor.evict_to_watermarks();
    assert!(bench.quotas.usage(Some(&tenant("t"))).0 <= 20 * one && bench.quotas.usage(None).0 <= 40 * one);
    put_in(&bench, node, b"z", &VALUE).unwrap();
    assert!(bench.quotas.usage(Some(&tenant("t"))).0 <= 20 * one);
    bench.sound();
}

#[test]
fn a_quota_of_nothing_is_refused() {
    let bench = three();
    let refused = bench.set_tenant_quota(&tenant("default"), Some(0)).unwrap_err();
    assert_eq!((refused.kind(), names(&bench).len()), (Kind::Invalid, 3));
    assert_eq!(bench.tree.tenant_limits(&tenant("default")).unwrap().quota_bytes, None);
}

/// An in-place edit evicts no other key while the file is still open. If the edit outgrows the quota, only the edited
/// key is evicted.
#[test]
fn an_edit_that_outgrows_the_quota_takes_only_its_own_key() {
    let bench = of_size(256);
    bench.stop_periodic_threads();
    for name in [b"a", b"b"] {
        put(&bench, name, &VALUE).unwrap();
    }
    let a = bench.child(default_dir(&bench), b"a").unwrap();
    let used = bench.quotas.usage(None).0;
    let (file, _) = bench.begin_changing_edit(a).unwrap().unwrap();
    let (second, _) = bench.begin_changing_edit(a).unwrap().unwrap();
    (&*file).write_all(&vec![1; 128 * 1024]).unwrap();
    bench.watch.sample_writes();
    assert_eq!((names(&bench).len(), bench.quotas.usage(None).0), (2, used), "it fits, and grows");
    assert_eq!(bench.reporter.status().staged_bytes, 128 * KIB - used / 2);
    bench.allocator.require_edited_value_within_quota(a).unwrap();
    (&*second).write_all(&vec![1; 320 * 1024]).unwrap();
    bench.watch.sample_writes();
    assert_eq!(bench.allocator.require_edited_value_within_quota(a).unwrap_err().kind(), Kind::NoSpace);
    assert_eq!(names(&bench), ["b"]);
    while crate::os::stat(&*file).unwrap().size_bytes > 0 {
        std::thread::yield_now();
    }
    bench.editor.end_edit(a, &file).unwrap();
    assert_eq!(
        bench.allocator.require_edited_value_within_quota(a).unwrap_err().kind(),
        Kind::NoSpace,
        "the other is not told yet"
    );
    bench.editor.end_edit(a, &second).unwrap();
    bench.allocator.require_edited_value_within_quota(a).unwrap();
    assert!(bench.writes.mark_sampler_idle_if_no_writes(), "nobody edits it");
    assert_eq!(
        bench.counters.evictions[crate::store::counters::Reason::Overgrown as usize].load(Ordering::Relaxed),
        1
    );
    bench.sound();
}

/// Below the high watermark, one tenant exceeding its quota evicts no keys of others.
#[test]
fn a_tenant_over_its_quota_costs_others_nothing() {
    let quota = Quota { size_bytes: Some(1024 * KIB), max_keys: None, high_percent: 90, low_percent: 10 };
    let bench = Bench::new(StoreSettings { quota, ..StoreSettings::default() });
    for name in [b"a", b"b", b"c", b"d"] {
        put(&bench, name, &VALUE).unwrap();
    }
    let node = bench.make_own_tenant(b"t", 0o755).unwrap();
    for name in [b"x", b"y", b"z"] {
        put_in(&bench, node, name, &VALUE).unwrap();
    }
    bench.set_tenant_quota(&tenant("t"), Some(64 * KIB)).unwrap();
    bench.evictor.evict_to_watermarks();
    assert_eq!((names(&bench).len(), bench.quotas.usage(Some(&tenant("t"))).1), (4, 1));
    bench.sound();
}

/// A tenant that stays over its quota because its keys are pinned does not stop background eviction from enforcing another
/// tenant's quota.
#[test]
fn the_keeper_brings_every_tenant_back_that_it_can() {
    let bench = of_size(1024);
    for name in [b"t", b"u"] {
        let node = bench.make_own_tenant(name, 0o755).unwrap();
        for key in [b"x", b"y"] {
            put_in(&bench, node, key, &VALUE).unwrap();
        }
    }
    let t = bench.tree.tenant_node(&tenant("t")).unwrap();
    for key in [b"x", b"y"] {
        bench.attributes.set_pinned(bench.child(t, key).unwrap(), true).unwrap();
    }
    // Set the quota directly: the API refuses it now, but an older store may have it.
    let number = bench.tenant_epoch(&tenant("t")).unwrap().number;
    bench.index.lock().change_tenant(number, |entry| entry.quota_bytes = Some(64 * KIB));
    bench.set_tenant_quota(&tenant("u"), Some(64 * KIB)).unwrap();
    while bench.quotas.usage(Some(&tenant("u"))).1 > 1 {
        std::thread::yield_now();
    }
    assert_eq!(bench.quotas.usage(Some(&tenant("t"))).1, 2);
    bench.sound();
}

/// If the thread that samples the sizes of open files finds a value too large after its publication has begun, the value is
/// still published whole.
#[cfg(feature = "failpoints")]
#[test]
fn a_value_on_its_way_into_place_is_not_emptied() {
    let bench = of_size(256);
    // Stop the background threads, which would check the quota too.
    bench.stop_periodic_threads();
    let _scenario = fail::FailScenario::setup();
    let store = Arc::downgrade(&bench);
    let looks = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let counted = Arc::clone(&looks);
    let look = move || {
        let store = store.upgrade().unwrap();
        store.tenants.set_quota_bytes(KIB).unwrap();
        store.watch.sample_writes();
        store.tenants.set_quota_bytes(256 * KIB).unwrap();
        counted.fetch_add(1, Ordering::Relaxed);
    };
    fail::cfg_callback("publish.rename", look.clone()).unwrap();
    put(&bench, b"a", &VALUE).unwrap();
    fail::remove("publish.rename");
    assert_eq!(get(&bench, b"a").unwrap(), VALUE);
    // If the size check finds the value too large before its publication begins, the value is discarded and the put fails.
    let mut staged = stage(&bench, default_dir(&bench), b"b", &VALUE).unwrap();
    look();
    assert_eq!(bench.writer.publish(&mut staged, Writer::Closed).unwrap_err().kind(), Kind::NoSpace);
    drop(staged);
    assert_eq!((looks.load(Ordering::Relaxed), names(&bench)), (2, vec!["a".to_owned()]));
    bench.sound();
}

/// A background thread truncates values that are written past the quota. One slow truncation must not delay the others.
#[cfg(feature = "failpoints")]
#[test]
fn values_are_emptied_beside_each_other() {
    let bench = of_size(64);
    let _scenario = fail::FailScenario::setup();
    let (here, stalled) = std::sync::mpsc::channel();
    let (go_on, waits) = std::sync::mpsc::channel::<()>();
    let held_up = Mutex::new(Some((here, waits)));
    let stall = move || {
        let first = held_up.lock().take();
        if let Some((here, waits)) = first {
            here.send(()).unwrap();
            waits.recv().unwrap();
        }
    };
    fail::cfg_callback("staged.empty", stall).unwrap();
    let mut first = stage(&bench, default_dir(&bench), b"a", &[1; 128 * 1024]).unwrap();
    bench.watch.sample_writes();
    stalled.recv().unwrap();
    let second = stage(&bench, default_dir(&bench), b"b", &[2; 128 * 1024]).unwrap();
    let size = |staged: &Staged| crate::os::stat(&**staged.file()).unwrap().size_bytes;
    while size(&second) > 0 {
        bench.watch.sample_writes();
    }
    assert_eq!((size(&first), first.is_doomed()), (128 * KIB, true), "its disk is slow");
    assert_eq!(bench.writer.publish(&mut first, Writer::Closed).unwrap_err().kind(), Kind::NoSpace);
    go_on.send(()).unwrap();
    while size(&first) > 0 {
        bench.watch.sample_writes();
    }
}

/// A write begins just as the thread that samples the sizes of open files is about to sleep. The writer sees that thread as
/// awake and does not wake it, so the thread must notice the write by itself.
#[cfg(feature = "failpoints")]
#[test]
fn the_watch_does_not_rest_beside_a_writer() {
    let bench = of_size(64);
    let _scenario = fail::FailScenario::setup();
    assert!(bench.writes.mark_sampler_idle_if_no_writes(), "nothing is being written");
    let staged = Arc::new(Mutex::new(None));
    let store = Arc::clone(&*bench);
    let begun = Arc::clone(&staged);
    let dir = default_dir(&bench);
    let begin = move || {
        begun.lock().get_or_insert_with(|| stage(&store, dir, b"a", b"x").unwrap());
    };
    fail::cfg_callback("watch.rest", begin).unwrap();
    assert!(!bench.writes.mark_sampler_idle_if_no_writes());
    fail::remove("watch.rest");
    staged.lock().take();
    assert!(bench.writes.mark_sampler_idle_if_no_writes(), "it was given up");
}

/// Background eviction spares the most recently published value, even if the policy ranks it as the next victim because
/// all other values were used more often.
#[test]
fn the_watermarks_leave_what_was_published_last() {
    for policy in [PolicyName::Mq, PolicyName::MqChain] {
        let quota = Quota { size_bytes: Some(1024 * KIB), max_keys: None, high_percent: 50, low_percent: 50 };
        let bench = Bench::new(StoreSettings { quota, policy, ..StoreSettings::default() });
        for n in 0..14 {
            let id = put(&bench, format!("k{n}").as_bytes(), &VALUE).unwrap();
            bench.hits.record_use_and_count_hit(id, None);
        }
        put(&bench, b"large", &[1; 400 * 1024]).unwrap();
        bench.evictor.evict_to_watermarks();
        let left = names(&bench);
        assert!(left.iter().any(|name| name == "large"), "{policy:?}: {left:?}");
        assert!(bench.quotas.usage(None).0 <= 512 * KIB, "{policy:?}: {left:?}");
        bench.sound();
    }
}

#[test]
fn the_watermarks_leave_a_tenant_its_only_key() {
    let quota = Quota { size_bytes: Some(1024 * KIB), max_keys: None, high_percent: 50, low_percent: 50 };
    let bench = Bench::new(StoreSettings { quota, ..StoreSettings::default() });
    let node = bench.make_own_tenant(b"t", 0o755).unwrap();
    bench.set_tenant_quota(&tenant("t"), Some(80 * KIB)).unwrap();
    put_in(&bench, node, b"only", &VALUE).unwrap();
    put(&bench, b"newer", b"x").unwrap();
    bench.evictor.evict_to_watermarks();
    assert!(bench.child(node, b"only").is_some());
}

/// Two closes at the same moment each need most of the quota. The second one waits until the first has ended.
#[cfg(feature = "failpoints")]
#[test]
fn a_publication_waits_for_the_room_that_another_has_reserved() {
    let bench = of_size(100);
    let tenant_epoch = bench.tenant_epoch(&Tenant::default_tenant()).unwrap();
    let needs = crate::store::space::quotas::reservation::SpaceRequest {
        bytes: 64 * KIB,
        key: true,
        is_content: true,
    };
    let other = bench.allocator.reserve(&tenant_epoch, needs, None).unwrap().into_staged_value_reservation();
    let store = Arc::clone(&bench);
    let other = std::sync::Mutex::new(Some(other));
    let end_other = move || {
        other.lock().unwrap().take().into_iter().for_each(|it| store.quotas.release_staged_reservation(it))
    };
    fail::cfg_callback("reserve.pause", end_other).unwrap();
    put(&bench, b"k", &VALUE).unwrap();
    fail::remove("reserve.pause");
    bench.sound();
}

#[test]
fn a_victim_stays_if_it_was_pinned_or_opened_for_writing_since_it_was_chosen() {
    let bench = three();
    let victims = [b"a", b"b", b"c"].map(|name| bench.child(default_dir(&bench), name).unwrap());
    pin(&bench, b"a");
    let _edit = bench.begin_changing_edit(victims[1]).unwrap().unwrap();
    assert_eq!(victims.map(|id| bench.evictor.evict(id, Reason::Quota).unwrap()), [false, false, true]);
    assert_eq!(names(&bench), ["a", "b"]);
}

#[test]
fn temporary_files_are_protected_only_within_their_own_tenant() {
    let bench = of_size(1024);
    let reader = bench.make_own_tenant(b"reader", 0o700).unwrap();
    let small = |n: u32| put_in(&bench, reader, n.to_string().as_bytes(), &VALUE[..4096]).unwrap();
    let hot: Vec<_> = (0..40).map(small).collect();
    for n in 0..40 {
        put(&bench, format!("{n}.tmp").as_bytes(), &VALUE).unwrap();
        assert!(hot.iter().all(|id| read(&bench, *id).is_some()), "after {n} temporary files");
    }
}
