//! Injects an error, a crash and a stall at each fail point of a removal.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use fail::FailScenario;

use super::removal::{fill, global, of, of_tenant, open_pending, status_of};
use super::*;
use crate::ledger::Pending;
use crate::os::RenameHow;

/// The fail points of `Remover::remove`, in order.
const STEPS: [&str; 11] = [
    "removal.fence",
    "removal.drain",
    "removal.hide",
    "removal.trash",
    "removal.trashed",
    "removal.delete",
    "removal.verify",
    "removal.sync",
    "removal.epoch",
    "ledger.marker",
    "removal.counters",
];

struct Rig {
    bench: Bench,
    _scenario: FailScenario<'static>,
}

fn rig() -> Rig {
    let bench = Bench::new(StoreSettings::default());
    let scenario = FailScenario::setup();
    fill(&bench, "a");
    fill(&bench, "b");
    Rig { bench, _scenario: scenario }
}

fn removals() -> [Pending; 2] {
    [of_tenant("a", 1), global(1)]
}

/// Lets the removal's tenants accept writes again, and asserts that the removal is complete.
#[track_caller]
fn assert_removed(store: &Arc<Store>, removal: &Pending, what: &str) {
    store.remover.open_scope(&removal.scope, removal.generation).unwrap();
    let b_goes = removal.scope.includes_tenant(&tenant("b"));
    assert_eq!(of(store, "a"), [b""; 0], "{what}");
    assert_eq!(status_of(store, "a"), (1, "ready", 0, 0), "{what}");
    assert_eq!(of(store, "b").len(), if b_goes { 0 } else { 6 }, "{what}");
    assert_eq!(names_in(&store.path().join("data/.trash")), [""; 0], "{what}");
    assert_eq!(names_in(&store.path().join("data/t/a")), ["1"], "{what}");
    assert_sound(store);
    put_in(store, store.tree.tenant_node(&tenant("a")).unwrap(), b"new", b"value").expect(what);
    assert_sound(store);
}

#[test]
fn a_failed_step_leaves_the_scope_closed_and_counted_and_can_be_repeated() {
    for removal in removals() {
        for step in STEPS {
            let rig = rig();
            let store = &rig.bench;
            let a = status_of(store, "a");
            let b = status_of(store, "b");
            fail::cfg(step, "return").unwrap();
            let e = store.remover.remove(&removal).expect_err(step);
            assert!(e.to_string().contains(step), "{step}: {e}");
            store.remover.note_removal_failed(&removal.scope, removal.generation, &e);
            let applied = store.storage().applied().covers(&removal.scope, removal.generation);
            assert_eq!(applied, step == "removal.counters", "{step}");
            // The usage stays counted until the removal has deleted everything.
            let now = status_of(store, "a");
            assert_eq!((now.2, now.3), (a.2, a.3), "{step}");
            assert_eq!(now.1, "failed", "{step}");
            if !["removal.fence", "removal.drain", "removal.hide"].contains(&step) {
                assert_eq!(of(store, "a"), [b""; 0], "{step}: a removed key is in sight");
            }
            if ["removal.trash", "removal.trashed", "removal.delete"].contains(&step) {
                let on_disk = disk_bytes(store.path()) + bytes_below(&store.path().join("data/.trash"));
                assert_eq!(store.quotas.usage(None).0, on_disk, "{step}");
            }
            let dir = store.tree.tenant_node(&tenant("a")).unwrap();
            assert_eq!(put_in(store, dir, b"k", b"v").unwrap_err().kind(), Kind::Busy, "{step}");
            assert_eq!(store.tree.check_index_consistency(), [""; 0], "{step}");
            if removal == of_tenant("a", 1) {
                assert_eq!(status_of(store, "b"), b, "{step}");
            }
            fail::remove(step);
            store.remover.remove(&removal).expect(step);
            assert_removed(store, &removal, step);
        }
    }
}

