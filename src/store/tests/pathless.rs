//! Tests of pathless keys, which no path can name. They come from imports or from writes by key.

use super::*;
use crate::format::record::{Record, XATTR};
use crate::ledger::Pending;
use crate::os::{self, RenameHow, XattrMode};
use crate::scope::{Generation, Mode, Scope};
use crate::store::Writer;

/// One example of each kind of key that no path can name.
const PATHLESS: [&[u8]; 14] = [
    b"",
    b"/",
    b".",
    b"..",
    b"a//b",
    b"a/./b",
    b"../up",
    b"a/..",
    b"/first",
    b"last/",
    b"nul\0byte",
    b"\0",
    b".fencefs",
    b".fencefs/status",
];

/// Puts a record into a store that is not open, as another program would.
fn craft(bench: &Bench, key_bytes: &[u8], value: &[u8], kind: RecordKind, pinned: bool) {
    let path = record_path(&bench.root(), "default", key_bytes, kind);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&path, value).unwrap();
    let record = Record {
        kind,
        editing: false,
        pinned,
        synced: false,
        epoch: Epoch(0),
        payload_bytes: value.len() as u64,
        checksum: None,
        tenant: Tenant::default_tenant(),
        key: key(key_bytes),
        origin: None,
    };
    let file = std::fs::File::open(&path).unwrap();
    os::xattr_set(&file, XATTR, &record.encode().unwrap(), XattrMode::Set).unwrap();
}

/// Builds a store whose records for `keys` were written while it was closed.
fn imported(settings: StoreSettings, keys: &[&[u8]]) -> Bench {
    let mut bench = Bench::new(settings);
    bench.drop_store();
    for k in keys {
        craft(&bench, k, &value_of(k), RecordKind::File, false);
    }
    bench.open();
    bench
}

fn value_of(key_bytes: &[u8]) -> Vec<u8> {
    [b"value of ", key_bytes].concat()
}

/// Returns the sorted keys of tenant `default` that no path can name.
fn pathless(store: &Store) -> Vec<Vec<u8>> {
    let dir = store.tree.pathless_dir(&Tenant::default_tenant()).unwrap();
    let mut found: Vec<_> =
        store.tree.list(dir, 0, usize::MAX).unwrap().iter().map(|e| e.name.to_vec()).collect();
    found.sort();
    found
}

fn sorted(keys: &[&[u8]]) -> Vec<Vec<u8>> {
    let mut keys: Vec<_> = keys.iter().map(|k| k.to_vec()).collect();
    keys.sort();
    keys
}

fn place(store: &Store, key_bytes: &[u8]) -> (NodeId, Box<[u8]>) {
    store.tree.parent_and_name_of_key(&Tenant::default_tenant(), &key(key_bytes)).unwrap()
}

/// Publishes a value by its key.
fn put_key(store: &Arc<Store>, key_bytes: &[u8], value: &[u8]) -> NodeId {
    let (dir, name) = place(store, key_bytes);
    put_in(store, dir, &name, value).unwrap()
}

#[test]
fn what_an_import_left_is_served_and_counted() {
    let mut bench = imported(StoreSettings::default(), &PATHLESS);
    for _ in 0..2 {
        assert_eq!(pathless(&bench), sorted(&PATHLESS));
        for k in PATHLESS {
            assert_eq!(get(&bench, k).unwrap(), value_of(k), "{:?}", key(k));
            let id = bench.records.find_key(&Tenant::default_tenant(), &key(k)).unwrap().unwrap();
            let it = bench.tree.tenant_key_and_record_location(id).unwrap();
            assert_eq!((it.key.as_bytes(), it.digest), (k, Digest::of(&it.tenant, k, RecordKind::File)));
            assert_eq!(bench.tree.attr(id).unwrap().unwrap().attr.size_bytes, value_of(k).len() as u64);
        }
        assert_eq!(bench.quotas.usage(None).1, PATHLESS.len() as u64);
        assert_eq!(names(&bench), [""; 0], "none of them is an entry of the tenant's directory");
        bench.sound();
        bench.close_and_reopen();
    }
    assert_eq!(bench.counters.quarantined.load(std::sync::atomic::Ordering::Relaxed), 0);
}

#[test]
fn a_value_that_is_also_a_directory_is_pathless_whatever_came_first() {
    for order in [[&b"a"[..], b"a/b", b"a/b/c"], [b"a/b/c", b"a/b", b"a"], [b"a/b", b"a/b/c", b"a"]] {
        let bench = imported(StoreSettings::default(), &order);
        assert_eq!(pathless(&bench), sorted(&[b"a", b"a/b"]));
        assert_eq!(names(&bench), ["a"]);
        for k in order {
            assert_eq!(get(&bench, k).unwrap(), value_of(k));
        }
        bench.sound();
    }
}

