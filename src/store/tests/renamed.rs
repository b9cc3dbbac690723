//! Tests of directory renames: at every moment, each key exists under exactly one name.

use std::cell::Cell;
use std::process::Command;

use fail::FailScenario;

use super::fsck::{LOOK, REPAIR, checked};
use super::removal::of_tenant;
use super::*;
use crate::error::assert_refused;
use crate::format::renamed_directory::{DirectoryRename, MAX_BYTES, Target, XATTR};
use crate::os::RenameHow;
use crate::step::at_calls;
use crate::store::service::recovery::fsck::FsckIssue;

type Tree = BTreeMap<(String, Vec<u8>), Content>;

/// Builds a store with the empty directory `to`, and `from`, which holds a value, a symlink and a
/// subdirectory with a value.
fn rig() -> Bench {
    let bench = Bench::new(StoreSettings::default());
    let [from, _] = [&b"from"[..], b"to"]
        .map(|name| bench.namespace.make_dir(default_dir(&bench), name, owner()).unwrap());
    let inner = bench.namespace.make_dir(from, b"inner", owner()).unwrap();
    put_in(&bench, from, b"k", b"value").unwrap();
    put_in(&bench, inner, b"k", &[7; 5000]).unwrap();
    bench.namespace.make_symlink(from, b"link", b"k", owner()).unwrap();
    bench
}

fn rename(store: &Arc<Store>, from: &[u8], to: &[u8]) -> Result<()> {
    let top = default_dir(store);
    store.namespace.rename((top, from), (top, to), RenameHow::Replace, None).map(drop)
}

fn dir(store: &Store, name: &[u8]) -> NodeId {
    store.child(default_dir(store), name).unwrap()
}

fn is_settled(store: &Store) -> bool {
    !store.tenant_epoch(&Tenant::default_tenant()).unwrap().relocation.has_unfinished_directory_rename()
}

/// Extends `rig` with the value `value` and the directory `other`, which shares an entry name with `from`.
fn exchange_rig() -> Bench {
    let bench = rig();
    let other = bench.namespace.make_dir(default_dir(&bench), b"other", owner()).unwrap();
    put_in(&bench, other, b"k", b"the other value").unwrap();
    put(&bench, b"value", b"no directory").unwrap();
    bench
}

fn exchange(store: &Arc<Store>, other: &[u8]) -> Result<()> {
    let top = default_dir(store);
    store.namespace.rename((top, other), (top, b"from"), RenameHow::Exchange, None).map(drop)
}

/// Returns `tree` with each `(from, to)` rename in `names` applied.
fn moved(tree: &Tree, names: &[(&[u8], &[u8])]) -> Tree {
    let now = |path: &[u8]| {
        let new = names.iter().find_map(|(from, to)| key(path).renamed(&key(from), &key(to)).unwrap());
        new.map_or(path.to_vec(), |k| k.as_bytes().to_vec())
    };
    tree.iter().map(|((tenant, path), found)| ((tenant.clone(), now(path)), found.clone())).collect()
}

fn renamed(tree: &Tree) -> Tree {
    moved(tree, &[(b"from", b"to")])
}

fn exchanged(tree: &Tree, other: &[u8]) -> Tree {
    moved(tree, &[(b"from", other), (other, b"from")])
}

/// Simulates a crash before each disk call of `change` by copying the store. Asserts that each copy opens with either
/// the old tree or `after`.
fn sweep_crashes(bench: &Bench, change: impl FnOnce() -> Result<()>, after: &Tree) {
    // Stop the background thread, which would move some of the records itself.
    bench.stop_periodic_threads();
    let before = tree(bench);
    let copies = tempfile::tempdir().unwrap();
    let calls = std::rc::Rc::new(Cell::new(0));
    let from = bench.root();
    let to = copies.path().to_owned();
    let count = std::rc::Rc::clone(&calls);
    at_calls(Some(Box::new(move |call: &str| {
        if ["open", "stat", "statfs", "getxattr"].contains(&call) {
            // This call changes nothing on disk, so skip the copy: the copy at the next call captures the same state.
            return None;
        }
        let to = to.join(count.replace(count.get() + 1).to_string());
        let done = Command::new("cp").arg("-a").arg("--sparse=never").args([&from, &to]).status();
        assert!(done.unwrap().success());
        None
    })));
    change().unwrap();
    at_calls(None);
    assert!(is_settled(bench));
    assert_eq!(tree(bench), *after);
    let mut outcomes = Vec::new();
    for nth in (0..calls.get()).flat_map(|nth: usize| [nth; 2]) {
        let store = open_when_free(&copies.path().join(nth.to_string()), &bench.settings).unwrap();
        let found = tree(&store);
        assert!(found == before || found == *after, "call {nth} leaves {:?}", found.keys());
        outcomes.push(found == *after);
        while !is_settled(&store) {
            store
                .mover
                .move_renamed_records(&store.tenant_epoch(&Tenant::default_tenant()).unwrap(), usize::MAX)
                .unwrap();
        }
        assert_eq!(tree(&store), found, "call {nth}");
        assert_sound(&store);
        assert_eq!(store.counters.quarantined.load(std::sync::atomic::Ordering::Relaxed), 0, "call {nth}");
    }
    outcomes.dedup();
    assert_eq!(outcomes, [false, true], "one call commits it");
}

