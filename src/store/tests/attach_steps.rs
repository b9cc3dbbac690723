//! Injects errors and crashes at each fail point of a start, a replacement and a removal with an attached Mooncake
//! directory, and of a migration, which copies a value from there into the store.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use fail::FailScenario;

use super::attach::{attaching, files, get_of, id_of, sound_with, status, written};
use super::legacy_tree::Written;
use super::removal::{global, of, of_tenant};
use super::*;
use crate::config::Durability;
use crate::format::legacy::StorageKey;
use crate::store::mooncake::entry::Layout;

struct Rig {
    bench: Bench,
    dir: Written,
    _scenario: FailScenario<'static>,
}

fn rig(durability: Durability) -> Rig {
    let dir = written();
    let bench = Bench::new(StoreSettings { durability, ..attaching(dir.path(), &[]) });
    Rig { bench, dir, _scenario: FailScenario::setup() }
}

const DURABILITIES: [Durability; 2] = [Durability::Rename, Durability::Fsync];
/// The fail points before the new record is visible, when an attached value is migrated into the store.
const BEFORE: [&str; 3] = ["migrate.stage", "migrate.reserve", "migrate.rename"];
/// The fail points of a migration at which the new record is served but the legacy file still exists.
const BETWEEN: [&str; 3] = ["migrate.renamed", "retire.begin", "retire.unlink"];

fn append(store: &Store, value: &[u8]) -> Result<()> {
    let id = id_of(store, "a", b"one");
    let (file, attr) = store.begin_changing_edit(id)?.unwrap();
    std::os::unix::fs::FileExt::write_all_at(&*file, value, attr.size_bytes).unwrap();
    store.editor.end_edit(id, &file)
}

/// If a migration fails before its rename, the legacy file remains the only copy of the value, and staging is left
/// empty.
#[test]
fn a_failure_before_the_rename_leaves_the_legacy_record() {
    for durability in DURABILITIES {
        for step in BEFORE {
            let mut rig = rig(durability);
            let before = files(rig.dir.path());
            fail::cfg(step, "return").unwrap();
            let e = append(&rig.bench, b"+").expect_err(step);
            assert!(e.to_string().contains(step), "{step}: {e}");
            assert_eq!(files(rig.dir.path()), before, "{step}");
            assert_eq!(get_of(&rig.bench, "a", b"one").unwrap(), b"first", "{step}");
            assert_eq!((status(&rig.bench).records, status(&rig.bench).shadows), (3, 0), "{step}");
            sound_with(&rig.bench, &before);
            fail::remove(step);
            append(&rig.bench, b"+").expect(step);
            rig.bench.reopen();
            assert_eq!(get_of(&rig.bench, "a", b"one").unwrap(), b"first+", "{step}");
            sound_with(&rig.bench, &files(rig.dir.path()));
        }
    }
}

/// After a migration's rename, the new record is served. If the old Mooncake file cannot be unlinked, it stays counted
/// until a rewrite, a rename, an eviction, an unlink or the next start deletes it.
#[test]
fn a_legacy_file_that_stays_is_counted_and_retried() {
    type Retry = fn(&mut Rig) -> Option<&'static [u8]>;
    let retries: [(&str, Retry); 5] = [
        ("start", |r| {
            r.bench.reopen();
            Some(b"first+")
        }),
        ("rewrite", |r| {
            let at = r.bench.tree.tenant_node(&tenant("a")).unwrap();
            put_in(&r.bench, at, b"one", b"third").unwrap();
            Some(b"third")
        }),
        ("unlink", |r| {
            let at = r.bench.tree.tenant_node(&tenant("a")).unwrap();
            r.bench.namespace.unlink(at, b"one").unwrap();
            None
        }),
        ("rename", |r| {
            let at = r.bench.tree.tenant_node(&tenant("a")).unwrap();
            r.bench
                .namespace
                .rename((at, b"one"), (at, b"elsewhere"), crate::os::RenameHow::Replace, None)
                .unwrap();
            assert_eq!(get_of(&r.bench, "a", b"elsewhere").unwrap(), b"first+");
            None
        }),
        ("eviction", |r| {
            r.bench.evictor.evict_down_to(0);
            assert_eq!(r.bench.quotas.usage(None), (0, 0, r.bench.quotas.quota_bytes()));
            None
        }),
    ];
    for step in BETWEEN {
        for (what, retry) in retries {
            let mut rig = rig(Durability::Rename);
            let before = files(rig.dir.path());
            fail::cfg(step, "return").unwrap();
            let edited = append(&rig.bench, b"+");
            if step == "migrate.renamed" {
                edited.unwrap_err();
                append(&rig.bench, b"+").unwrap();
            } else {
                edited.expect("the record counts, whatever becomes of the file");
                assert_eq!(status(&rig.bench).failed_retirements, 1);
                assert!(rig.bench.reporter.status().last_error.unwrap().contains(step));
            }
            assert_eq!(files(rig.dir.path()), before, "{step}");
            assert_eq!(get_of(&rig.bench, "a", b"one").unwrap(), b"first+", "{step}");
            assert_eq!((status(&rig.bench).records, status(&rig.bench).shadows), (2, 1), "{step}");
            sound_with(&rig.bench, &before);
            if step == "retire.unlink" {
                // Unlinking the key must fail while its legacy file cannot be deleted, because the older legacy value
                // would reappear.
                let at = rig.bench.tree.tenant_node(&tenant("a")).unwrap();
                rig.bench.namespace.unlink(at, b"one").unwrap_err();
                rig.bench
                    .evictor
                    .evict(id_of(&rig.bench, "a", b"one"), crate::store::counters::Reason::Command)
                    .unwrap_err();
                assert_eq!(get_of(&rig.bench, "a", b"one").unwrap(), b"first+");
            }
            fail::remove(step);
            let expected = retry(&mut rig);
            for _ in 0..2 {
                assert_eq!(get_of(&rig.bench, "a", b"one").as_deref(), expected, "{step}, {what}");
                assert_eq!(status(&rig.bench).shadows, 0, "{step}, {what}");
                let left = files(rig.dir.path());
                assert!(left.len() < before.len());
                sound_with(&rig.bench, &left);
                rig.bench.reopen();
            }
        }
    }
}

