//! Tests of the checkpoint: what it restores, and when a start rejects it.

use std::fs::{self, File};
use std::sync::atomic::Ordering;

use super::removal::{fill, of, of_tenant, status_of};
use super::*;
use crate::config::PolicyName;
use crate::format::checkpoint::CheckpointEntry;
use crate::format::checkpoint::tests::{encode_whole, read_whole};
use crate::ledger::Pending;
use crate::os::{self, SetTime, Timespec, XattrMode};
use crate::scope::{Generation, Mode, Scope};
use crate::store::SetAttr;
use crate::store::Writer;

const MARK: &str = "user.fencefs.stopped";

/// Builds a store with varied state for a checkpoint to restore: two tenants, directories, a pinned value and a
/// symlink. One key is read after the puts, so that the eviction order differs from the order of writing.
fn rich() -> Bench {
    let settings = StoreSettings { policy: PolicyName::Lru, ..StoreSettings::default() };
    let bench = Bench::new(settings);
    fill(&bench, "a");
    for name in ["one", "two", "three"] {
        put(&bench, name.as_bytes(), name.as_bytes()).unwrap();
    }
    get(&bench, b"one").unwrap();
    // A directory with its own mode and times, which the checkpoint must restore.
    let dir = bench.namespace.make_dir(default_dir(&bench), b"dir", owner()).unwrap();
    put_in(&bench, dir, b"below", b"below").unwrap();
    let time = SetTime::At(Timespec { sec: -7, nsec: 5 });
    let set = SetAttr { mode: Some(0o751), uid: None, gid: None, atime: time, mtime: time };
    bench.attributes.set_attr(dir, &set).unwrap();
    bench
}

/// Returns what a start must restore besides the tree: the eviction order, attributes and totals.
fn state(store: &Store) -> (Vec<(String, Key)>, Vec<String>, u64, u64) {
    let index = store.index.lock();
    let named = |slot| {
        let tenant = index.tenant_of(index.id_of(slot)).unwrap().tenant_epoch.tenant.to_string();
        (tenant, index.key_of(slot).unwrap())
    };
    let order = index.order.all().into_iter().map(|(slot, _)| slot).map(named).collect();
    let mut dirs: Vec<String> = index
        .linked_slots()
        .filter(|s| !index.is_pathless_dir(*s))
        .filter_map(|s| {
            let node = index.at(s);
            let dir = index.at(s).dir.as_ref()?;
            let mode = (dir.attr.mode, dir.attr.uid, dir.recorded, dir.subdirs);
            Some(format!("{:?} {mode:?} {}", node.name.escape_ascii().to_string(), node.bytes()))
        })
        .collect();
    dirs.sort();
    (order, dirs, index.usage().bytes, index.pinned_bytes())
}

/// The directories' times, which only a checkpoint restores exactly.
fn times(store: &Store) -> Vec<Timespec> {
    let index = store.index.lock();
    let named = index.linked_slots().filter(|s| !index.is_pathless_dir(*s));
    let mut times: Vec<_> = named.filter_map(|s| Some(index.at(s).dir.as_ref()?.attr.mtime)).collect();
    times.sort();
    times
}

fn scanned(store: &Store) -> u64 {
    store.counters.scanned.load(Ordering::Relaxed)
}

fn checkpoint(bench: &Bench) -> PathBuf {
    bench.root().join(layout::CHECKPOINT)
}

fn data(bench: &Bench) -> File {
    File::open(bench.root().join("data")).unwrap()
}

fn mark(bench: &Bench) -> Option<Vec<u8>> {
    os::xattr_get(data(bench), MARK, 64).unwrap()
}

/// The checkpoint file and the xattr that marks a clean stop, saved so that a test can put them back.
struct Left(Vec<u8>, Vec<u8>);

impl Left {
    fn by(bench: &mut Bench) -> Left {
        bench.close().unwrap();
        bench.drop_store();
        Left(fs::read(checkpoint(bench)).unwrap(), mark(bench).unwrap())
    }

    fn put_back(&self, bench: &Bench, file: &[u8]) {
        fs::write(checkpoint(bench), file).unwrap();
        os::xattr_set(data(bench), MARK, &self.1, XattrMode::Set).unwrap();
    }
}