#[test]
fn a_crash_at_any_call_leaves_a_directory_under_one_name_with_all_that_is_in_it() {
    let bench = rig();
    sweep_crashes(&bench, || rename(&bench, b"from", b"to"), &renamed(&tree(&bench)));
}

#[test]
fn a_crash_at_any_call_leaves_a_directory_exchanged_or_not() {
    for other in [b"other", b"value"] {
        let bench = exchange_rig();
        sweep_crashes(&bench, || exchange(&bench, other), &exchanged(&tree(&bench), other));
    }
}

/// Interrupts an exchange of two directories after each possible number of record moves. Midway, the file named by a
/// key's digest may belong to the other directory, yet the key must still lead to its own value.
#[test]
fn at_every_step_of_an_exchange_a_key_leads_to_its_own_record() {
    for steps in 0..12 {
        let mut bench = exchange_rig();
        let _scenario = FailScenario::setup();
        let mut expected = exchanged(&tree(&bench), b"other");
        fail::cfg("rename.follow", &format!("{steps}*off->return")).unwrap();
        // An exchange has three phases: the five records of `from` move aside, the two of `other` move, and then the
        // five move again. That makes twelve steps.
        let top = default_dir(&bench);
        bench.namespace.rename((top, b"from"), (top, b"other"), RenameHow::Exchange, None).unwrap();
        assert!(!is_settled(&bench));
        assert_eq!(tree(&bench), expected, "{steps}");
        let from = dir(&bench, b"from");
        let other = dir(&bench, b"other");
        let id = bench.child(other, b"k").unwrap();
        assert_eq!(bench.tree.attr(id).unwrap().unwrap().attr.size_bytes, 5);
        let it = bench.tree.tenant_key_and_record_location(id).unwrap();
        let file = bench.root().join(it.shards.canonical_path(&it.tenant, it.epoch, it.digest));
        assert_eq!(std::fs::read(file).unwrap(), b"value");
        // The first two of the three phases take seven steps. Until they are over, a put in the exchanged directory
        // must fail.
        if steps <= 7 {
            assert_refused(put_in(&bench, other, b"k", b"must wait"), "injected at rename.follow");
        }
        bench.editor.truncate(id, 2).unwrap();
        bench.namespace.unlink(from, b"k").unwrap();
        let path = |path: &[u8]| ("default".to_owned(), path.to_vec());
        expected.insert(path(b"other/k"), Content::Value { bytes: b"va".to_vec(), pinned: false });
        expected.remove(&path(b"from/k"));
        assert_eq!(tree(&bench), expected, "{steps}");
        bench.close_and_reopen();
        assert!(bench.run_state.is_from_checkpoint() && !is_settled(&bench));
        assert_eq!(tree(&bench), expected, "{steps}, after a stop");
        bench.reopen();
        assert_eq!(tree(&bench), expected, "{steps}, after a crash");
        fail::remove("rename.follow");
        bench.close_and_reopen();
        assert!(is_settled(&bench));
        assert_eq!(tree(&bench), expected, "{steps}, settled");
        bench.sound();
    }
}