/// If a replacement fails before its rename, the attached value is still served. If it fails later, the new value is.
#[test]
fn a_replacement_that_fails_leaves_the_old_value_or_the_new_one() {
    let steps = [
        ("publish.metadata", b"first".as_slice()),
        ("publish.rename", b"first"),
        ("publish.renamed", b"second"),
        ("retire.unlink", b"second"),
    ];
    for (step, expected) in steps {
        let mut rig = rig(Durability::Rename);
        let before = files(rig.dir.path());
        fail::cfg(step, "return").unwrap();
        let at = rig.bench.tree.tenant_node(&tenant("a")).unwrap();
        assert_eq!(put_in(&rig.bench, at, b"one", b"second").is_ok(), step == "retire.unlink", "{step}");
        assert_eq!(get_of(&rig.bench, "a", b"one").unwrap(), expected, "{step}");
        assert_eq!(files(rig.dir.path()), before, "{step}");
        sound_with(&rig.bench, &before);
        fail::remove(step);
        for _ in 0..2 {
            rig.bench.reopen();
            assert_eq!(get_of(&rig.bench, "a", b"one").unwrap(), expected, "{step}");
            sound_with(&rig.bench, &files(rig.dir.path()));
        }
        assert_eq!(files(rig.dir.path()).len(), if expected == b"first" { 3 } else { 2 }, "{step}");
    }
}

/// Simulates a crash: copies the store and the legacy directory when `run` reaches `step`.
fn crashed_at(rig: &Rig, step: &'static str, run: impl FnOnce(&Store)) -> TempDir {
    crashed_after(rig, step, 0, run)
}

fn crashed_after(rig: &Rig, step: &'static str, times_before: usize, run: impl FnOnce(&Store)) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = rig.bench.root();
    let legacy = rig.dir.path().to_owned();
    let to = dir.path().to_owned();
    let seen = AtomicUsize::new(0);
    let copy = move || {
        if seen.fetch_add(1, Ordering::SeqCst) != times_before {
            return;
        }
        for (from, name) in [(&store, "store"), (&legacy, "legacy")] {
            let done = Command::new("cp").arg("-a").args([from, &to.join(name)]).output().unwrap();
            let said = String::from_utf8_lossy(&done.stderr);
            // Another thread of the removal may delete files during the copy.
            let deleted = |line: &str| line.contains("/data/.trash/") || line.contains("No such file");
            assert!(done.status.success() || said.lines().all(deleted), "{said}");
        }
    };
    fail::cfg_callback(step, copy).unwrap();
    run(&rig.bench);
    fail::remove(step);
    assert!(dir.path().join("store").exists(), "{step} was not met");
    // The store remembers the path of its attached directory. Make the copied store name the copied legacy directory.
    fs::write(
        dir.path().join("store/attached"),
        dir.path().join("legacy/file_per_key_dir").as_os_str().as_encoded_bytes(),
    )
    .unwrap();
    dir
}

fn open_crashed(dir: &TempDir, pending: &[Pending]) -> Arc<Store> {
    open_pending(&dir.path().join("store"), &attaching(&dir.path().join("legacy"), &[]), pending).unwrap()
}

