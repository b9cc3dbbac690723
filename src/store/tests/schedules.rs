//! Runs concurrent operations on a real store, in interleavings that `sync::scheduled` chooses. Some tests use a
//! deliberately faulty operation and expect the fault to be caught. If it goes unnoticed, the interleavings are too few
//! or the checks too weak.
//!
//! `FENCEFS_TEST_SCHEDULES=N` runs N times as many interleavings.

use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use shuttle::thread::{self, JoinHandle};

use super::*;
use crate::at_once::run_without_blocking;
use crate::config::Quota;
use crate::os::OpenFor;
use crate::os::{self, RenameHow};
use crate::scope::{Generation, Mode, Scope};
use crate::store::Writer;
use crate::store::base::epoch::fence::Fence;
use crate::store::record_file::RecordLookup;
use crate::store::records::open::OpenValue;
use crate::sync::scheduled::{allow_thread_switch, explore_interleavings, find_failing_interleaving};

static VALUE: [u8; 20_000] = [7; 20_000];
/// The disk space of one test value, rounded up to whole blocks.
const VALUE_BYTES: u64 = 20_480;

/// Creates a store with room for `values` values, and without background threads, which the scheduler cannot control.
fn quiet(values: u64) -> Bench {
    let quota = Quota {
        size_bytes: Some(values * VALUE_BYTES + 4096),
        max_keys: None,
        high_percent: 100,
        low_percent: 100,
    };
    let bench = Bench::in_memory(StoreSettings { quota, ..StoreSettings::default() });
    bench.stop_periodic_threads();
    // Wait until the background threads have ended. Each holds a weak reference to its component until then.
    while Arc::weak_count(&bench.keeper) + Arc::weak_count(&bench.watch) + Arc::weak_count(&bench.disk_check)
        > 0
    {
        std::thread::yield_now();
    }
    bench
}

/// Runs an operation on a new thread that the scheduler controls.
fn beside<T: Send + 'static>(
    store: &Arc<Store>,
    run: impl FnOnce(&Arc<Store>) -> T + Send + 'static,
) -> JoinHandle<T> {
    let store = Arc::clone(store);
    thread::spawn(move || run(&store))
}

/// Retries `run` while a removal in progress refuses it, as the mount does.
fn when_open<T>(mut run: impl FnMut() -> Result<T>) -> Result<T> {
    loop {
        match run() {
            Err(e) if e.kind() == Kind::Busy => thread::yield_now(),
            done => return done,
        }
    }
}

/// Publishes a value. Returns the epoch that it was published under, or `None` if a removal cancelled the put.
fn put_beside(store: &Arc<Store>, dir: NodeId, name: &[u8]) -> Option<Epoch> {
    let put = when_open(|| {
        let mut staged = stage(store, dir, name, &VALUE)?;
        when_open(|| store.writer.publish(&mut staged, Writer::Closed))?;
        Ok(staged.tenant_epoch().epoch)
    });
    match put {
        Err(e) if e.kind() == Kind::Stale => None,
        put => Some(put.unwrap()),
    }
}

/// Runs `serve` as the mount does: first without blocking, as on the event loop, then again if it must wait.
fn as_a_request<T>(serve: impl Fn() -> Result<T>) -> Result<T> {
    match run_without_blocking(&serve) {
        Err(e) if e.kind() == Kind::WouldWait => serve(),
        served => served,
    }
}

fn open_beside(store: &Store, id: NodeId) -> Result<Option<OpenValue>> {
    as_a_request(|| store.reader.open_value(id, None, ReadFrom::PageCache))
}

/// Reads a key twice, and asserts that any value found is complete.
fn read_beside(store: &Arc<Store>, dir: NodeId, name: &[u8]) {
    for _ in 0..2 {
        if let Some(id) = store.child(dir, name)
            && let Ok(Some(value)) = open_beside(store, id)
        {
            assert_eq!(
                os::stat(&value.file).unwrap().size_bytes,
                VALUE.len() as u64,
                "a part of a value is served"
            );
        }
    }
}