/// While the records of a renamed directory cannot be moved to their new keys, they are still served, changed and
/// deleted where they are, and their old names cannot be reused.
#[test]
fn a_stat_keeps_the_charge_for_a_copy_that_a_rename_has_left() {
    let bench = rig();
    let _scenario = FailScenario::setup();
    bench.stop_periodic_threads();
    fail::cfg("rename.follow", "return").unwrap();
    rename(&bench, b"from", b"to").unwrap();
    let id = bench.child(dir(&bench, b"to"), b"k").unwrap();
    let (tenant_epoch, place) = bench.records.tenant_epoch_and_record_path(id).unwrap();
    let counted = || bench.index.lock().counted_bytes(id);
    let own_bytes = counted();
    assert!(bench.index.lock().charge_for_obsolete_record(id, &place, &place.key, 80).unwrap());
    assert_eq!(counted(), own_bytes + 80 * 512);
    bench.tree.attr(id).unwrap().unwrap();
    assert_eq!(counted(), own_bytes + 80 * 512);
    bench.records.delete_rename_leftover_record(&tenant_epoch, &place).unwrap();
    assert_eq!(counted(), own_bytes);
}

#[test]
fn records_that_have_yet_to_follow_are_as_good_as_others() {
    let mut bench = rig();
    let _scenario = FailScenario::setup();
    let mut expected = renamed(&tree(&bench));
    fail::cfg("rename.follow", "return").unwrap();
    rename(&bench, b"from", b"to").unwrap();
    assert_eq!(tree(&bench), expected);
    let to = dir(&bench, b"to");
    let id = bench.child(to, b"k").unwrap();
    bench.attributes.set_pinned(id, true).unwrap();
    bench.editor.truncate(id, 2).unwrap();
    bench.namespace.unlink(to, b"link").unwrap();
    let path = |path: &[u8]| ("default".to_owned(), path.to_vec());
    expected.insert(path(b"to/k"), Content::Value { bytes: b"va".to_vec(), pinned: true });
    expected.remove(&path(b"to/link"));
    assert_eq!(tree(&bench), expected);
    // The old names cannot be reused, and a record that has not moved yet cannot be replaced.
    assert_refused(
        bench.namespace.make_dir(default_dir(&bench), b"from", owner()),
        "injected at rename.follow",
    );
    assert_refused(put_in(&bench, to, b"k", b"new"), "injected at rename.follow");
    assert_refused(rename(&bench, b"to", b"third"), "injected at rename.follow");
    assert_eq!(tree(&bench), expected);
    bench.reopen();
    assert_eq!(tree(&bench), expected, "after a crash");
    bench.close_and_reopen();
    assert_eq!(tree(&bench), expected, "after a stop");
    assert!(!is_settled(&bench));
    fail::remove("rename.follow");
    rename(&bench, b"to", b"from").unwrap();
    assert!(is_settled(&bench));
    put_in(&bench, dir(&bench, b"from"), b"k", b"new").unwrap();
    bench.namespace.make_dir(default_dir(&bench), b"to", owner()).unwrap();
    bench.sound();
    bench.reopen();
    assert_eq!(get(&bench, b"from/k").unwrap(), b"new");
    assert_eq!(get(&bench, b"from/inner/k").unwrap(), [7; 5000]);
    assert_eq!(get(&bench, b"to/k"), None);
    bench.sound();
}

/// The rename leaves most records for a background thread to move, while keys are deleted and rewritten.
#[test]
fn a_large_directory_is_renamed_while_it_is_used() {
    const KEYS: usize = 3000;
    let mut bench = Bench::in_memory(StoreSettings::default());
    let from = bench.namespace.make_dir(default_dir(&bench), b"from", owner()).unwrap();
    let name = |n: usize| format!("{n:05}").into_bytes();
    for n in 0..KEYS {
        put_in(&bench, from, &name(n), &name(n)).unwrap();
    }
    rename(&bench, b"from", b"to").unwrap();
    for n in (0..KEYS).step_by(3) {
        bench.namespace.unlink(from, &name(n)).unwrap();
        put_in(&bench, from, &name(n + 1), b"new").unwrap();
    }
    let found = tree(&bench);
    for n in 0..KEYS {
        let value = get(&bench, &[&b"to/"[..], &name(n)].concat());
        let expected = [None, Some(b"new".to_vec()), Some(name(n))][n % 3].clone();
        assert_eq!(value, expected, "{n}");
    }
    bench.reopen();
    assert_eq!(tree(&bench), found);
    bench.close_and_reopen();
    assert_eq!(tree(&bench), found);
    bench.mover.advance_all_directory_renames(usize::MAX, Turn::endless());
    assert!(is_settled(&bench));
    assert_eq!(tree(&bench), found);
    bench.sound();
}