/// Simulates a crash: copies the store when the removal reaches `step`, after `times_before` earlier hits.
fn crashed_at(rig: &Rig, step: &'static str, times_before: usize, removal: &Pending) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let from = rig.bench.root();
    let to = dir.path().join("store");
    let seen = std::sync::atomic::AtomicUsize::new(0);
    let copied = AtomicBool::new(false);
    let copy = move || {
        if seen.fetch_add(1, Ordering::SeqCst) == times_before && !copied.swap(true, Ordering::SeqCst) {
            let done =
                Command::new("cp").arg("-a").arg("--sparse=never").args([&from, &to]).output().unwrap();
            // Another thread of the removal may delete files in the trash during the copy. Tolerate only those errors
            // from cp.
            let said = String::from_utf8_lossy(&done.stderr);
            let only_deleted = said.lines().all(|line| line.contains("/data/.trash/"));
            assert!(done.status.success() || step == "removal.delete" && only_deleted, "{said}");
        }
    };
    fail::cfg_callback(step, copy).unwrap();
    rig.bench.remover.remove(removal).unwrap();
    fail::remove(step);
    dir
}

#[test]
fn a_crash_at_any_step_is_followed_by_the_same_removal() {
    for removal in removals() {
        for (step, times_before) in STEPS.into_iter().map(|s| (s, 0)).chain([("removal.delete", 3)]) {
            let rig = rig();
            let dir = crashed_at(&rig, step, times_before, &removal);
            let store = open_pending(&dir.path().join("store"), std::slice::from_ref(&removal));
            assert_eq!(of(&store, "a"), [b""; 0], "{step}: nothing of a pending scope is recovered");
            assert_eq!(status_of(&store, "a").1, "removing", "{step}");
            // Repeat the removal after a crash at any step, although the daemon would skip that if the store had already
            // recorded the removal as applied.
            store.remover.remove(&removal).expect(step);
            assert_removed(&store, &removal, step);
        }
    }
}

/// If a logical removal fails after it is recorded as applied but before it updates the usage counters, the files in its
/// trash still count as usage until they are deleted.
#[test]
fn a_logical_removal_that_fails_at_its_counters_goes_on_counting_the_trash() {
    let rig = rig();
    let store = &rig.bench;
    let removal = Pending { mode: crate::scope::Mode::Logical, ..of_tenant("a", 1) };
    fail::cfg("removal.counters", "return").unwrap();
    store.remover.remove(&removal).unwrap_err();
    fail::remove("removal.counters");
    assert!(store.storage().applied().covers(&removal.scope, removal.generation));
    // The removal is recorded as applied, so the daemon would not repeat it. It would only acknowledge it and let the
    // tenant accept writes again.
    store.remover.open_scope(&removal.scope, removal.generation).unwrap();
    assert_eq!(status_of(store, "a"), (1, "ready", 0, 0));
    let in_trash = bytes_below(&store.path().join("data/.trash"));
    assert!(in_trash > 0);
    assert_eq!(store.quotas.usage(None).0, disk_bytes(store.path()) + in_trash);
    assert_eq!(store.tree.check_index_consistency(), [""; 0]);
    store.remover.empty_trash().unwrap();
    assert_sound(store);
}

/// On a full disk, a removal deletes the records in place instead of moving them to the trash.
#[test]
fn a_removal_needs_no_room_for_the_trash() {
    let logical = Pending { mode: crate::scope::Mode::Logical, ..of_tenant("a", 1) };
    for removal in removals().into_iter().chain([logical]) {
        let rig = rig();
        let store = &rig.bench;
        let stranger = store.path().join("data/t/a/0/notes");
        if removal.scope == global(1).scope {
            std::fs::write(&stranger, "mine").unwrap();
        }
        fail::cfg("removal.trash", "return(enospc)").unwrap();
        store.remover.remove(&removal).unwrap();
        fail::remove("removal.trash");
        assert_removed(store, &removal, &format!("{removal:?}"));
        let kept = usize::from(removal.scope == global(1).scope);
        assert_eq!(names_in(&store.path().join("data/.quarantine")).len(), kept);
    }
}

/// A logical removal empties its trash at once if the disk has no block for the next epoch's directory.
#[test]
fn a_logical_removal_deletes_at_once_what_the_next_epoch_needs() {
    let rig = rig();
    let store = &rig.bench;
    let removal = Pending { mode: crate::scope::Mode::Logical, ..of_tenant("a", 1) };
    fail::cfg("removal.epoch", "1*return(enospc)->off").unwrap();
    store.remover.remove(&removal).unwrap();
    assert_removed(store, &removal, "logical");
}

/// Errors other than a full disk do not make a removal delete records in place.
#[test]
fn only_a_full_disk_has_records_deleted_where_they_are() {
    let rig = rig();
    let store = &rig.bench;
    fail::cfg("removal.trash", "return").unwrap();
    store.remover.remove(&of_tenant("a", 1)).unwrap_err();
    assert_eq!(names_in(&store.path().join("data/t/a")), ["0"]);
    assert_ne!(names_in(&store.path().join("data/t/a/0")), [""; 0]);
}