#[test]
fn a_clean_stop_is_believed_once() {
    let mut bench = rich();
    let tree_before = tree(&bench);
    let before = state(&bench);
    let times_before = times(&bench);
    // `before` was captured after `tree_before`, because reading the tree changes the eviction order.
    for round in 0..3 {
        bench.close_and_reopen();
        assert_eq!(state(&bench), before, "round {round}");
        assert_eq!(times(&bench), times_before, "round {round}");
        assert_eq!(scanned(&bench), 0);
        assert!(!checkpoint(&bench).exists() && mark(&bench).is_none());
        bench.sound();
    }
    bench.reopen();
    assert_eq!(scanned(&bench), 11);
    assert_eq!(state(&bench), before, "the order is a hint that outlasts the checkpoint");
    assert_eq!(tree(&bench), tree_before);
    bench.sound();
}

/// A directory listing can resume after its last returned entry, even if the store was cleanly closed and reopened in
/// between.
#[test]
fn places_in_listings_outlast_a_clean_stop() {
    let mut bench = Bench::new(StoreSettings { policy: PolicyName::Lru, ..StoreSettings::default() });
    let names: Vec<String> = (0..300).map(|n| n.to_string()).collect();
    for name in &names {
        put(&bench, name.as_bytes(), b"v").unwrap();
    }
    // Make the eviction order differ from the listing order, and leave gaps in the cookies.
    get(&bench, b"7").unwrap();
    names
        .iter()
        .skip(10)
        .step_by(3)
        .for_each(|name| bench.namespace.unlink(default_dir(&bench), name.as_bytes()).unwrap());
    let listed = |bench: &Bench| -> Vec<(u64, Vec<u8>)> {
        let listing = bench.tree.list(default_dir(bench), 0, usize::MAX).unwrap();
        listing.iter().map(|entry| (entry.cookie, entry.name.to_vec())).collect()
    };
    let before = listed(&bench);
    for _ in 0..2 {
        bench.close_and_reopen();
        assert_eq!((listed(&bench), bench.tree.are_old_readdir_cookies_valid()), (before.clone(), true));
    }
    put(&bench, b"new", b"v").unwrap();
    assert_eq!(listed(&bench).last().unwrap().1, b"new");
    assert_eq!(listed(&bench).len(), before.len() + 1);
    bench.sound();
    bench.reopen();
    assert!(!bench.tree.are_old_readdir_cookies_valid());
}

#[test]
fn a_directory_that_no_record_keeps_is_restored() {
    let mut bench = Bench::new(StoreSettings::default());
    let dir = bench.namespace.make_dir(default_dir(&bench), b"dir", owner()).unwrap();
    put_in(&bench, dir, b"k", b"v").unwrap();
    fs::remove_file(record_path(&bench.root(), "default", b"dir", RecordKind::Directory)).unwrap();
    bench.reopen();
    let before = (tree(&bench), state(&bench));
    bench.close_and_reopen();
    assert_eq!((tree(&bench), state(&bench)), before);
    assert_eq!(scanned(&bench), 0);
    bench.sound();
}

#[test]
fn an_older_checkpoint_that_is_copied_back_is_not_believed() {
    let mut bench = rich();
    let old = Left::by(&mut bench);
    bench.open();
    put(&bench, b"new", b"new").unwrap();
    bench.namespace.unlink(default_dir(&bench), b"one").unwrap();
    let after = tree(&bench);
    // Put the old checkpoint back after an unclean stop.
    bench.drop_store();
    fs::write(checkpoint(&bench), &old.0).unwrap();
    bench.open();
    assert!(scanned(&bench) > 0);
    assert_eq!(tree(&bench), after);
    // Replace the checkpoint of a later clean stop with the old checkpoint.
    Left::by(&mut bench);
    fs::write(checkpoint(&bench), &old.0).unwrap();
    bench.open();
    assert!(scanned(&bench) > 0);
    assert_eq!(tree(&bench), after);
    bench.sound();
}

#[test]
fn a_damaged_checkpoint_is_not_believed_at_any_byte() {
    let mut bench = Bench::new(StoreSettings::default());
    put(&bench, b"k", b"v").unwrap();
    let before = tree(&bench);
    let left = Left::by(&mut bench);
    left.put_back(&bench, &left.0);
    bench.open();
    assert_eq!(scanned(&bench), 0, "undamaged, it is believed");
    bench.drop_store();
    let mut damaged: Vec<Vec<u8>> = (0..left.0.len()).map(|n| left.0[..n].to_vec()).collect();
    for at in 0..left.0.len() {
        let mut other = left.0.clone();
        other[at] ^= 1 << (at % 8);
        damaged.push(other);
    }
    damaged.push([left.0.as_slice(), &[0]].concat());
    for (n, file) in damaged.iter().enumerate() {
        left.put_back(&bench, file);
        bench.open();
        assert_eq!((scanned(&bench), tree(&bench)), (1, before.clone()), "case {n}");
        bench.drop_store();
    }
}

