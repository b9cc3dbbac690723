//! A put that cannot fit beside the unevictable bytes evicts nothing, and one that can fit waits for its room.

use super::room::{KIB, of_size};
use super::*;
use crate::config::TenantEviction;
#[cfg(feature = "failpoints")]
use crate::store::Writer;

fn kib(length: usize) -> Vec<u8> {
    vec![7; length << 10]
}

/// Asserts that `room_kib` is the largest value that fits, and that a larger put is refused without evicting any key.
#[track_caller]
fn assert_room(bench: &Bench, room_kib: usize, refusal: Kind) {
    assert_eq!(put(bench, b"new", &kib(room_kib + 4)).unwrap_err().kind(), refusal);
    assert_eq!(bench.counters.evicted_keys(), 0);
    put(bench, b"new", &kib(room_kib)).unwrap();
}

#[cfg(feature = "failpoints")]
#[test]
fn a_value_that_is_being_published_counts_only_once() {
    let bench = of_size(100);
    bench.stop_periodic_threads();
    let store = Arc::clone(&bench);
    let (tell, told) = std::sync::mpsc::channel();
    fail::cfg_callback("publish.renamed", move || {
        tell.send(store.index.lock().usage_against_store_quota()).unwrap()
    })
    .unwrap();
    put(&bench, b"large", &kib(60)).unwrap();
    fail::remove("publish.renamed");
    let promised = told.try_recv().unwrap();
    assert_eq!((promised.bytes, promised.keys), (60 * KIB, 1));
}

#[test]
fn an_open_edit_is_in_the_way_under_either_quota() {
    for (store_kib, tenant_kib, refusal) in [(100, 1000, Kind::NoSpace), (1000, 100, Kind::TenantQuota)] {
        let bench = of_size(store_kib);
        bench.set_tenant_quota(&tenant("default"), Some(tenant_kib * KIB)).unwrap();
        put(&bench, b"idle", &kib(20)).unwrap();
        let _edit = bench.begin_changing_edit(put(&bench, b"edited", &kib(60)).unwrap()).unwrap();
        assert_room(&bench, 40, refusal);
    }
}

#[test]
fn a_grant_is_in_the_way_after_its_tenant_has_begun_to_evict() {
    let bench = of_size(1000);
    let set_evict = |evict| {
        bench.tenants.change_tenant_limits(&tenant("default"), |limits| limits.evict = evict).unwrap()
    };
    put(&bench, b"idle", &kib(20)).unwrap();
    bench.set_tenant_quota(&tenant("default"), Some(100 * KIB)).unwrap();
    set_evict(TenantEviction::Never);
    let open = stage(&bench, default_dir(&bench), b"open", b"").unwrap();
    bench.allocator.grant_space_up_to_offset(open.node(), open.file(), 56 * KIB).unwrap();
    set_evict(TenantEviction::Auto);
    assert_room(&bench, 40, Kind::TenantQuota);
}

#[test]
fn a_key_that_reaches_into_a_reserve_is_in_the_way_as_a_whole() {
    let bench = of_size(140);
    let other = bench.make_own_tenant(b"other", 0o755).unwrap();
    bench.set_tenant_reserve(&tenant("other"), Some(50 * KIB)).unwrap();
    put(&bench, b"idle", &kib(20)).unwrap();
    for name in [b"a", b"b", b"c"] {
        put_in(&bench, other, name, &kib(40)).unwrap();
    }
    assert_room(&bench, 60, Kind::NoSpace);
}

#[test]
fn the_directory_of_a_pinned_key_is_in_the_way() {
    let bench = of_size(100);
    let dir = bench.namespace.make_dir(default_dir(&bench), &[b'd'; 2000], owner()).unwrap();
    bench.attributes.set_pinned(put_in(&bench, dir, b"pinned", &kib(40)).unwrap(), true).unwrap();
    let room_kib = 100 - bench.quotas.usage(None).0 / KIB;
    put(&bench, b"idle", &kib(20)).unwrap();
    assert_room(&bench, room_kib as usize, Kind::NoSpace);
}

#[cfg(feature = "failpoints")]
#[test]
fn a_put_waits_for_the_release_of_a_closed_value() {
    for (quota_kib, max_keys) in [(200, None), (1000, Some(2))] {
        let bench = super::room::with_limits(quota_kib, max_keys, crate::config::PolicyName::Lru);
        bench.attributes.set_pinned(put(&bench, b"pinned", &kib(100)).unwrap(), true).unwrap();
        let mut closed = stage(&bench, default_dir(&bench), b"closed", &kib(60)).unwrap();
        let mut next = stage(&bench, default_dir(&bench), b"next", &kib(60)).unwrap();
        bench.writer.publish(&mut closed, Writer::StillOpen).unwrap();
        let store = Arc::clone(&bench);
        fail::cfg_callback("reserve.pause", move || store.writer.end_edit_of_published(&closed).unwrap())
            .unwrap();
        let published = bench.writer.publish(&mut next, Writer::Closed);
        fail::remove("reserve.pause");
        published.unwrap();
        assert_eq!(names(&bench), ["pinned", "next"]);
    }
}

