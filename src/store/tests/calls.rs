//! Runs each operation many times, with a different one of its disk calls failing each time. Either that call alone
//! fails, or all later calls fail too, as when a disk goes away. Unlike the tests of named fail points, this cannot
//! miss a call.

use std::cell::Cell;
use std::rc::Rc;

use super::*;
use crate::config::Durability;
use crate::os::{RenameHow, SetTime};
use crate::step::at_calls;
use crate::store::values::attributes::change::SetAttr;

/// The errnos to inject, each with whether all later calls fail too.
const FAULTS: [(i32, bool); 4] =
    [(libc::EIO, false), (libc::EROFS, true), (libc::ENOSPC, false), (libc::EDQUOT, false)];

type Tree = BTreeMap<(String, Vec<u8>), Content>;
type Operation = (&'static str, fn(&Arc<Store>) -> Result<()>);

const OPERATIONS: [Operation; 25] = [
    ("create", |s| put(s, b"new", &[9; 10_000]).map(drop)),
    ("replace", |s| put(s, b"k", &[9; 10_000]).map(drop)),
    ("replace a record that needs a block for its metadata", |s| put(s, &long(b'L'), b"new").map(drop)),
    ("make a directory", |s| s.namespace.make_dir(default_dir(s), b"new", owner()).map(drop)),
    ("remove a directory", |s| s.namespace.remove_dir(default_dir(s), b"empty")),
    ("make a link", |s| s.namespace.make_symlink(default_dir(s), b"new", b"k", owner()).map(drop)),
    ("unlink", |s| s.namespace.unlink(default_dir(s), b"k")),
    ("rename over another", |s| rename(s, b"k", b"target", RenameHow::Replace)),
    ("rename", |s| rename(s, b"k", b"new", RenameHow::Replace)),
    ("rename by a copy", |s| rename(s, &longest(b'L'), &longest(b'M'), RenameHow::Replace)),
    ("exchange", |s| rename(s, b"k", b"target", RenameHow::Exchange)),
    ("rename a directory", |s| rename(s, b"full", b"new", RenameHow::Replace)),
    ("rename a directory over another", |s| rename(s, b"implied", b"empty", RenameHow::Replace)),
    ("rename a directory with a long key", |s| rename(s, &[b'L'; 1000], &[b'N'; 1000], RenameHow::Replace)),
    ("exchange directories", |s| rename(s, b"implied", b"empty", RenameHow::Exchange)),
    ("exchange a value and a directory", |s| rename(s, b"k", b"implied", RenameHow::Exchange)),
    ("edit", |s| {
        let id = s.child(default_dir(s), b"k").unwrap();
        let (file, attr) = s.begin_changing_edit(id)?.unwrap();
        std::os::unix::fs::FileExt::write_all_at(&*file, b"more", attr.size_bytes).unwrap();
        s.editor.end_edit(id, &file)
    }),
    ("truncate", |s| s.editor.truncate(s.child(default_dir(s), b"k").unwrap(), 3)),
    ("change the mode", |s| s.attributes.set_attr(s.child(default_dir(s), b"k").unwrap(), &PRIVATE)),
    ("change the mode of a directory without a record", |s| {
        s.attributes.set_attr(s.child(default_dir(s), b"implied").unwrap(), &PRIVATE)
    }),
    ("pin", |s| s.attributes.set_pinned(s.child(default_dir(s), b"k").unwrap(), true)),
    ("make a tenant", |s| s.make_own_tenant(b"new", 0o755).map(drop)),
    ("remove a tenant", |s| s.tenants.remove_tenant(b"nobody")),
    ("look", |s| s.tree.attr(s.child(default_dir(s), b"k").unwrap()).map(drop)),
    ("open", |s| {
        s.reader.open_value(s.child(default_dir(s), b"k").unwrap(), None, ReadFrom::PageCache).map(drop)
    }),
];

const PRIVATE: SetAttr =
    SetAttr { mode: Some(0o600), uid: None, gid: None, atime: SetTime::Keep, mtime: SetTime::Keep };

/// Returns a key so long that a record needs an extra block when its attribute holds two such keys, as during a rename.
fn long(letter: u8) -> Vec<u8> {
    vec![letter; 150]
}

/// Returns a key so long that two of them do not fit in one record's attribute.
fn longest(letter: u8) -> Vec<u8> {
    [vec![letter; 1000], vec![letter; 1000], vec![letter; 1000]].join(&b'/')
}

fn rename(store: &Arc<Store>, from: &[u8], to: &[u8], how: RenameHow) -> Result<()> {
    let from = place(store, from);
    let to = place(store, to);
    store.namespace.rename((from.0, &from.1), (to.0, &to.1), how, None).map(drop)
}

/// Returns the parent directory and the last name of `key`. Its directories must exist.
fn place(store: &Store, key: &[u8]) -> (NodeId, Vec<u8>) {
    let mut parts: Vec<&[u8]> = key.split(|b| *b == b'/').collect();
    let name = parts.pop().unwrap().to_vec();
    let below = |dir, part: &&[u8]| store.child(dir, part).unwrap();
    (parts.iter().fold(default_dir(store), below), name)
}

/// A constructor of an empty store, on a disk or in tmpfs. Making stores takes most of these tests' time, above all on a
/// disk. So each operation meets one kind of fault on the disk, and most meet the other kinds in tmpfs.
type Medium = fn(StoreSettings) -> Bench;

/// Which keys a test's store has besides the few short ones.
#[derive(Clone, Copy)]
struct Extras {
    long_keys: bool,
    directories: bool,
}

impl Extras {
    const ALL: Extras = Extras { long_keys: true, directories: true };

    fn needed_by((name, _): Operation) -> Extras {
        let long_keys = ["block", "copy", "long"].iter().any(|word| name.contains(word));
        Extras { long_keys, directories: name.contains("director") && !long_keys }
    }
}

fn rig(medium: Medium, durability: Durability, extras: Extras) -> Bench {
    let bench = medium(StoreSettings { durability, evicts: false, ..StoreSettings::default() });
    let dir = default_dir(&bench);
    put(&bench, b"k", b"the old value").unwrap();
    put(&bench, b"target", b"what stood at the target").unwrap();
    bench.make_own_tenant(b"nobody", 0o755).unwrap();
    if extras.long_keys {
        put(&bench, &long(b'L'), b"the old value").unwrap();
        for letter in *b"LM" {
            let top = bench.namespace.make_dir(dir, &[letter; 1000], owner()).unwrap();
            bench.namespace.make_dir(top, &[letter; 1000], owner()).unwrap();
        }
        let (at, name) = place(&bench, &longest(b'L'));
        put_in(&bench, at, &name, b"the old value").unwrap();
    }
    if extras.directories {
        bench.namespace.make_dir(dir, b"empty", owner()).unwrap();
        let implied = bench.namespace.make_dir(dir, b"implied", owner()).unwrap();
        put_in(&bench, implied, b"k", b"below").unwrap();
        let full = bench.namespace.make_dir(dir, b"full", owner()).unwrap();
        let inner = bench.namespace.make_dir(full, b"inner", owner()).unwrap();
        put_in(&bench, inner, b"k", &[7; 5000]).unwrap();
    }
    bench
}

/// Runs `work` with its `nth` disk call on this thread failing. Also returns the number of calls made.
fn failing<T>(nth: usize, (errno, for_good): (i32, bool), work: impl FnOnce() -> T) -> (T, usize) {
    let calls = Rc::new(Cell::new(0));
    let seen = Rc::clone(&calls);
    at_calls(Some(Box::new(move |_| {
        let n = seen.replace(seen.get() + 1);
        (n == nth || for_good && n > nth).then_some(errno)
    })));
    let done = work();
    at_calls(None);
    (done, calls.get())
}

/// Returns the tree that `operation` produces when nothing fails.
fn outcome(operation: Operation, durability: Durability, extras: Extras) -> Tree {
    let bench = rig(Bench::in_memory, durability, extras);
    operation.1(&bench).unwrap_or_else(|e| panic!("{}: {e}", operation.0));
    tree(&bench)
}

/// Describes everything that is inconsistent after an operation met an error. With `restart`, also restarts the store
/// and checks it again.
fn wrong(bench: &mut Bench, done: &Result<()>, before: &Tree, after: &Tree, restart: bool) -> Vec<String> {
    // A value whose own sync fails may have lost data. The next check of the disk deletes it.
    let health = bench.disk.health();
    let mut after = after.clone();
    if (health.has_ever_failed() || !health.damaged_values().is_empty()) && done.is_err() {
        while health.is_failed()
            || health.has_unresolved_writeback_loss()
            || !health.damaged_values().is_empty()
        {
            bench.disk_check.check_disk(false);
        }
        after.remove(&("default".to_owned(), b"k".to_vec()));
    }
    let after = &after;
    // Finish renaming the records below renamed directories, as the store's background thread would.
    bench.mover.advance_all_directory_renames(usize::MAX, Turn::endless());
    // Sample the usage before reading the tree: reading a key corrects its counted size, which would hide a miscount.
    let used = bench.quotas.usage(None).0;
    let on_disk = disk_bytes(bench.path());
    let mut wrong = bench.tree.check_index_consistency();
    let now = tree(bench);
    // A rename that copies the value leaves both the old and the new key, if it cannot delete the old key.
    let both = || before.iter().chain(after).map(|(k, v)| (k.clone(), v.clone())).collect::<Tree>();
    if now != *after && (done.is_ok() || now != *before && now != both()) {
        let lost = before.keys().filter(|key| !now.contains_key(*key));
        let lost: Vec<_> = lost.map(|(_, key)| key[..key.len().min(8)].escape_ascii().to_string()).collect();
        wrong.push(format!("neither the old state nor the new one; gone: {lost:?}"));
    }
    if used != on_disk {
        wrong.push(format!("{used} bytes are counted, and the disk has {on_disk}"));
    }
    if restart || now != *before {
        bench.reopen();
        if tree(bench) != now {
            wrong.push("a restart brings another state".to_owned());
        }
        bench.mover.advance_all_directory_renames(usize::MAX, Turn::endless());
        bench.sound();
    }
    wrong
}

fn sweep(durability: Durability, faults: &[(i32, bool)], extras_for: fn(Operation) -> Extras) {
    // Run without background threads and check the disk here, since the checking thread sleeps a second after each error.
    crate::step::set_single_threaded(true);
    let mut all = Vec::new();
    for operation in OPERATIONS {
        let extras = extras_for(operation);
        let after = outcome(operation, durability, extras);
        for &fault in faults {
            // Only on a disk do long keys take a block of their own, or overflow an attribute.
            let has_long_keys = Extras::needed_by(operation).long_keys;
            let medium =
                if has_long_keys || durability == Durability::Rename { Bench::new } else { Bench::in_memory };
            let mut bench = rig(medium, durability, extras);
            let before = tree(&bench);
            for nth in 0.. {
                let (done, calls) = failing(nth, fault, || operation.1(&bench));
                let is_over = nth >= calls;
                let found = wrong(&mut bench, &done, &before, &after, is_over);
                let at = format!("{}, call {nth} of {calls} with {fault:?}: {done:?}", operation.0);
                all.extend(found.iter().map(|what| format!("{at}: {what}")));
                if is_over {
                    // `nth` is past the operation's last disk call, so no error was injected in this round. The
                    // operation must succeed, whatever the earlier, failed rounds left behind.
                    assert!(done.is_ok(), "{at}");
                    break;
                }
                if !found.is_empty() || tree(&bench) != before {
                    drop(bench);
                    bench = rig(medium, durability, extras);
                }
            }
        }
    }
    crate::step::set_single_threaded(false);
    assert!(all.is_empty(), "{durability:?}:\n{}", all.join("\n"));
}

#[test]
fn an_error_at_any_call_leaves_the_old_state_or_the_new_one() {
    sweep(Durability::Rename, &FAULTS[..1], |_| Extras::ALL);
}

#[test]
fn an_error_at_any_call_leaves_the_old_state_or_the_new_one_where_all_is_synced() {
    sweep(Durability::Fsync, &FAULTS, Extras::needed_by);
}

/// Like [`rig`], but syncs all values to the disk. A failed sync of the filesystem would delete the unsynced ones.
fn synced_rig(medium: Medium) -> Bench {
    let bench = rig(medium, Durability::Rename, Extras::ALL);
    bench.horizon.sync_filesystem_and_save_time().unwrap();
    bench
}

#[test]
fn an_error_at_any_call_of_a_stop_leaves_no_wrong_checkpoint() {
    for nth in 0.. {
        let mut bench = synced_rig(Bench::new);
        let before = tree(&bench);
        let (closed, calls) = failing(nth, FAULTS[0], || bench.close());
        bench.reopen();
        assert!(tree(&bench) == before, "call {nth} of {calls}: {closed:?}");
        bench.sound();
        if nth >= calls {
            break;
        }
    }
}

/// A failed start loses nothing, and a successful one serves every key.
#[test]
fn an_error_at_any_call_of_a_start_or_a_stop_loses_nothing() {
    for fault in FAULTS {
        for nth in 0.. {
            let mut bench = synced_rig(if fault == FAULTS[0] { Bench::new } else { Bench::in_memory });
            let before = tree(&bench);
            // Every second round starts from a checkpoint, and every third has a failing stop.
            let (_, stop_calls) = if nth % 3 == 2 {
                failing(nth, fault, || bench.close())
            } else {
                (bench.close(), usize::MAX)
            };
            if nth % 2 == 1 {
                std::fs::remove_file(bench.root().join("checkpoint")).ok();
            }
            bench.drop_store();
            let root = bench.root();
            let settings = bench.settings.clone();
            let (opened, calls) = failing(nth, fault, || open_store(&root, &settings));
            let what = format!("call {nth} of {calls} with {fault:?}: {:?}", opened.as_ref().err());
            if let Ok(store) = &opened {
                assert_eq!(tree(store), before, "{what}");
            }
            let over = nth >= calls && nth >= stop_calls.min(calls);
            drop(opened);
            bench.reopen();
            assert_eq!(tree(&bench), before, "{what}");
            bench.sound();
            if over {
                break;
            }
        }
    }
}