/// A checkpoint with a valid checksum but inconsistent content leaves nothing in the index.
#[test]
fn a_checkpoint_that_contradicts_itself_leaves_nothing_behind() {
    let mut bench = rich();
    let tree_before = tree(&bench);
    let before = state(&bench);
    bench.close_and_reopen();
    let before = (state(&bench).0.len() == before.0.len()).then(|| state(&bench)).unwrap();
    let left = Left::by(&mut bench);
    let found = read_whole(&left.0).unwrap();
    let mut entries: Vec<CheckpointEntry<'_>> = found.entries().unwrap();
    let at = entries.iter().position(|entry| entry.name == b"one").unwrap();
    let last = entries.remove(at);
    entries.push(last);
    let larger = CheckpointEntry { blocks: last.blocks + 8, ..last };
    let one_less = &entries[..entries.len() - 1];
    let twice = [entries.clone(), vec![last]].concat();
    let sibling = one_less.iter().find(|entry| entry.parent == last.parent).unwrap();
    let clashes =
        [CheckpointEntry { name: sibling.name, ..last }, CheckpointEntry { cookie: sibling.cookie, ..last }];
    let replaced = clashes.into_iter().chain([larger]).map(|entry| [one_less, &[entry]].concat());
    for (n, wrong) in [one_less.to_vec(), twice].into_iter().chain(replaced).enumerate() {
        left.put_back(&bench, &encode_whole(&found.head, &found.data, &found.tenants, &wrong));
        bench.open();
        assert_eq!(scanned(&bench), 11, "case {n}");
        assert_eq!(state(&bench), before, "case {n}");
        bench.sound();
        assert_eq!(tree(&bench), tree_before, "case {n}");
        bench.drop_store();
    }
}

#[test]
fn a_checkpoint_of_another_store_or_format_file_is_not_believed() {
    let mut bench = rich();
    let before = tree(&bench);
    let own = Left::by(&mut bench);
    let other = bench.dir.path().join("other");
    open_store(&other, &bench.settings).unwrap().close().unwrap();
    let file = fs::read(other.join(layout::CHECKPOINT)).unwrap();
    let theirs = os::xattr_get(File::open(other.join("data")).unwrap(), MARK, 64).unwrap().unwrap();
    Left(vec![], theirs).put_back(&bench, &file);
    bench.open();
    assert!(scanned(&bench) > 0);
    assert_eq!(tree(&bench), before);
    bench.drop_store();
    // The store's identity is the same, but its superblock file has changed since the checkpoint.
    own.put_back(&bench, &own.0);
    let format = bench.root().join(layout::SUPERBLOCK);
    fs::write(&format, format!("{}\n", fs::read_to_string(&format).unwrap())).unwrap();
    bench.open();
    assert!(scanned(&bench) > 0);
    assert_eq!(tree(&bench), before);
}

#[test]
fn a_checkpoint_from_before_a_removal_is_not_believed() {
    // Remove an existing tenant, a missing one, and all tenants.
    let scopes = [Scope::Tenant(tenant("a")), Scope::Tenant(tenant("ghost")), Scope::Global];
    for scope in scopes {
        let mut bench = rich();
        let before = tree(&bench);
        bench.close().unwrap();
        bench.drop_store();
        let root = StoreRoot::lock(&bench.root()).unwrap();
        root.storage().mark(&scope, Generation(9), 0).unwrap();
        drop(root);
        bench.open();
        let removed = |t: &str| scope.includes_tenant(&tenant(t));
        let left: BTreeMap<_, _> = before.into_iter().filter(|((t, _), _)| !removed(t)).collect();
        assert_eq!(tree(&bench), left, "{scope}");
        assert_eq!(scanned(&bench), left.len() as u64, "{scope}");
        assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
    }
}