/// A failed attempt leaves no empty generation directory in the trash.
#[test]
fn failed_attempts_leave_no_empty_directories() {
    let rig = rig();
    let store = &rig.bench;
    let trash = store.path().join("data/.trash");
    std::fs::create_dir(trash.join("1")).unwrap();
    fail::cfg("removal.trash", "return").unwrap();
    for generation in 2..5 {
        store.remover.remove(&of_tenant("a", generation)).unwrap_err();
    }
    fail::remove("removal.trash");
    store.remover.remove(&of_tenant("a", 5)).unwrap();
    assert_eq!(names_in(&trash), [""; 0]);
}

/// If some records cannot be deleted, the removal is not marked as applied and the usage stays unchanged.
#[test]
fn a_partial_deletion_is_counted_in_full_and_repeated() {
    let rig = rig();
    let before = status_of(&rig.bench, "a");
    fail::cfg("removal.delete", "2*off->1*return->off").unwrap();
    rig.bench.remover.remove(&of_tenant("a", 1)).unwrap_err();
    assert!(!names_in(&rig.bench.root().join("data/.trash")).is_empty());
    let now = status_of(&rig.bench, "a");
    assert_eq!((now.2, now.3), (before.2, before.3));
    assert!(!rig.bench.storage().applied().covers(&of_tenant("a", 1).scope, of_tenant("a", 1).generation));
    rig.bench.remover.remove(&of_tenant("a", 1)).unwrap();
    assert_removed(&rig.bench, &of_tenant("a", 1), "after a partial deletion");
}

/// The filesystem refuses to delete one record, and the error names it.
#[test]
fn a_record_that_cannot_be_deleted_is_named() {
    let rig = rig();
    put(&rig.bench, b"stubborn", b"v").unwrap();
    if !rig.bench.set_immutable(b"stubborn", true) {
        return;
    }
    let removal = Pending { scope: crate::scope::Scope::Tenant(tenant("default")), ..of_tenant("a", 1) };
    let e = rig.bench.remover.remove(&removal).unwrap_err();
    let name = rig.bench.record(b"stubborn").file_name().unwrap().to_string_lossy().into_owned();
    let at = e.to_string();
    assert!(at.contains("data/.trash/1/default@0.") && at.contains(&name), "{at}");
    let root = rig.bench.root().display().to_string();
    for advice in [root.as_str(), "lsattr", "chattr -i", "fencefs retry"] {
        assert!(at.contains(advice), "{at}");
    }
    assert_eq!(e.errno(), libc::EPERM);
    let trashed = find(&rig.bench.root().join("data/.trash"), &name);
    assert!(Command::new("chattr").arg("-i").arg(trashed).status().unwrap().success());
    rig.bench.remover.remove(&removal).unwrap();
    assert_eq!(names_in(&rig.bench.root().join("data/.trash")), [""; 0]);
}

fn find(dir: &Path, name: &str) -> PathBuf {
    let found = Command::new("find").arg(dir).args(["-name", name]).output().unwrap();
    PathBuf::from(String::from_utf8(found.stdout).unwrap().trim())
}

/// Blocks each thread that reaches a fail point, until the test releases it.
struct Stall {
    step: &'static str,
    came: mpsc::Receiver<()>,
    go_on: mpsc::Sender<()>,
}

impl Stall {
    fn at(step: &'static str) -> Stall {
        let (sender, receiver) = mpsc::channel();
        let (go_on, wait) = mpsc::channel::<()>();
        let wait = Mutex::new(wait);
        let stall = move || {
            if sender.send(()).is_ok() {
                // Dropping the sender at the end of the test releases all threads.
                wait.lock().recv().unwrap_or_default();
            }
        };
        fail::cfg_callback(step, stall).unwrap();
        Stall { step, came: receiver, go_on }
    }

    fn release(self) {
        fail::remove(self.step);
        drop(self.came);
        drop(self.go_on);
    }
}