#[track_caller]
fn assert_whole(store: &Arc<Store>) {
    assert_eq!(store.tree.check_index_consistency(), [""; 0]);
    assert_eq!(store.quotas.usage(None).0, disk_bytes(store.path()), "usage differs from the record files");
    let (used, _, quota) = store.quotas.usage(None);
    assert!(used <= quota, "{used} bytes are used of {quota}");
}

fn logical(epoch: Epoch) -> Pending {
    Pending {
        scope: Scope::Tenant(Tenant::default_tenant()),
        generation: Generation(epoch.0),
        mode: Mode::Logical,
    }
}

/// Races puts and a reader against a removal. A published value must survive if and only if the removal did not end the
/// epoch that it was published under. `wire` runs once the first value is staged, and can inject a fault.
fn put_beside_removal(store: &Arc<Store>, remove: fn(&Arc<Store>, &Pending), wire: fn(&Arc<Store>)) {
    let dir = default_dir(store);
    let next = Epoch(store.tenant_epoch_of(dir).unwrap().epoch.0 + 1);
    let early = stage(store, dir, b"early", &VALUE).unwrap();
    wire(store);
    let early = beside(store, move |store| {
        let mut early = early;
        when_open(|| store.writer.publish(&mut early, Writer::Closed)).is_ok()
    });
    let late = beside(store, move |store| {
        let under = put_beside(store, dir, b"late");
        let marked = store.storage().epoch_of(&Tenant::default_tenant());
        assert!(under.is_none_or(|under| under <= marked), "admitted under {under:?}, marked {marked}");
        under
    });
    let reader = beside(store, move |store| read_beside(store, dir, b"early"));
    remove(store, &logical(next));
    early.join().unwrap();
    reader.join().unwrap();
    let late = late.join().unwrap();
    assert_eq!(store.child(dir, b"early"), None, "a value of the old epoch outlives it");
    assert_eq!(store.child(dir, b"late").is_some(), late == Some(next), "published under {late:?} of {next}");
    if late == Some(next) {
        read_beside(store, dir, b"late");
        store.namespace.unlink(dir, b"late").unwrap();
    }
    store.remover.empty_trash().unwrap();
    assert_whole(store);
}

fn remove_and_open(store: &Arc<Store>, removal: &Pending) {
    store.remover.remove(removal).unwrap();
    store.remover.open_scope(&removal.scope, removal.generation).unwrap();
}

#[test]
fn in_every_order_a_removal_takes_what_was_before_it_and_nothing_after() {
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    explore_interleavings(250, move || put_beside_removal(&store, remove_and_open, |_| ()));
}

/// Injected fault: a put checks its epoch, but registers its commit where the removal does not wait for it.
#[test]
fn a_lease_that_no_removal_waits_for_is_found() {
    let other_fence = |store: &Arc<Store>| {
        let tenant_epoch = store.tenant_epoch_of(default_dir(store)).unwrap();
        let tenant_epoch = tenant_epoch.with_fence(Fence::new(tenant_epoch.epoch));
        let number = tenant_epoch.number;
        store.index.lock().change_tenant(number, |tenant| tenant.tenant_epoch = Arc::new(tenant_epoch));
    };
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    let found =
        find_failing_interleaving(1000, move || put_beside_removal(&store, remove_and_open, other_fence));
    // The fault shows either in the removal's verification or after it.
    assert!(found.contains("still exists after the removal") || found.contains("outlives it"), "{found}");
}

/// Injected fault: another thread lets the tenant accept writes again at any point of its removal, without waiting until
/// the removal is durably recorded as applied.
#[test]
fn a_scope_that_is_opened_too_early_is_found() {
    let open_early = |store: &Arc<Store>, removal: &Pending| {
        let early = removal.clone();
        let opener =
            beside(store, move |store| store.remover.open_scope(&early.scope, early.generation).unwrap());
        store.remover.remove(removal).unwrap();
        opener.join().unwrap();
        store.remover.open_scope(&removal.scope, removal.generation).unwrap();
    };
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    let found = find_failing_interleaving(1000, move || put_beside_removal(&store, open_early, |_| ()));
    assert!(found.contains("admitted under"), "{found}");
}