#[test]
fn a_removal_that_came_after_the_stop_costs_no_scan() {
    let mut bench = rich();
    let retained = put(&bench, b"retained", b"v").unwrap();
    bench.attributes.set_retention(retained, 3600).unwrap();
    let others: BTreeMap<_, _> = tree(&bench).into_iter().filter(|((of, _), _)| of != "a").collect();
    let usage = bench.index.lock().usage();
    bench.close().unwrap();
    bench.drop_store();
    let pending = [of_tenant("a", 4)];
    let store = open_pending(&bench.root(), &bench.settings, &pending).unwrap();
    assert_eq!((of(&store, "a").len(), scanned(&store)), (0, 0));
    assert_eq!((tree(&store), store.tree.check_index_consistency()), (others, vec![]));
    assert_eq!(store.index.lock().usage(), usage);
    let retained = store.child(default_dir(&store), b"retained").unwrap();
    assert!(store.lifetimes.retention_seconds_left(retained).is_some());
    assert_eq!(status_of(&store, "a").1, "removing");
    let before = state(&store);
    store.close().unwrap();
    drop(store);
    let store = open_pending(&bench.root(), &bench.settings, &pending).unwrap();
    assert_eq!((state(&store), scanned(&store)), (before, 0));
}

/// Stops the store at three points of a removal: once accepted, once its keys left the index, and once applied logically.
#[test]
fn a_stop_during_a_removal_leaves_a_checkpoint_without_the_removed_keys() {
    for stage in ["accepted", "hidden", "in the trash"] {
        let mut bench = rich();
        let others: BTreeMap<_, _> = tree(&bench).into_iter().filter(|((of, _), _)| of != "a").collect();
        let removal = Pending { mode: Mode::Logical, ..of_tenant("a", 4) };
        bench.remover.accept_removal(&removal);
        match stage {
            "accepted" => {}
            "hidden" => {
                _ = bench
                    .remover
                    .drop_tenant_keys_from_index(&bench.tenant_epoch(&tenant("a")).unwrap(), &mut Vec::new())
            }
            _ => bench.remover.remove(&removal).unwrap(),
        }
        let usage = bench.index.lock().usage();
        Left::by(&mut bench);
        let store = open_pending(&bench.root(), &bench.settings, std::slice::from_ref(&removal)).unwrap();
        assert_eq!((scanned(&store), store.index.lock().usage()), (0, usage), "{stage}");
        assert_eq!((tree(&store), store.tree.check_index_consistency()), (others.clone(), vec![]), "{stage}");
        store.remover.remove(&removal).unwrap();
        store.remover.open_scope(&removal.scope, removal.generation).unwrap();
        store.remover.empty_trash().unwrap();
        assert_eq!((tree(&store), store.index.lock().hidden().bytes), (others, 0), "{stage}");
        assert_sound(&store);
    }
}

/// A checkpoint written during a removal lacks keys that are still on the disk.
#[test]
fn a_checkpoint_of_a_removal_is_not_believed_without_that_removal() {
    let mut bench = rich();
    let before = tree(&bench);
    bench.remover.accept_removal(&of_tenant("a", 4));
    Left::by(&mut bench);
    bench.open();
    assert_eq!((scanned(&bench), tree(&bench)), (11, before));
}

#[test]
fn a_hand_over_saves_the_order_before_its_stop() {
    let mut bench = rich();
    bench.recovery.save_state_ahead_of_stop();
    let order = bench.root().join(layout::ORDER);
    let saved = state(&bench);
    let prepared = fs::read(&order).unwrap();
    get(&bench, b"two").unwrap();
    let before = state(&bench);
    bench.recovery.note_next_daemon_follows();
    bench.close_and_reopen();
    assert_eq!((state(&bench), scanned(&bench), fs::read(&order).unwrap()), (before, 0, prepared));
    bench.reopen();
    assert_eq!(state(&bench), saved);
}

/// A stop writes directories' times in parallel. In sequence, each would cost the waiting clients a read of the disk.
#[cfg(feature = "failpoints")]
#[test]
fn a_stop_writes_the_times_of_several_directories_at_once() {
    let bench = Bench::new(StoreSettings::default());
    for name in [b"a", b"b"] {
        let dir = bench.namespace.make_dir(default_dir(&bench), name, owner()).unwrap();
        put_in(&bench, dir, b"key", b"value").unwrap();
    }
    let (arrive, arrivals) = std::sync::mpsc::channel();
    let hold = Arc::new(parking_lot::RwLock::new(()));
    let held = hold.write();
    let passage = Arc::clone(&hold);
    let wait = move || {
        _ = arrive.send(());
        drop(passage.read());
    };
    fail::cfg_callback("checkpoint.times", wait).unwrap();
    let store = Arc::clone(&bench);
    let waiting = std::thread::scope(|threads| {
        threads.spawn(|| store.close().unwrap());
        let waiting =
            (0..2).filter(|_| arrivals.recv_timeout(std::time::Duration::from_secs(30)).is_ok()).count();
        drop(held);
        waiting
    });
    fail::remove("checkpoint.times");
    assert_eq!(waiting, 2);
}