#[test]
fn a_value_beside_a_recorded_directory_of_its_name_is_pathless() {
    let mut bench = Bench::new(StoreSettings::default());
    bench.namespace.make_dir(default_dir(&bench), b"d", owner()).unwrap();
    bench.close().unwrap();
    bench.drop_store();
    craft(&bench, b"d", b"value", RecordKind::File, false);
    bench.open();
    assert_eq!((pathless(&bench), names(&bench)), (sorted(&[b"d"]), vec!["d".to_owned()]));
    assert_eq!(get(&bench, b"d").unwrap(), b"value");
    bench.sound();
}

#[test]
fn they_are_made_replaced_and_unlinked_by_key() {
    let mut bench = Bench::new(StoreSettings::default());
    for k in PATHLESS {
        let first = put_key(&bench, k, b"old");
        assert_eq!(bench.tree.attr(first).unwrap().unwrap().links, 1);
        put_key(&bench, k, &value_of(k));
        assert_eq!(get(&bench, k).unwrap(), value_of(k));
    }
    bench.sound();
    bench.close_and_reopen();
    for k in PATHLESS {
        assert_eq!(get(&bench, k).unwrap(), value_of(k));
        let (dir, name) = place(&bench, k);
        bench.namespace.unlink(dir, &name).unwrap();
        assert_eq!(get(&bench, k), None);
        assert_eq!(bench.namespace.unlink(dir, &name).unwrap_err().kind(), Kind::NotFound);
    }
    assert_eq!(bench.quotas.usage(None), (0, 0, bench.quotas.usage(None).2));
    assert!(records(&bench.root()).is_empty());
    bench.sound();
}

#[test]
fn a_key_that_a_path_spells_is_one_node_by_either_name() {
    let bench = Bench::new(StoreSettings::default());
    let dir = bench.namespace.make_dir(default_dir(&bench), b"d", owner()).unwrap();
    assert_eq!(place(&bench, b"d/k"), (dir, Box::from(&b"k"[..])));
    let id = put_key(&bench, b"d/k", b"v");
    assert_eq!(bench.child(dir, b"k"), Some(id));
    let missing =
        bench.tree.parent_and_name_of_key(&Tenant::default_tenant(), &key(b"nowhere/k")).unwrap_err();
    assert_eq!(missing.kind(), Kind::NotFound);
    // No path can name these two keys: the first lies below a value, and the second has the path of a directory.
    put_key(&bench, b"d/k/deeper", b"1");
    put_key(&bench, b"d", b"2");
    assert_eq!(pathless(&bench), sorted(&[b"d", b"d/k/deeper"]));
    bench.sound();
}

#[test]
fn a_key_whose_obstacle_goes_is_found_by_its_path_and_has_one_node() {
    let mut bench = imported(StoreSettings::default(), &[b"a", b"a/b"]);
    let top = default_dir(&bench);
    let dir = bench.child(top, b"a").unwrap();
    assert!(bench.node(dir).is_directory);
    bench.namespace.unlink(dir, b"b").unwrap();
    bench.namespace.remove_dir(top, b"a").unwrap();
    let old = bench.child(top, b"a").unwrap();
    assert!(!bench.node(old).is_directory && bench.node(old).parent != Some(top));
    assert_eq!(read(&bench, old).unwrap(), b"value of a");
    assert_eq!(bench.namespace.make_dir(top, b"a", owner()).unwrap_err().kind(), Kind::Exists);
    bench.sound();
    // A put at the path replaces the key's old value, which was filed among the keys that no path can name.
    bench.tree.add_reference(old).unwrap();
    let events = bench.events.subscribe();
    put(&bench, b"a", b"new").unwrap();
    assert_eq!(
        (read(&bench, old), read(&bench, bench.tree.replacing_node_of_same_kind(old).unwrap())),
        (None, Some(b"new".to_vec()))
    );
    let Ok(super::super::Event::Gone { node, .. }) = events.try_recv() else { panic!("no event") };
    assert_eq!(node, old);
    bench.tree.release_references(old, 1);
    assert_eq!((get(&bench, b"a").unwrap(), pathless(&bench).len()), (b"new".to_vec(), 0));
    bench.sound();
    bench.close_and_reopen();
    assert_eq!((get(&bench, b"a").unwrap(), names(&bench)), (b"new".to_vec(), vec!["a".to_owned()]));
}