/// A write that is already committing delays a removal until it finishes, and the removal then deletes its value too.
#[test]
fn a_commit_in_progress_finishes_before_anything_is_deleted() {
    let rig = rig();
    let store = Arc::clone(&rig.bench);
    let a = store.tree.tenant_node(&tenant("a")).unwrap();
    let publishing = Stall::at("publish.rename");
    let writer = std::thread::spawn({
        let store = Arc::clone(&store);
        move || put_in(&store, a, b"in progress", b"v").map(drop)
    });
    publishing.came.recv().unwrap();
    let trashed = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&trashed);
    fail::cfg_callback("removal.trash", move || seen.store(true, Ordering::SeqCst)).unwrap();
    let remover = std::thread::spawn({
        let store = Arc::clone(&store);
        move || store.remover.remove(&of_tenant("a", 1))
    });
    // New writes are refused at once, but the removal goes no further while the stalled write is committing.
    while stage(&store, a, b"later", b"v").is_ok() {
        std::thread::yield_now();
    }
    assert!(!trashed.load(Ordering::SeqCst), "trashed below a commit in progress");
    publishing.release();
    writer.join().unwrap().unwrap();
    remover.join().unwrap().unwrap();
    assert!(trashed.load(Ordering::SeqCst));
    assert_removed(&store, &of_tenant("a", 1), "after a commit in progress");
}

/// While one tenant's records are being deleted, the others write, read, rename, evict and recount.
#[test]
fn other_tenants_go_on_during_a_removal() {
    for step in
        ["removal.drain", "removal.trash", "removal.hide", "removal.delete", "removal.verify", "removal.sync"]
    {
        let rig = rig();
        let store = Arc::clone(&rig.bench);
        let b = store.tree.tenant_node(&tenant("b")).unwrap();
        let stall = Stall::at(step);
        let remover = std::thread::spawn({
            let store = Arc::clone(&store);
            move || store.remover.remove(&of_tenant("a", 1))
        });
        stall.came.recv().unwrap();
        put_in(&store, b, b"new", &[3; 9000]).expect(step);
        store.namespace.rename((b, b"new"), (b, b"renamed"), RenameHow::Replace, None).expect(step);
        let id = store.child(b, b"renamed").unwrap();
        assert_eq!(read(&store, id).unwrap(), [3; 9000], "{step}");
        store.namespace.unlink(b, b"link").expect(step);
        store.editor.truncate(id, 10).expect(step);
        assert!(store.evictor.evict(id, crate::store::counters::Reason::Command).expect(step), "{step}");
        assert_eq!(status_of(&store, "b").1, "ready", "{step}");
        let a = store.tree.tenant_node(&tenant("a")).unwrap();
        assert_eq!(put_in(&store, a, b"k", b"v").unwrap_err().kind(), Kind::Busy, "{step}");
        assert_eq!(store.tree.check_index_consistency(), [""; 0], "{step}");
        stall.release();
        remover.join().unwrap().unwrap();
        store.remover.open_scope(&of_tenant("a", 1).scope, of_tenant("a", 1).generation).unwrap();
        assert_sound(&store);
    }
}

/// While one tenant's removal is stalled, a full quota still evicts keys of the other tenants.
#[test]
fn eviction_goes_on_during_another_tenants_stalled_removal() {
    let mut settings = StoreSettings::default();
    settings.quota.size_bytes = Some(1 << 20);
    let bench = Bench::new(settings);
    let _scenario = FailScenario::setup();
    let store = Arc::clone(&bench);
    fill(&store, "a");
    let b = store.make_own_tenant(b"b", 0o755).unwrap();
    let a_before = status_of(&store, "a");
    let stall = Stall::at("removal.delete");
    let remover = std::thread::spawn({
        let store = Arc::clone(&store);
        move || store.remover.remove(&of_tenant("a", 1))
    });
    stall.came.recv().unwrap();
    for n in 0..40_u8 {
        put_in(&store, b, &[b'k', n], &[n; 65536]).unwrap();
    }
    assert!(store.counters.evicted_keys() >= 20, "{}", store.counters.evicted_keys());
    assert_eq!(read(&store, store.child(b, &[b'k', 39]).unwrap()).unwrap(), [39; 65536]);
    let a = status_of(&store, "a");
    assert_eq!((a.1, a.2, a.3), ("removing", a_before.2, a_before.3), "eviction took what is being removed");
    assert_eq!(store.tree.check_index_consistency(), [""; 0]);
    stall.release();
    remover.join().unwrap().unwrap();
    store.remover.open_scope(&of_tenant("a", 1).scope, of_tenant("a", 1).generation).unwrap();
    assert_sound(&store);
}