#[test]
fn a_value_that_is_being_edited_costs_no_scan_unless_the_list_of_open_files_is_lost() {
    let has_handles = os::can_open_by_handle();
    for (is_closed_meanwhile, loses_list) in [(false, false), (true, false), (false, true)] {
        let mut bench = rich();
        let id = bench.records.find_key(&tenant("default"), &key(b"one")).unwrap().unwrap();
        let (file, _) = bench.begin_changing_edit(id).unwrap().unwrap();
        bench.close().unwrap();
        assert_eq!(mark(&bench).map(|mark| mark[16..].to_vec()), has_handles.then(|| vec![2]));
        file.set_len(1).unwrap();
        let file = (!is_closed_meanwhile).then_some(file);
        if loses_list && has_handles {
            std::fs::write(bench.root().join("open-files"), "{").unwrap();
        }
        bench.reopen();
        assert_eq!(scanned(&bench) > 0, loses_list || !has_handles);
        assert_eq!(get(&bench, b"one").unwrap(), b"o");
        bench.close_and_reopen();
        assert_eq!(scanned(&bench) > 0, !has_handles && file.is_some());
        drop(file);
        bench.close_and_reopen();
        assert!(!bench.root().join("open-files").exists());
        bench.sound();
    }
}

#[test]
fn nothing_changes_behind_a_checkpoint() {
    let mut bench = rich();
    let mut staged = stage(&bench, default_dir(&bench), b"late", b"late").unwrap();
    bench.close().unwrap();
    let refused = |e: crate::error::Error| assert_eq!(e.kind(), Kind::Busy);
    refused(bench.writer.publish(&mut staged, Writer::Closed).unwrap_err());
    refused(put(&bench, b"new", b"new").unwrap_err());
    refused(bench.namespace.unlink(default_dir(&bench), b"one").unwrap_err());
    refused(bench.namespace.make_dir(default_dir(&bench), b"new", owner()).unwrap_err());
    drop(staged);
    let before = state(&bench);
    bench.evictor.evict_to_percent(0);
    bench.reopen();
    assert_eq!((scanned(&bench), state(&bench)), (0, before));
    bench.sound();
}

#[test]
fn what_somebody_takes_from_a_stopped_store_is_a_miss() {
    let mut bench = rich();
    let left = Left::by(&mut bench);
    fs::remove_file(bench.record(b"one")).unwrap();
    fs::write(bench.record(b"two"), b"longer than it was").unwrap();
    bench.open();
    assert_eq!(scanned(&bench), 0);
    assert_eq!((get(&bench, b"one"), get(&bench, b"two")), (None, None));
    assert_eq!(get(&bench, b"three").unwrap(), b"three");
    bench.sound();
    bench.drop_store();
    // A missing shard, an extra tenant and a missing tenant each force a scan.
    let epoch = bench.root().join("data/t/default/0");
    let take = |_: &Bench| fs::remove_dir_all(epoch.join(&names_in(&epoch)[0]));
    type Change<'a> = Box<dyn Fn(&Bench) -> std::io::Result<()> + 'a>;
    let changes: [Change<'_>; 3] = [
        Box::new(|bench| fs::create_dir(bench.root().join("data/t/more"))),
        Box::new(|bench| fs::remove_dir_all(bench.root().join("data/t/a"))),
        Box::new(take),
    ];
    for (n, change) in changes.iter().enumerate() {
        bench.open();
        bench.close().unwrap();
        bench.drop_store();
        change(&bench).unwrap();
        bench.open();
        let here = records(&bench.root()).len() as u64;
        assert_eq!(scanned(&bench), here, "case {n}");
        bench.sound();
        bench.drop_store();
    }
    // The first checkpoint belongs to an old stop, and is ignored.
    fs::write(checkpoint(&bench), &left.0).unwrap();
    bench.open();
    bench.sound();
}