#[test]
fn one_that_is_begun_beside_a_directory_and_ends_without_it_replaces_what_came_to_its_path() {
    let bench = Bench::new(StoreSettings::default());
    let top = default_dir(&bench);
    bench.namespace.make_dir(top, b"a", owner()).unwrap();
    let (dir, name) = place(&bench, b"a");
    let mut staged = stage(&bench, dir, &name, b"by key").unwrap();
    bench.namespace.remove_dir(top, b"a").unwrap();
    put(&bench, b"a", b"by path").unwrap();
    bench.writer.publish(&mut staged, Writer::Closed).unwrap();
    drop(staged);
    assert_eq!(get(&bench, b"a").unwrap(), b"by key");
    assert_eq!((names(&bench).len(), pathless(&bench).len()), (0, 1));
    assert_eq!(bench.quotas.usage(None).1, 1);
    bench.sound();
}

#[test]
fn unlinked_and_renamed_by_its_path_once_that_is_free() {
    let bench = imported(StoreSettings::default(), &[b"a", b"a/b", b"c", b"c/d"]);
    let top = default_dir(&bench);
    for (dir, below) in [(b"a", b"b"), (b"c", b"d")] {
        let id = bench.child(top, dir).unwrap();
        bench.namespace.unlink(id, below).unwrap();
        bench.namespace.remove_dir(top, dir).unwrap();
    }
    bench.namespace.unlink(top, b"a").unwrap();
    assert_eq!(get(&bench, b"a"), None);
    let taken = bench.namespace.rename((top, b"c"), (top, b"c"), RenameHow::NoReplace, None).unwrap_err();
    assert_eq!(taken.kind(), Kind::Exists);
    bench.namespace.rename((top, b"c"), (top, b"e"), RenameHow::Replace, None).unwrap();
    assert_eq!((get(&bench, b"c"), get(&bench, b"e").unwrap()), (None, b"value of c".to_vec()));
    assert_eq!((names(&bench), pathless(&bench).len()), (vec!["e".to_owned()], 0));
    bench.sound();
}

#[test]
fn they_move_to_a_path_and_back_and_change_places() {
    let mut bench = imported(StoreSettings::default(), &[b"x//y", b"plain"]);
    let top = default_dir(&bench);
    let hidden = bench.tree.pathless_dir(&Tenant::default_tenant()).unwrap();
    bench.namespace.rename((hidden, b"x//y"), (top, b"plain"), RenameHow::Exchange, None).unwrap();
    assert_eq!(get(&bench, b"plain").unwrap(), b"value of x//y");
    assert_eq!(get(&bench, b"x//y").unwrap(), b"value of plain");
    bench.sound();
    bench.namespace.rename((hidden, b"x//y"), (top, b"saved"), RenameHow::Replace, None).unwrap();
    bench.namespace.rename((top, b"plain"), (hidden, b"/p"), RenameHow::Replace, None).unwrap();
    bench.namespace.rename((hidden, b"/p"), (hidden, b"p/"), RenameHow::Replace, None).unwrap();
    for _ in 0..2 {
        assert_eq!((names(&bench), pathless(&bench)), (vec!["saved".to_owned()], sorted(&[b"p/"])));
        assert_eq!(get(&bench, b"saved").unwrap(), b"value of plain");
        assert_eq!(get(&bench, b"p/").unwrap(), b"value of x//y");
        bench.sound();
        bench.close_and_reopen();
    }
}

#[test]
fn pins_and_eviction_reach_them() {
    let mut bench = imported(StoreSettings::default(), &[b"a//1", b"a//2"]);
    bench.drop_store();
    craft(&bench, b"a//pinned", b"stays", RecordKind::File, true);
    bench.open();
    let find = |k: &[u8]| bench.records.find_key(&Tenant::default_tenant(), &key(k)).unwrap();
    assert!(bench.node(find(b"a//pinned").unwrap()).is_pinned);
    bench.attributes.set_pinned(find(b"a//1").unwrap(), true).unwrap();
    let events = bench.events.subscribe();
    bench.evictor.evict_to_percent(0);
    assert_eq!(pathless(&bench), sorted(&[b"a//1", b"a//pinned"]));
    let Ok(super::super::Event::Gone { name, .. }) = events.try_recv() else { panic!("no event") };
    assert_eq!(&*name, b"a//2");
    bench.attributes.set_pinned(find(b"a//1").unwrap(), false).unwrap();
    bench.evictor.evict_to_percent(0);
    assert_eq!(pathless(&bench), sorted(&[b"a//pinned"]));
    bench.sound();
}