/// Races two puts (one a replacement), a rename and a reader against `evict`, in a full store.
fn puts_beside_eviction(store: &Arc<Store>, evict: fn(&Arc<Store>)) {
    let dir = default_dir(store);
    for name in [b"a", b"b", b"c"] {
        put_in(store, dir, name, &VALUE).unwrap();
    }
    let others = [
        beside(store, move |store| assert!(put_beside(store, dir, b"a").is_some())),
        beside(store, move |store| assert!(put_beside(store, dir, b"d").is_some())),
        beside(store, move |store| {
            drop(store.namespace.rename((dir, b"b"), (dir, b"e"), RenameHow::Replace, None))
        }),
        beside(store, move |store| read_beside(store, dir, b"a")),
        beside(store, evict),
    ];
    others.into_iter().for_each(|other| other.join().unwrap());
    assert_whole(store);
    for name in [b"a", b"b", b"c", b"d", b"e"] {
        if let Some(id) = store.child(dir, name) {
            assert!(
                store.reader.open_value(id, None, ReadFrom::PageCache).unwrap().is_some(),
                "{} is lost",
                name.escape_ascii()
            );
            store.namespace.unlink(dir, name).unwrap();
        }
    }
}

#[test]
fn in_every_order_puts_evict_no_more_together_than_one_after_another() {
    let bench = quiet(4);
    let store = Arc::clone(&bench);
    explore_interleavings(300, move || {
        let dir = default_dir(&store);
        for name in [b"a", b"b", b"c", b"d"] {
            put_in(&store, dir, name, &VALUE).unwrap();
        }
        let before = store.counters.evicted_keys();
        let puts = [b"e", b"f", b"g"]
            .map(|name| beside(&store, move |store| put_in(store, dir, name, &VALUE[..4000])));
        for put in puts {
            put.join().unwrap().unwrap();
        }
        assert_eq!(store.counters.evicted_keys() - before, 1);
        assert_whole(&store);
        store.evictor.evict_down_to(0);
    });
}

/// Time stands still under the test scheduler, so a put that is not woken never times out.
#[test]
fn in_every_order_puts_that_cannot_fit_at_once_all_end() {
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    explore_interleavings(300, move || {
        let dir = default_dir(&store);
        for name in [b"a", b"b", b"c"] {
            put_in(&store, dir, name, &VALUE).unwrap();
        }
        let puts = [(b"d", 2), (b"e", 3), (b"f", 1)].map(|(name, values)| {
            beside(&store, move |store| put_in(store, dir, name, &VALUE.repeat(values)))
        });
        for put in puts {
            put.join().unwrap().unwrap();
        }
        assert_whole(&store);
        store.evictor.evict_down_to(0);
    });
}

#[test]
fn in_every_order_a_full_store_keeps_its_quota_and_its_values() {
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    explore_interleavings(1000, move || {
        puts_beside_eviction(&store, |store| {
            _ = store.evictor.evict_keys_to_free_inodes(1, EvictionRequester::Keeper)
        })
    });
}

/// The kernel does not wait for a put's last close, so the close can race with the rename that follows.
#[test]
fn in_every_order_a_last_close_and_the_rename_behind_it_leave_a_settled_record() {
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    explore_interleavings(500, move || {
        let dir = default_dir(&store);
        let mut staged = stage(&store, dir, b".tmp", &VALUE).unwrap();
        store.writer.publish(&mut staged, Writer::StillOpen).unwrap();
        let others = [
            beside(&store, move |store| store.writer.end_edit_of_published(&staged).unwrap()),
            beside(&store, move |store| read_beside(store, dir, b"k")),
        ];
        as_a_request(|| store.namespace.rename((dir, b".tmp"), (dir, b"k"), RenameHow::Replace, None))
            .unwrap();
        others.into_iter().for_each(|other| other.join().unwrap());
        let (tenant_epoch, place) =
            store.records.tenant_epoch_and_record_path(store.child(dir, b"k").unwrap()).unwrap();
        let found = store.records.open_record(&tenant_epoch, &place, OpenFor::Read).unwrap();
        assert!(matches!(&found, RecordLookup::Record(_, _, record) if !record.editing), "{found:?}");
        assert_whole(&store);
        store.namespace.unlink(dir, b"k").unwrap();
    });
}