#[test]
fn a_crash_at_any_step_of_a_migration_leaves_one_value_and_no_rest() {
    for step in BEFORE.into_iter().chain(BETWEEN).chain(["retire.unlinked"]) {
        for durability in DURABILITIES {
            let rig = rig(durability);
            let dir = crashed_at(&rig, step, |store| {
                store.mover.ensure_record(id_of(store, "a", b"one")).unwrap();
            });
            let moved = !BEFORE.contains(&step);
            let store = open_crashed(&dir, &[]);
            assert_eq!(get_of(&store, "a", b"one").unwrap(), b"first", "{step}");
            let now = status(&store);
            assert_eq!((now.records, now.shadows), (if moved { 2 } else { 3 }, 0), "{step}");
            let left = files(&dir.path().join("legacy"));
            assert_eq!(left.len(), if moved { 2 } else { 3 }, "{step}: no copy is left behind another");
            sound_with(&store, &left);
            assert_eq!(of(&store, "a"), [&b"one"[..], b"sub", b"sub/two"]);
        }
    }
}

/// Evicting everything during a migration or replacement spares both copies of that key.
#[test]
fn eviction_leaves_the_pair_of_a_running_transaction() {
    let replace: fn(&Arc<Store>) = |s| {
        let at = s.tree.tenant_node(&tenant("a")).unwrap();
        put_in(s, at, b"one", b"second").unwrap();
    };
    let migrate: fn(&Arc<Store>) = |s| s.mover.ensure_record(id_of(s, "a", b"one")).unwrap();
    for (step, run) in [("publish.sync", replace), ("migrate.reserve", migrate)] {
        let rig = rig(Durability::Fsync);
        let path = Layout::Legacy.path(&StorageKey::new(&b"a\0one"[..]).unwrap()).unwrap();
        let store = Arc::clone(&rig.bench);
        let path = rig.dir.at(&path);
        let met = Arc::new(AtomicUsize::new(0));
        let evict = {
            let met = Arc::clone(&met);
            move || {
                store.evictor.evict_down_to(0);
                met.store(1 + usize::from(path.exists()), Ordering::SeqCst);
            }
        };
        fail::cfg_callback(step, evict).unwrap();
        run(&rig.bench);
        fail::remove(step);
        assert_eq!(met.load(Ordering::SeqCst), 2, "{step}: the legacy file was evicted");
        assert_eq!(rig.bench.quotas.usage(None).1, 1, "{step}: everything else went");
        assert!(get_of(&rig.bench, "a", b"one").is_some(), "{step}");
        sound_with(&rig.bench, &files(rig.dir.path()));
    }
}

/// If a key has several legacy files, the one that is served is deleted last, so a crash midway exposes no older value.
#[test]
fn a_crash_in_an_unlink_brings_no_older_copy_up() {
    let remove: fn(&Store) = |s| s.namespace.unlink(default_dir(s), b"k").unwrap();
    let evict: fn(&Store) = |s| {
        s.evictor.evict(id_of(s, "default", b"k"), crate::store::counters::Reason::Command).unwrap();
    };
    let replace_and_evict: fn(&Store) = |s| {
        fail::cfg("retire.begin", "return").unwrap();
        s.mover.ensure_record(id_of(s, "default", b"k")).unwrap();
        fail::remove("retire.begin");
        s.evictor.evict(id_of(s, "default", b"k"), crate::store::counters::Reason::Command).unwrap();
    };
    for (what, run) in [("unlink", remove), ("evict", evict), ("replace and evict", replace_and_evict)] {
        for times_before in 0..2 {
            let dir = Written::new();
            dir.record(Layout::Legacy, b"default\0k", b"newer");
            dir.record(Layout::Legacy, b"k", b"older");
            let bench = Bench::new(attaching(dir.path(), &[]));
            let rig = Rig { bench, dir, _scenario: FailScenario::setup() };
            let crashed = crashed_after(&rig, "retire.unlinked", times_before, run);
            let store = open_crashed(&crashed, &[]);
            let found = get_of(&store, "default", b"k");
            assert_ne!(found.as_deref(), Some(&b"older"[..]), "{what}, after {times_before}");
            sound_with(&store, &files(&crashed.path().join("legacy")));
            drop(store);
            assert_eq!(get_of(&rig.bench, "default", b"k"), None);
            assert!(files(rig.dir.path()).is_empty());
        }
    }
}