#[test]
fn a_record_that_fails_is_quarantined_and_a_miss() {
    let bench = imported(StoreSettings::default(), &[b"a//b"]);
    std::fs::write(bench.record(b"a//b"), b"something else").unwrap();
    assert_eq!(get(&bench, b"a//b"), None);
    assert_eq!((pathless(&bench).len(), bench.quotas.usage(None).1), (0, 0));
    assert_eq!(names_in(&bench.root().join("data/.quarantine")).len(), 1);
    bench.sound();
}

#[test]
fn the_eviction_order_outlasts_a_clean_stop() {
    let mut bench = imported(StoreSettings::default(), &[b"/1", b"/2", b"/3"]);
    assert_eq!(get(&bench, b"/1").unwrap(), b"value of /1");
    bench.close_and_reopen();
    assert_eq!(bench.counters.scanned.load(std::sync::atomic::Ordering::Relaxed), 0, "as the stop left them");
    assert_eq!(pathless(&bench), sorted(&[b"/1", b"/2", b"/3"]));
    let index = bench.index.lock();
    let order: Vec<_> =
        index.order.all().into_iter().map(|(slot, _)| slot).map(|s| index.key_of(s).unwrap()).collect();
    assert_eq!(order.len(), 3);
    drop(index);
    bench.sound();
}

#[test]
fn a_tenant_that_holds_one_is_not_empty() {
    let bench = Bench::new(StoreSettings::default());
    let nodes = bench.index.lock().node_count();
    bench.make_own_tenant(b"t", 0o755).unwrap();
    let dir = bench.tree.pathless_dir(&tenant("t")).unwrap();
    put_in(&bench, dir, b"a//b", b"v").unwrap();
    assert_eq!(bench.tenants.remove_tenant(b"t").unwrap_err().kind(), Kind::NotEmpty);
    bench.namespace.unlink(dir, b"a//b").unwrap();
    bench.tenants.remove_tenant(b"t").unwrap();
    assert_eq!(bench.index.lock().node_count(), nodes, "nodes leak");
    assert_eq!(
        bench.writer.stage(dir, b"late//r", RecordKind::File, owner()).unwrap_err().kind(),
        Kind::NotFound
    );
    bench.sound();
}

#[test]
fn a_removal_takes_them_all() {
    let mut keys = PATHLESS.to_vec();
    keys.extend([&b"a"[..], b"a/b", b"plain"]);
    for (scope, mode) in [
        (Scope::Tenant(Tenant::default_tenant()), Mode::Physical),
        (Scope::Tenant(Tenant::default_tenant()), Mode::Logical),
        (Scope::Global, Mode::Physical),
    ] {
        let mut bench = imported(StoreSettings::default(), &keys);
        let (dir, name) = place(&bench, b"late//r");
        let mut begun = stage(&bench, dir, &name, b"too late").unwrap();
        let id = bench.records.find_key(&Tenant::default_tenant(), &key(b"a//b")).unwrap().unwrap();
        bench.tree.add_reference(id).unwrap();
        let removal = Pending { scope: scope.clone(), generation: Generation(1), mode };
        bench.remover.remove(&removal).unwrap();
        bench.remover.open_scope(&scope, Generation(1)).unwrap();
        assert_eq!(bench.writer.publish(&mut begun, Writer::Closed).unwrap_err().kind(), Kind::Stale);
        drop(begun);
        assert_eq!(bench.tree.attr(id).unwrap().map(|_| ()), None);
        bench.tree.release_references(id, 1);
        for k in &keys {
            assert_eq!(get(&bench, k), None);
        }
        assert_eq!((pathless(&bench).len(), names(&bench).len(), bench.quotas.usage(None).1), (0, 0, 0));
        put_key(&bench, b"a//b", b"new epoch");
        bench.reopen();
        assert_eq!((get(&bench, b"a//b").unwrap(), bench.quotas.usage(None).1), (b"new epoch".to_vec(), 1));
        assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
    }
}

#[test]
fn a_directory_that_no_path_spells_stays_out_of_the_tree() {
    let mut bench = Bench::new(StoreSettings::default());
    bench.drop_store();
    craft(&bench, b"d//e", b"", RecordKind::Directory, false);
    bench.open();
    assert_eq!((pathless(&bench).len(), names(&bench).len()), (0, 0));
    assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
}

#[test]
fn a_node_has_its_own_key_and_no_other() {
    let keys = [&PATHLESS[..], &[b"b", b"ab", b"a/b", b"c/a/b", b"a/ab"]].concat();
    let bench = imported(StoreSettings::default(), &keys);
    for own in &keys {
        let id = bench.records.find_key(&tenant("default"), &key(own)).unwrap().unwrap();
        let matches = keys.iter().filter(|other| bench.index.lock().node_key_equals(id.slot(), &key(other)));
        assert_eq!(matches.collect::<Vec<_>>(), [own]);
    }
}