/// Injected fault: an eviction deletes its victim's record without checking that the key is unchanged.
#[test]
fn an_eviction_that_does_not_look_again_is_found() {
    let blindly = |store: &Arc<Store>| {
        let Some(id) = store.child(default_dir(store), b"a") else { return };
        let Ok((tenant_epoch, place)) = store.records.tenant_epoch_and_record_path(id) else { return };
        allow_thread_switch();
        let _key = store.records.key_locks().lock(&tenant_epoch, &place);
        store.records.delete_record(&tenant_epoch, &place).and_then(|applied| applied.outcome).unwrap();
        drop(store.index.lock().unlink_for_later(id, os::Timespec::now()));
    };
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    let found = find_failing_interleaving(1000, move || puts_beside_eviction(&store, blindly));
    assert!(found.contains("usage differs"), "{found}");
}

/// Races two exchanges of the same keys, in opposite directions, against `other`. No deadlock or lost value may result.
fn renames_that_cross(store: &Arc<Store>, other: fn(&Arc<Store>)) {
    let dir = default_dir(store);
    for name in [b"a", b"b"] {
        put_in(store, dir, name, &VALUE).unwrap();
    }
    let others = [[b"a", b"b"], [b"b", b"a"]].map(|[from, to]| {
        beside(store, move |store| {
            store.namespace.rename((dir, from), (dir, to), RenameHow::Exchange, None).unwrap()
        })
    });
    other(store);
    others.into_iter().for_each(|other| assert_eq!(other.join().unwrap(), None));
    assert_whole(store);
    for name in [b"a", b"b"] {
        read_beside(store, dir, name);
        store.namespace.unlink(dir, name).unwrap();
    }
}

#[test]
fn in_every_order_renames_that_cross_come_to_an_end() {
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    explore_interleavings(1000, move || renames_that_cross(&store, |_| ()));
}

#[test]
fn a_thread_that_holds_two_key_locks_is_found() {
    let one_by_one = |store: &Arc<Store>| {
        let [(tenant_epoch, a), (_, b)] = [b"a", b"b"].map(|name| {
            store
                .records
                .tenant_epoch_and_record_path(store.child(default_dir(store), name).unwrap())
                .unwrap()
        });
        let _first = store.records.key_locks().lock(&tenant_epoch, &a);
        let _second = store.records.key_locks().lock(&tenant_epoch, &b);
    };
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    let found = find_failing_interleaving(1000, move || renames_that_cross(&store, one_by_one));
    assert!(found.contains("max_steps"), "{found}");
}

/// Races a publication against a brief quota cut and the size check `look`. The value must end up complete or absent.
fn put_beside_watch(store: &Arc<Store>, look: fn(&Arc<Store>, &std::fs::File)) {
    let dir = default_dir(store);
    let quota = store.quotas.quota_bytes();
    let staged = stage(store, dir, b"a", &VALUE).unwrap();
    let file = Arc::clone(staged.file());
    let watch = beside(store, move |store| {
        store.tenants.set_quota_bytes(4096).unwrap();
        look(store, &file);
        store.tenants.set_quota_bytes(quota).unwrap();
    });
    let put = beside(store, move |store| {
        let mut staged = staged;
        store.writer.publish(&mut staged, Writer::Closed).map(drop)
    });
    watch.join().unwrap();
    let put = put.join().unwrap();
    assert!(
        put.as_ref().is_ok_and(|()| true) || put.as_ref().is_err_and(|e| e.kind() == Kind::NoSpace),
        "{put:?}"
    );
    assert_eq!(store.child(dir, b"a").is_some(), put.is_ok());
    read_beside(store, dir, b"a");
    assert_whole(store);
    drop(store.namespace.unlink(dir, b"a"));
}

#[test]
fn in_every_order_the_watch_leaves_what_is_published() {
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    explore_interleavings(1000, move || put_beside_watch(&store, |store, _| store.watch.sample_writes()));
}