/// After a crash during a removal, the remaining attached values stay hidden, and the next start finishes the removal.
#[test]
fn a_crash_in_a_removal_brings_no_legacy_value_back() {
    let steps = [
        "removal.hide",
        "removal.legacy",
        "retire.unlinked",
        "removal.verify",
        "removal.sync",
        "removal.counters",
    ];
    for removal in [of_tenant("a", 1), global(1)] {
        for step in steps {
            let rig = rig(Durability::Rename);
            let dir = crashed_at(&rig, step, |store| store.remover.remove(&removal).unwrap());
            let store = open_crashed(&dir, std::slice::from_ref(&removal));
            assert_eq!(of(&store, "a"), [b""; 0], "{step}");
            store.remover.remove(&removal).unwrap();
            store.remover.open_scope(&removal.scope, removal.generation).unwrap();
            let left = files(&dir.path().join("legacy"));
            assert_eq!(left.len(), usize::from(removal == of_tenant("a", 1)), "{step}");
            sound_with(&store, &left);
            drop(store);
            let store = open_crashed(&dir, &[]);
            assert_eq!(of(&store, "a"), [b""; 0], "{step}");
            let b = get_of(&store, "b", b"one");
            assert_eq!(b.is_some(), removal != global(1), "{step}");
        }
    }
}

/// If a step of a removal fails, the tenant stays in the state `failed`, its usage stays counted, and the removal can be
/// repeated.
#[test]
fn a_removal_that_cannot_unlink_a_legacy_file_acknowledges_nothing() {
    for step in ["removal.legacy", "retire.unlink", "legacy.open", "legacy.list", "legacy.locate"] {
        let rig = rig(Durability::Rename);
        let removal = of_tenant("a", 1);
        let counted = super::removal::status_of(&rig.bench, "a");
        fail::cfg(step, "return").unwrap();
        let e = rig.bench.remover.remove(&removal).expect_err(step);
        assert!(e.to_string().contains(step) && e.to_string().contains("file_per_key_dir"), "{step}: {e}");
        rig.bench.remover.note_removal_failed(&removal.scope, removal.generation, &e);
        let now = super::removal::status_of(&rig.bench, "a");
        assert_eq!((now.1, now.2, now.3), ("failed", counted.2, counted.3), "{step}");
        assert!(!rig.bench.storage().applied().covers(&removal.scope, removal.generation));
        fail::remove(step);
        assert_eq!(of(&rig.bench, "a"), [b""; 0]);
        rig.bench.remover.remove(&removal).unwrap();
        rig.bench.remover.open_scope(&removal.scope, removal.generation).unwrap();
        assert_eq!(files(rig.dir.path()).len(), 1);
        sound_with(&rig.bench, &files(rig.dir.path()));
    }
}

/// A start that fails at any step serves nothing and names the file. The next start succeeds.
#[test]
fn a_start_that_fails_anywhere_in_the_directory_can_be_repeated_in_full() {
    let steps = [
        "attach.note",
        "legacy.list",
        "legacy.open",
        "legacy.locate",
        "attach.record",
        "attach.retire",
        "retire.unlink",
        "recover.commit",
    ];
    for step in steps {
        for action in ["return", "1*off->return"] {
            let dir = written();
            let mut bench = Bench::new(StoreSettings::default());
            let scenario = FailScenario::setup();
            let a = bench.make_own_tenant(b"a", 0o755).unwrap();
            for name in [&b"one"[..], b"more"] {
                dir.record(Layout::Legacy, &[b"a\0", name].concat(), b"older");
                put_in(&bench, a, name, b"newer").unwrap();
            }
            bench.close().unwrap();
            bench.drop_store();
            let settings = attaching(dir.path(), &[]);
            fail::cfg(step, action).unwrap();
            for _ in 0..2 {
                match open_when_free(&bench.root(), &settings) {
                    Err(e) => assert!(e.to_string().contains(step), "{step}: {e}"),
                    // A start must not succeed if the fail point fails at every hit. It may succeed if the failure is
                    // set for a later hit, because a start reaches some fail points only once.
                    Ok(_) => assert_ne!(action, "return", "{step}"),
                }
            }
            fail::remove(step);
            bench.settings = settings;
            bench.open();
            assert_eq!(get_of(&bench, "a", b"one").unwrap(), b"newer", "{step}");
            assert_eq!(get_of(&bench, "a", b"more").unwrap(), b"newer", "{step}");
            assert_eq!(get_of(&bench, "a", b"sub/two").unwrap(), [7; 10_000], "{step}");
            let left = files(dir.path());
            assert_eq!((status(&bench).records, left.len()), (2, 2), "{step}");
            sound_with(&bench, &left);
            drop(scenario);
        }
    }
}

/// With durable writes, the new record is synced before the Mooncake file is deleted, or a power loss could lose both.
#[test]
fn a_durable_migration_syncs_the_record_before_the_file_goes() {
    let rig = rig(Durability::Fsync);
    let dir = crashed_at(&rig, "retire.begin", |store| {
        store.mover.ensure_record(id_of(store, "a", b"one")).unwrap()
    });
    assert_eq!(files(&dir.path().join("legacy")).len(), 3, "the file is there until the record is durable");
    assert_eq!(records(&dir.path().join("store")).len(), 1);
}