#[cfg(feature = "failpoints")]
#[test]
fn small_puts_neither_take_the_room_of_a_large_one_nor_wait_for_it() {
    use std::sync::atomic::{AtomicUsize, Ordering};

    for (store_kib, tenant_kib) in [(256, 1000), (1000, 256)] {
        let bench = of_size(store_kib);
        bench.set_tenant_quota(&tenant("default"), Some(tenant_kib * KIB)).unwrap();
        for n in 0..16 {
            put(&bench, format!("old{n}").as_bytes(), &kib(16)).unwrap();
        }
        let store = Arc::clone(&bench);
        let victims = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&victims);
        let large = std::thread::current().id();
        // A small put runs to its end whenever the large one is about to delete a victim.
        let put_small = move || {
            if std::thread::current().id() == large && counted.fetch_add(1, Ordering::Relaxed) < 20 {
                let name = format!("small{}", counted.load(Ordering::Relaxed));
                std::thread::scope(|scope| {
                    _ = scope.spawn(|| put(&store, name.as_bytes(), &kib(16)).unwrap())
                });
            }
        };
        fail::cfg_callback("evict.record", put_small).unwrap();
        let published = put(&bench, b"large", &kib(128));
        fail::remove("evict.record");
        published.unwrap();
        assert_eq!((victims.load(Ordering::Relaxed), bench.counters.evicted_keys()), (8, 16));
        bench.sound();
    }
}

#[cfg(feature = "failpoints")]
#[test]
fn a_put_lets_a_later_overwrite_go_first_if_it_needs_the_room_of_the_old_value() {
    let bench = of_size(100);
    put(&bench, b"idle", &kib(20)).unwrap();
    put(&bench, b"old", &kib(60)).unwrap();
    let store = Arc::clone(&bench);
    let overwrite = Arc::new(std::sync::OnceLock::new());
    let started = Arc::clone(&overwrite);
    // The overwrite joins the queue while the large put deletes its first victim.
    let start_overwrite = move || {
        started.get_or_init(|| {
            let writer = Arc::clone(&store);
            let thread = std::thread::spawn(move || put(&writer, b"old", &kib(4)).map(drop));
            while store.index.lock().waiting.positions_of_overwrites(None).next().is_none() {
                std::thread::yield_now();
            }
            thread
        });
    };
    fail::cfg_callback("evict.record", start_overwrite).unwrap();
    let published = put(&bench, b"large", &kib(80));
    fail::remove("evict.record");
    let thread = Arc::into_inner(overwrite).and_then(std::sync::OnceLock::into_inner).unwrap();
    thread.join().unwrap().unwrap();
    published.unwrap();
    assert_eq!(bench.quotas.usage(None).0, 84 * KIB);
}

#[cfg(feature = "failpoints")]
#[test]
fn a_put_outlasts_an_earlier_one_that_fails() {
    use std::sync::atomic::{AtomicUsize, Ordering};

    let bench = of_size(100);
    let tenant_epoch = bench.tenant_epoch(&Tenant::default_tenant()).unwrap();
    let needs = crate::store::space::quotas::reservation::SpaceRequest {
        bytes: 60 * KIB,
        key: true,
        is_content: true,
    };
    let _never_published = bench.allocator.reserve(&tenant_epoch, needs, None).unwrap();
    let pauses = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&pauses);
    // Stall the large put in its first pause until the small put has paused twice, so the small put's timeout starts first.
    let hold_first = move || {
        if counted.fetch_add(1, Ordering::SeqCst) == 0 {
            while counted.load(Ordering::SeqCst) < 3 {
                std::thread::yield_now();
            }
        }
    };
    fail::cfg_callback("reserve.pause", hold_first).unwrap();
    let store = Arc::clone(&bench);
    let large = std::thread::spawn(move || put(&store, b"large", &kib(60)));
    while pauses.load(Ordering::SeqCst) == 0 {
        std::thread::yield_now();
    }
    let small = put(&bench, b"small", &kib(4));
    fail::remove("reserve.pause");
    assert_eq!(large.join().unwrap().unwrap_err().kind(), Kind::NoSpace);
    small.unwrap();
}