/// Two threads can sample the sizes of open files at once, since a status request and a fallocate sample them too.
#[test]
fn in_every_order_of_two_rounds_the_watch_refuses_the_later_value() {
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    explore_interleavings(200, move || {
        let dir = default_dir(&store);
        let first = stage(&store, dir, b"first", b"").unwrap();
        let watch = beside(&store, |store| store.watch.sample_writes());
        allow_thread_switch();
        first.file().write_all_at(&[7; 40 << 10], 0).unwrap();
        store.watch.sample_writes();
        watch.join().unwrap();
        let later = stage(&store, dir, b"later", &[8; 32 << 10]).unwrap();
        store.watch.sample_writes();
        assert_eq!([first.is_doomed(), later.is_doomed()], [false, true]);
    });
}

#[test]
fn a_watch_that_empties_what_is_claimed_is_found() {
    let empty = |store: &Arc<Store>, file: &std::fs::File| {
        if os::stat(file).unwrap().allocated_bytes() > store.quotas.quota_bytes() {
            os::truncate(file, 0).unwrap();
        }
    };
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    let found = find_failing_interleaving(1000, move || put_beside_watch(&store, empty));
    assert!(found.contains("a part of a value"), "{found}");
}

/// Races a put into a tenant against the tenant's deletion. Exactly one of the two must succeed.
#[test]
fn in_every_order_a_tenant_goes_only_empty() {
    let bench = quiet(3);
    let store = Arc::clone(&bench);
    let round = AtomicU64::new(0);
    explore_interleavings(250, move || {
        let name = format!("t{}", round.fetch_add(1, Ordering::Relaxed));
        let dir = store.make_own_tenant(name.as_bytes(), 0o755).unwrap();
        let put = beside(&store, move |store| {
            when_open(|| {
                let mut staged = stage(store, dir, b"k", &VALUE)?;
                when_open(|| store.writer.publish(&mut staged, Writer::Closed)).map(drop)
            })
        });
        let remover = beside(&store, {
            let name = name.clone();
            move |store| when_open(|| store.tenants.remove_tenant(name.as_bytes()))
        });
        let put = put.join().unwrap();
        let removed = remover.join().unwrap();
        assert_ne!(put.is_ok(), removed.is_ok(), "put {put:?}, removed {removed:?}");
        if put.is_ok() {
            read_beside(&store, dir, b"k");
            store.namespace.unlink(dir, b"k").unwrap();
            store.tenants.remove_tenant(name.as_bytes()).unwrap();
        }
        assert_whole(&store);
    });
}

/// Races a directory rename against puts and a rename into the directories. No value is lost unless its operation fails.
#[test]
fn in_every_order_a_directory_that_moves_loses_nothing() {
    let bench = quiet(9);
    let store = Arc::clone(&bench);
    explore_interleavings(1000, move || {
        let top = default_dir(&store);
        let [from, over] =
            [b"from", b"over"].map(|name| store.namespace.make_dir(top, name, owner()).unwrap());
        put_in(&store, top, b"a", &VALUE).unwrap();
        let put = beside(&store, move |store| put_in(store, from, b"put", &VALUE));
        let other = beside(&store, move |store| put_in(store, over, b"other", &VALUE));
        let moved = beside(&store, move |store| {
            store.namespace.rename((top, b"a"), (from, b"a"), RenameHow::Replace, None)
        });
        let renamed = store.namespace.rename((top, b"from"), (top, b"over"), RenameHow::Replace, None);
        let put = put.join().unwrap();
        let other = other.join().unwrap();
        let moved = moved.join().unwrap();
        assert!(put.is_ok(), "a directory that moves takes nothing from who puts into it: {put:?}");
        assert_whole(&store);
        let found = tree(&store);
        let of_kind = |content: &Content| matches!(content, Content::Value { bytes, .. } if *bytes == VALUE);
        let values = found.values().filter(|content| of_kind(content)).count();
        let told = (&put, &other, &moved, &renamed);
        let expected = 1 + usize::from(put.is_ok()) + usize::from(other.is_ok());
        assert_eq!(values, expected, "{told:?} leave {:?}", found.keys());
        for (_, path) in found.keys().rev() {
            let id = store.records.find_key(&Tenant::default_tenant(), &key(path)).unwrap().unwrap();
            let (parent, name) = store.tree.parent_and_name(id).unwrap();
            if store.node(id).is_directory {
                store.namespace.remove_dir(parent, &name)
            } else {
                store.namespace.unlink(parent, &name)
            }
            .unwrap();
        }
    });
}