/// A store that is being closed does not wait for a long deletion; the next start goes on with it.
#[test]
fn a_removal_ends_where_it_is_when_the_store_closes() {
    let mut rig = rig();
    let stall = Stall::at("removal.delete");
    let remover = std::thread::spawn({
        let store = Arc::clone(&rig.bench);
        move || store.remover.remove(&of_tenant("a", 1)).map_err(|e| e.kind())
    });
    stall.came.recv().unwrap();
    rig.bench.remover.stop_removals();
    stall.release();
    assert_eq!(remover.join().unwrap(), Err(Kind::Busy));
    rig.bench.drop_store();
    let store = open_pending(&rig.bench.root(), &[of_tenant("a", 1)]);
    store.remover.remove(&of_tenant("a", 1)).unwrap();
    assert_removed(&store, &of_tenant("a", 1), "after a stop");
}

/// The path of a file or directory that a removal should not leave behind, and a function that creates it.
type Left = (&'static str, fn(&Path));

/// A removal ends by checking that nothing is left. If that check finds a leftover, the attempt fails, even if every
/// deletion succeeded.
#[test]
fn what_is_left_when_a_removal_looks_again_is_no_success() {
    let left: [Left; 4] = [
        ("data/.trash/1/a@0.99", |root| {
            std::fs::create_dir_all(root.join("data/.trash/1/a@0.99")).unwrap();
        }),
        ("data/t/a/0", |root| std::fs::create_dir(root.join("data/t/a/0")).unwrap()),
        ("data/t/a/late", |root| std::fs::write(root.join("data/t/a/late"), "x").unwrap()),
        ("data/t/b/0", |root| std::fs::create_dir(root.join("data/t/b/0")).unwrap()),
    ];
    for (what, plant) in left {
        let rig = rig();
        let store = &rig.bench;
        let removal = if what.contains("/b/") { global(1) } else { of_tenant("a", 1) };
        let before = status_of(store, "a");
        let root = rig.bench.root();
        fail::cfg_callback("removal.verify", move || plant(&root)).unwrap();
        let e = store.remover.remove(&removal).expect_err(what);
        fail::remove("removal.verify");
        assert_eq!(e.kind(), Kind::NotEmpty, "{what}: {e}");
        assert!(e.to_string().contains(what), "{what}: {e}");
        assert!(!store.storage().applied().covers(&removal.scope, removal.generation), "{what}");
        let now = status_of(store, "a");
        assert_eq!((now.1, now.2, now.3), ("removing", before.2, before.3), "{what}");
        store.remover.remove(&removal).expect(what);
        assert_removed(store, &removal, what);
    }
}

/// A staged file that remains after the deletion fails the attempt.
#[test]
fn a_staged_value_that_is_left_is_no_success() {
    let rig = rig();
    let store = &rig.bench;
    let removal = of_tenant("a", 1);
    let staged = stage(store, store.tree.tenant_node(&tenant("a")).unwrap(), b"begun", b"before").unwrap();
    let staging = rig.bench.root().join("data/.staging");
    let name = names_in(&staging).pop().unwrap();
    let again = staging.join(&name);
    fail::cfg_callback("removal.verify", move || std::fs::write(&again, "left").unwrap()).unwrap();
    let e = store.remover.remove(&removal).unwrap_err();
    fail::remove("removal.verify");
    assert_eq!(e.kind(), Kind::NotEmpty, "{e}");
    assert!(e.to_string().contains(&format!("data/.staging/{name}")), "{e}");
    assert!(!store.storage().applied().covers(&removal.scope, removal.generation));
    store.remover.remove(&removal).unwrap();
    assert_removed(store, &removal, "with a staged value");
    drop(staged);
}

#[test]
fn after_a_crash_the_trash_of_a_pending_removal_counts_for_its_own_tenant() {
    let mut rig = rig();
    let bench = &mut rig.bench;
    put_in(bench, bench.tree.tenant_node(&tenant("b")).unwrap(), b"more", b"value").unwrap();
    let usage = |store: &Arc<Store>| {
        ["a", "b"].map(|name| status_of(store, name)).map(|(_, _, keys, bytes)| (keys, bytes))
    };
    let before = usage(bench);
    fail::cfg("removal.delete", "return").unwrap();
    bench.remover.remove(&global(1)).unwrap_err();
    bench.drop_store();
    assert_eq!(disk_bytes(&bench.root()), 0, "every record is in the trash");
    assert_eq!(usage(&open_pending(&bench.root(), &[global(1)])), before);
}