#[test]
fn a_directory_with_keys_that_no_path_spells_keeps_its_name() {
    let bench = rig();
    put_in(&bench, bench.tree.pathless_dir(&Tenant::default_tenant()).unwrap(), b"from//k", b"apart")
        .unwrap();
    let before = tree(&bench);
    assert_eq!(rename(&bench, b"from", b"new").unwrap_err().kind(), Kind::CrossTenant);
    assert_eq!(rename(&bench, b"from", b"from").map_err(|e| e.kind()), Ok(()));
    assert_eq!(tree(&bench), before);
    bench.sound();
}

fn clear(store: &Store) {
    let removal = of_tenant("default", 1);
    store.remover.remove(&removal).unwrap();
    store.remover.open_scope(&removal.scope, removal.generation).unwrap();
}

fn noted(store: &Store) -> Option<Vec<u8>> {
    let tenant_epoch = store.tenant_epoch(&Tenant::default_tenant()).unwrap();
    tenant_epoch.dir.with(|dir| os::xattr_get(dir, XATTR, MAX_BYTES)).unwrap()
}

/// Records an unfinished directory rename in the epoch directory's attribute as older releases did, without naming the
/// epoch.
fn note_without_epoch(store: &Store, target: Target, moves_done: u8) {
    let rename = DirectoryRename { from: key(b"from"), to: key(b"to"), target, moves_done };
    let tenant_epoch = store.tenant_epoch(&Tenant::default_tenant()).unwrap();
    tenant_epoch.dir.with(|dir| os::xattr_set(dir, XATTR, &rename.encode(), os::XattrMode::Set)).unwrap();
}

fn fill_both(store: &Arc<Store>) {
    for name in [&b"from"[..], b"to"] {
        let dir = store.namespace.make_dir(default_dir(store), name, owner()).unwrap();
        put_in(store, dir, b"k", name).unwrap();
    }
}

#[test]
fn a_removal_on_a_full_disk_takes_the_pending_rename_along() {
    let bench = rig();
    let _scenario = FailScenario::setup();
    fail::cfg("rename.follow", "return(enospc)").unwrap();
    fail::cfg("removal.trash", "return(enospc)").unwrap();
    rename(&bench, b"from", b"to").unwrap();
    assert!(noted(&bench).is_some());
    clear(&bench);
    assert_eq!(noted(&bench), None);
}

#[test]
fn a_rename_that_an_older_release_left_behind_is_found_and_not_applied() {
    let exchanges = (0..3).map(|moves_done| (Target::ExchangedDirectory, moves_done));
    for (target, moves_done) in exchanges.chain([(Target::Replaced, 0), (Target::ExchangedValue, 0)]) {
        for options in [LOOK, REPAIR] {
            let mut bench = Bench::new(StoreSettings::default());
            clear(&bench);
            note_without_epoch(&bench, target, moves_done);
            fill_both(&bench);
            let expected = tree(&bench);
            bench.drop_store();
            let found: Vec<_> = checked(&bench, options).1.iter().map(|f| (f.what, f.repaired)).collect();
            assert_eq!(found, [(FsckIssue::Rename, options.repair)], "{target:?} {moves_done}");
            assert_eq!(checked(&bench, LOOK).1.is_empty(), options.repair);
            bench.open();
            assert_eq!((tree(&bench), noted(&bench)), (expected, None), "{target:?} {moves_done}");
        }
    }
}

#[test]
fn a_rename_that_an_older_release_began_after_a_removal_is_finished() {
    // An exchange takes six steps: each of the two records of `from` moves twice, and the two of `to` once.
    for steps in 1..6 {
        let mut bench = Bench::new(StoreSettings::default());
        let _scenario = FailScenario::setup();
        clear(&bench);
        fill_both(&bench);
        let top = default_dir(&bench);
        let expected = exchanged(&tree(&bench), b"to");
        fail::cfg("rename.follow", &format!("{steps}*off->return")).unwrap();
        bench.namespace.rename((top, b"from"), (top, b"to"), RenameHow::Exchange, None).unwrap();
        note_without_epoch(&bench, Target::ExchangedDirectory, steps / 2);
        // Update the epoch directory's mtime, as creating a shard would. The timestamps then no longer show that the
        // rename belongs to this epoch, so the start must tell that from the records.
        let tenant_epoch = bench.tenant_epoch(&Tenant::default_tenant()).unwrap();
        tenant_epoch.dir.with(|dir| os::set_times(dir, os::SetTime::Keep, os::SetTime::Now)).unwrap();
        bench.drop_store();
        assert!(checked(&bench, LOOK).1.iter().all(|f| f.what != FsckIssue::Rename), "{steps}");
        bench.open();
        assert_eq!(tree(&bench), expected, "{steps}");
    }
}