/// Races a directory rename against reads, puts, deletions and evictions in it. Each key ends up gone or intact.
#[test]
fn in_every_order_a_renamed_directory_has_what_was_in_it() {
    let bench = quiet(9);
    let store = Arc::clone(&bench);
    explore_interleavings(500, move || {
        let top = default_dir(&store);
        let from = store.namespace.make_dir(top, b"from", owner()).unwrap();
        for name in [b"a", b"b", b"c"] {
            put_in(&store, from, name, &VALUE).unwrap();
        }
        let others = [
            beside(&store, move |store| read_beside(store, from, b"c")),
            beside(&store, move |store| assert!(put_beside(store, from, b"a").is_some())),
            beside(&store, move |store| drop(store.namespace.unlink(from, b"b"))),
            beside(&store, move |store| {
                _ = store.evictor.evict_keys_to_free_inodes(1, EvictionRequester::Keeper)
            }),
        ];
        store.namespace.rename((top, b"from"), (top, b"to"), RenameHow::Replace, None).unwrap();
        others.into_iter().for_each(|other| other.join().unwrap());
        assert_whole(&store);
        assert_eq!((store.child(top, b"from"), store.child(top, b"to")), (None, Some(from)));
        let left = store.tree.list(from, 0, usize::MAX).unwrap();
        assert_ne!(left.len(), 0, "one was deleted, and one evicted");
        for entry in left.iter() {
            assert_eq!(read(&store, entry.node).as_deref(), Some(&VALUE[..]));
            store.namespace.unlink(from, entry.name).unwrap();
        }
        store.namespace.remove_dir(top, b"to").unwrap();
        assert_whole(&store);
    });
}

/// Two directories with the same names in them are exchanged while one is read and the other written.
#[test]
fn in_every_order_exchanged_directories_keep_their_own_values() {
    let bench = quiet(9);
    let store = Arc::clone(&bench);
    explore_interleavings(200, move || {
        let top = default_dir(&store);
        let [a, b] = [b"a", b"b"].map(|name| store.namespace.make_dir(top, name, owner()).unwrap());
        let of_a = put_in(&store, a, b"k", b"of a").unwrap();
        put_in(&store, b, b"k", b"of b").unwrap();
        let others = [
            beside(&store, move |store| assert_eq!(read(store, of_a).unwrap(), b"of a")),
            beside(&store, move |store| assert!(put_beside(store, b, b"k").is_some())),
        ];
        store.namespace.rename((top, b"a"), (top, b"b"), RenameHow::Exchange, None).unwrap();
        others.into_iter().for_each(|other| other.join().unwrap());
        for (name, dir, value) in [(b"a", b, &VALUE[..]), (b"b", a, b"of a")] {
            assert_eq!(store.child(top, name), Some(dir));
            assert_eq!(read(&store, store.child(dir, b"k").unwrap()).unwrap(), value);
            store.namespace.unlink(dir, b"k").unwrap();
            store.namespace.remove_dir(top, name).unwrap();
        }
        store.mover.advance_all_directory_renames(usize::MAX, Turn::endless());
        assert_whole(&store);
    });
}

/// With concurrent sync requests, each request is served by a sync that began after the request, and some requests
/// share a sync.
#[test]
fn in_every_order_who_syncs_is_served_by_a_later_sync() {
    let bench = quiet(2);
    let store = Arc::clone(&bench);
    let shared = Arc::new(AtomicU64::new(0));
    let told = Arc::clone(&shared);
    explore_interleavings(100, move || {
        let first = store.horizon.syncs_begun();
        let sync = |store: &Arc<Store>| {
            let asked = store.horizon.syncs_begun();
            store.horizon.sync_filesystem_and_save_time().unwrap();
            assert!(store.horizon.last_sync() > asked, "it was begun before");
        };
        let others: Vec<_> = (0..3).map(|_| beside(&store, sync)).collect();
        others.into_iter().for_each(|other| other.join().unwrap());
        let made = store.horizon.syncs_begun() - first;
        told.fetch_add(3 - made, Ordering::SeqCst);
    });
    assert!(shared.load(Ordering::SeqCst) > 0, "nobody ever shared one");
}
