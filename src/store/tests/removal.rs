//! Tests of removals on one store, without a ledger: what is deleted, what stays, and which writes are refused.

use std::os::unix::fs::PermissionsExt;
use std::sync::mpsc;

use super::*;
use crate::config::limits;
use crate::ledger::Pending;
use crate::os::RenameHow;
use crate::scope::{Generation, Mode, Scope};
use crate::store::Event;
use crate::store::Writer;

pub(super) fn of_tenant(name: &str, generation: u64) -> Pending {
    Pending { scope: Scope::Tenant(tenant(name)), generation: Generation(generation), mode: Mode::Physical }
}

pub(super) fn global(generation: u64) -> Pending {
    Pending { scope: Scope::Global, generation: Generation(generation), mode: Mode::Physical }
}

/// Runs a removal, and then lets its tenants accept writes again.
#[track_caller]
fn remove(store: &Arc<Store>, removal: &Pending) {
    store.remover.remove(removal).unwrap();
    store.remover.open_scope(&removal.scope, removal.generation).unwrap();
}

/// Fills the tenant `name`, creating it if needed, with a value, a value in a directory, an empty directory, a symlink
/// and a pinned value. Returns the tenant's node.
pub(super) fn fill(store: &Arc<Store>, name: &str) -> NodeId {
    let dir = match store.tree.tenant_node(&tenant(name)) {
        Ok(dir) => dir,
        Err(_) => store.make_own_tenant(name.as_bytes(), 0o2750).unwrap(),
    };
    put_in(store, dir, b"value", format!("value of {name}").as_bytes()).unwrap();
    let sub = store.namespace.make_dir(dir, b"sub", owner()).unwrap();
    put_in(store, sub, b"deep", &[7; 20_000]).unwrap();
    store.namespace.make_dir(sub, b"empty", owner()).unwrap();
    store.namespace.make_symlink(dir, b"link", b"value", owner()).unwrap();
    let pinned = put_in(store, dir, b"pinned", b"pinned").unwrap();
    store.attributes.set_pinned(pinned, true).unwrap();
    dir
}

pub(super) fn status_of(store: &Arc<Store>, name: &str) -> (u64, &'static str, u64, u64) {
    let status = store.reporter.status().tenants.into_iter().find(|t| t.name == name).unwrap();
    (status.epoch, status.state, status.keys, status.bytes)
}

pub(super) fn of(store: &Store, name: &str) -> Vec<Vec<u8>> {
    tree(store).into_keys().filter(|(t, _)| t == name).map(|(_, path)| path).collect()
}

/// A directory deleted by hand from a live store counts as empty. It blocks neither a tenant's removal nor a global one.
#[test]
fn a_missing_directory_is_an_empty_one() {
    for (gone, removal) in [("a", global(1)), ("a/0", global(1)), ("a", of_tenant("a", 1))] {
        let bench = Bench::new(StoreSettings::default());
        let dir = fill(&bench, "a");
        fill(&bench, "b");
        bench.set_tenant_quota(&tenant("a"), Some(1 << 30)).unwrap();
        std::fs::remove_dir_all(bench.root().join("data/t").join(gone)).unwrap();
        bench.remover.prove_scope_ownership(&of_tenant("a", 1).scope).unwrap();
        remove(&bench, &removal);
        assert_eq!(status_of(&bench, "a"), (1, "ready", 0, 0), "{gone}");
        assert_eq!(names_in(&bench.root().join("data/t/a")), ["1"], "{gone}");
        let made = std::fs::metadata(bench.root().join("data/t/a")).unwrap();
        assert_eq!(made.permissions().mode() & 0o7777, 0o2750, "{gone}");
        bench.sound();
        put_in(&bench, dir, b"value", b"new").unwrap();
        let mut bench = bench;
        bench.close_and_reopen();
        assert_eq!(of(&bench, "a"), [b"value"], "{gone}");
        assert_eq!(bench.tree.tenant_limits(&tenant("a")).unwrap().quota_bytes, Some(1 << 30), "{gone}");
    }
}

/// If a file stands where a tenant's directory should be, the removal's error gives the file's full path. The removal
/// succeeds once the file is gone.
#[test]
fn what_stands_in_the_place_of_a_tenants_directory_is_named() {
    let bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    let top = bench.root().join("data/t/a");
    std::fs::remove_dir_all(&top).unwrap();
    std::fs::write(&top, "a file").unwrap();
    let e = bench.remover.remove(&global(1)).unwrap_err();
    assert!(e.to_string().contains("data/t/a"), "{e}");
    assert!(!bench.storage().applied().covers(&global(1).scope, global(1).generation));
    std::fs::remove_file(&top).unwrap();
    remove(&bench, &global(1));
    assert_eq!(status_of(&bench, "a"), (1, "ready", 0, 0));
    bench.sound();
}

/// The ownership check before a removal does not enter a mount point, and its error says to unmount it.
#[test]
fn a_mount_inside_a_tenant_is_found_before_anything_changes() {
    let bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    let epoch = bench.root().join("data/t/a/0");
    let beside = bench.dir.path().join("beside");
    std::fs::create_dir(&beside).unwrap();
    std::fs::write(beside.join("precious"), "x").unwrap();
    let before = (tree(&bench), status_of(&bench, "a"));
    for at in [epoch.clone(), epoch.join(names_in(&epoch).remove(0))] {
        let bound = std::process::Command::new("mount").arg("--bind").args([&beside, &at]).output();
        if !bound.is_ok_and(|o| o.status.success()) {
            report_lack_of("CAP_SYS_ADMIN");
            return;
        }
        let proven = bench.remover.prove_scope_ownership(&of_tenant("a", 1).scope);
        assert!(std::process::Command::new("umount").arg(&at).status().unwrap().success());
        let e = proven.unwrap_err();
        assert_eq!(e.kind(), Kind::UnprovenOwnership, "{e}");
        let shown = at.strip_prefix(bench.root()).unwrap().to_str().unwrap().to_owned();
        assert!(e.to_string().contains(&shown) && e.to_string().contains("umount"), "{e}");
        assert_eq!((tree(&bench), status_of(&bench, "a")), before);
    }
    assert_eq!(names_in(&beside), ["precious"]);
    remove(&bench, &of_tenant("a", 1));
    bench.sound();
}

/// The error of a refused removal contains the path only once.
#[test]
fn a_refusal_names_its_path_once() {
    let bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    let epoch = bench.root().join("data/t/a/0");
    let upper = names_in(&epoch).remove(0);
    let lower = names_in(&epoch.join(&upper)).remove(0);
    let stranger = format!("data/t/a/0/{upper}/{lower}/stranger");
    std::fs::write(bench.root().join(&stranger), "x").unwrap();
    let said = bench.remover.prove_scope_ownership(&of_tenant("a", 1).scope).unwrap_err().to_string();
    assert_eq!(said.matches("stranger").count(), 1, "{said}");
    assert!(said.starts_with(&format!("{stranger} is not proven")), "{said}");
    assert!(said.contains("--logical"), "{said}");
}

#[test]
fn an_acceptance_waits_for_a_slow_kernel_until_the_store_closes() {
    let bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    fill(&bench, "b");
    bench.remover.set_removal_accepted_callback(Arc::new(|| false));
    let events = bench.events.subscribe();
    // Holding on to the `Emptied` event simulates a kernel that has not yet dropped the tenant's keys from its cache.
    let accept = |name: &'static str, generation| {
        let store = Arc::clone(&bench);
        let accepting =
            std::thread::spawn(move || store.remover.accept_removal(&of_tenant(name, generation)));
        (accepting, events.iter().find(|event| matches!(event, Event::Emptied { .. })))
    };
    let (slow, cached) = accept("a", 1);
    std::thread::sleep(limits::FORGET_WAIT / 4);
    let (stuck, _cached) = accept("b", 2);
    std::thread::sleep(limits::FORGET_WAIT * 7 / 8);
    assert!(!slow.is_finished(), "accepted while the kernel still has the keys");
    drop(cached);
    slow.join().unwrap();
    bench.remover.stop_removals();
    stuck.join().unwrap();
}

#[test]
fn a_tenants_removal_takes_what_is_the_tenants_and_nothing_else() {
    let mut bench = Bench::new(StoreSettings::default());
    let dir = fill(&bench, "a");
    fill(&bench, "b");
    bench.set_tenant_quota(&tenant("a"), Some(1 << 30)).unwrap();
    let before = tree(&bench);
    let b_before = status_of(&bench, "b");
    remove(&bench, &of_tenant("a", 3));
    assert_eq!(of(&bench, "a"), [b""; 0]);
    assert_eq!(status_of(&bench, "a"), (3, "ready", 0, 0));
    assert_eq!(status_of(&bench, "b"), b_before);
    let others: BTreeMap<_, _> = before.into_iter().filter(|((t, _), _)| t != "a").collect();
    assert_eq!(tree(&bench), others);
    assert_eq!(names_in(&bench.root().join("data/t/a")), ["3"]);
    assert_eq!(names_in(&bench.root().join("data/t/a/3")), [""; 0]);
    assert_eq!(names_in(&bench.root().join("data/.trash")), [""; 0]);
    // The directory itself stays: the same node, owner, mode and settings.
    assert_eq!(bench.tree.tenant_node(&tenant("a")).unwrap(), dir);
    assert_eq!(bench.tree.attr(dir).unwrap().unwrap().attr.mode & 0o7777, 0o2750);
    assert_eq!(bench.tree.tenant_limits(&tenant("a")).unwrap().quota_bytes, Some(1 << 30));
    bench.sound();
    // The tenant accepts new values again, under the new epoch.
    let id = put_in(&bench, dir, b"value", b"new").unwrap();
    assert_eq!(bench.tree.tenant_key_and_record_location(id).unwrap().epoch, Epoch(3));
    bench.close_and_reopen();
    assert_eq!(of(&bench, "a"), [b"value"]);
    assert_eq!(status_of(&bench, "a").0, 3);
    assert_eq!(status_of(&bench, "b"), b_before);
    bench.sound();
}

#[test]
fn a_global_removal_empties_every_tenant() {
    let mut bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    fill(&bench, "b");
    put(&bench, b"k", b"v").unwrap();
    let beside = bench.root().join("beside");
    std::fs::write(&beside, "a stranger beside the managed root").unwrap();
    remove(&bench, &of_tenant("b", 4));
    fill(&bench, "b");
    remove(&bench, &global(5));
    assert_eq!(tree(&bench).len(), 0);
    for name in ["a", "b", "default"] {
        assert_eq!(status_of(&bench, name), (5, "ready", 0, 0), "{name}");
    }
    assert!(beside.exists());
    bench.sound();
    // A tenant created later starts in the global removal's epoch.
    fill(&bench, "c");
    assert_eq!(status_of(&bench, "c").0, 5);
    remove(&bench, &of_tenant("a", 6));
    assert_eq!(status_of(&bench, "c").0, 5);
    bench.reopen();
    assert_eq!((status_of(&bench, "a").0, status_of(&bench, "b").0), (6, 5));
    assert_eq!(of(&bench, "c").len(), 6);
    bench.sound();
}

#[test]
fn a_tenant_made_again_keeps_its_epoch() {
    let bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    remove(&bench, &of_tenant("a", 3));
    bench.tenants.remove_tenant(b"a").unwrap();
    fill(&bench, "a");
    assert_eq!(status_of(&bench, "a").0, 3);
}

/// Operations that were refused while a tenant's rmdir ran are woken by an event when the rmdir ends.
#[test]
fn who_waits_for_a_tenant_that_goes_is_told() {
    let bench = Bench::new(StoreSettings::default());
    bench.make_own_tenant(b"t", 0o755).unwrap();
    let events = bench.events.subscribe();
    let note = bench.root().join("data/t/t/note.txt");
    std::fs::write(&note, "it stays").unwrap();
    assert_eq!(bench.tenants.remove_tenant(b"t").unwrap_err().kind(), Kind::NotEmpty);
    assert!(events.try_iter().any(|event| matches!(event, Event::Opened)));
    std::fs::remove_file(note).unwrap();
    bench.tenants.remove_tenant(b"t").unwrap();
    assert!(events.try_iter().any(|event| matches!(event, Event::Opened)));
}

/// No write that began before a removal can commit after it.
#[test]
fn what_was_admitted_before_a_removal_is_stale() {
    let bench = Bench::new(StoreSettings::default());
    let dir = fill(&bench, "a");
    let sub = bench.child(dir, b"sub").unwrap();
    let mut staged = stage(&bench, dir, b"late", b"admitted before").unwrap();
    let mut moved = stage(&bench, dir, b"moved", b"admitted before").unwrap();
    let mut told = stage(&bench, dir, b"told", b"admitted before").unwrap();
    let mut deep = stage(&bench, sub, b"deep", b"admitted before").unwrap();
    let (edited, _) = bench.begin_changing_edit(bench.child(dir, b"value").unwrap()).unwrap().unwrap();
    let id = bench.child(dir, b"value").unwrap();
    bench.tree.add_reference(id).unwrap();
    remove(&bench, &of_tenant("a", 1));
    assert_eq!(names_in(&bench.root().join("data/.staging")), [""; 0], "they are given up at once");
    bench.writer.move_staged_to_entry(&moved, dir, b"elsewhere").unwrap();
    // A write that began before the removal must fail even if its client says that it expects the new epoch.
    told.expect_epoch(Epoch(1));
    for staged in [&mut staged, &mut moved, &mut told, &mut deep] {
        assert_eq!(bench.writer.publish(staged, Writer::Closed).unwrap_err().kind(), Kind::Stale);
        assert_eq!(staged.admitted().unwrap_err().kind(), Kind::Stale);
    }
    assert!(bench.begin_changing_edit(id).unwrap().is_none());
    assert!(bench.reader.open_value(id, None, ReadFrom::PageCache).unwrap().is_none());
    assert_eq!(bench.editor.truncate(id, 0).unwrap_err().kind(), Kind::NotFound);
    assert_eq!(
        bench.namespace.rename((dir, b"value"), (dir, b"x"), RenameHow::Replace, None).unwrap_err().kind(),
        Kind::NotFound
    );
    assert_eq!(bench.attributes.set_pinned(id, true).unwrap_err().kind(), Kind::NotFound);
    assert_eq!(stage(&bench, sub, b"x", b"").unwrap_err().kind(), Kind::NotFound, "its directory is gone");
    (&*edited).write_all(b"into nowhere").unwrap();
    bench.editor.end_edit(id, &edited).unwrap();
    bench.tree.release_references(id, 1);
    drop((staged, moved, told, deep));
    assert_eq!(of(&bench, "a"), [b""; 0]);
    bench.sound();
}

#[test]
fn a_conditional_put_is_refused_once_the_scope_has_moved_on() {
    let bench = Bench::new(StoreSettings::default());
    let dir = fill(&bench, "a");
    remove(&bench, &of_tenant("a", 2));
    let mut old = stage(&bench, dir, b"k", b"work of epoch 0").unwrap();
    old.expect_epoch(Epoch(0));
    assert_eq!(bench.writer.publish(&mut old, Writer::Closed).unwrap_err().kind(), Kind::Stale);
    let mut new = stage(&bench, dir, b"k", b"work of epoch 2").unwrap();
    new.expect_epoch(Epoch(2));
    bench.writer.publish(&mut new, Writer::Closed).unwrap();
    drop(old);
    assert_eq!(of(&bench, "a"), [b"k"]);
}

/// From the start of a removal until it is acknowledged, its tenants accept no writes. Other tenants are unaffected.
#[test]
fn a_scope_is_closed_until_it_is_opened() {
    let bench = Bench::new(StoreSettings::default());
    let a = fill(&bench, "a");
    let b = fill(&bench, "b");
    bench.remover.remove(&of_tenant("a", 1)).unwrap();
    assert_eq!(status_of(&bench, "a").1, "removing");
    assert_eq!(put_in(&bench, a, b"k", b"v").unwrap_err().kind(), Kind::Busy);
    assert_eq!(bench.namespace.make_dir(a, b"d", owner()).unwrap_err().kind(), Kind::Busy);
    assert_eq!(bench.namespace.make_symlink(a, b"l", b"t", owner()).unwrap_err().kind(), Kind::Busy);
    assert_eq!(bench.tenants.remove_tenant(b"a").unwrap_err().kind(), Kind::Busy);
    put_in(&bench, b, b"k", b"v").unwrap();
    bench.namespace.rename((b, b"k"), (b, b"k2"), RenameHow::Replace, None).unwrap();
    assert_eq!(status_of(&bench, "b").1, "ready");
    bench.remover.open_scope(&Scope::Tenant(tenant("a")), Generation(1)).unwrap();
    put_in(&bench, a, b"k", b"v").unwrap();
    bench.sound();
}

#[test]
fn a_tenant_made_during_a_global_removal_is_born_closed() {
    let mut bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    bench.remover.remove(&global(7)).unwrap();
    let born = bench.make_own_tenant(b"born", 0o755).unwrap();
    assert_eq!(put_in(&bench, born, b"k", b"v").unwrap_err().kind(), Kind::Busy);
    bench.remover.open_scope(&Scope::Global, Generation(7)).unwrap();
    put_in(&bench, born, b"k", b"v").unwrap();
    assert_eq!(status_of(&bench, "born").0, 7);
    bench.reopen();
    assert_eq!(of(&bench, "born"), [b"k"]);
}

/// Finishing an earlier removal does not reopen a tenant that a later removal, of that tenant or of all, still covers.
#[test]
fn an_earlier_removal_does_not_open_a_scope_for_a_later_one() {
    let bench = Bench::new(StoreSettings::default());
    let a = fill(&bench, "a");
    bench.remover.remove(&of_tenant("a", 1)).unwrap();
    bench.remover.remove(&global(2)).unwrap();
    bench.remover.open_scope(&Scope::Tenant(tenant("a")), Generation(1)).unwrap();
    assert_eq!(put_in(&bench, a, b"k", b"v").unwrap_err().kind(), Kind::Busy);
    bench.remover.open_scope(&Scope::Global, Generation(2)).unwrap();
    put_in(&bench, a, b"k", b"v").unwrap();
    assert_eq!(status_of(&bench, "a").0, 2);
}

/// If the kernel still references some of the removed nodes, the removal requests their invalidation in the kernel's
/// cache, and does not finish until the kernel has forgotten them.
#[test]
fn a_removal_waits_until_its_nodes_are_forgotten() {
    let bench = Bench::new(StoreSettings::default());
    let dir = fill(&bench, "a");
    let sub = bench.child(dir, b"sub").unwrap();
    let value = bench.child(dir, b"value").unwrap();
    bench.tree.add_reference(sub).unwrap();
    bench.tree.add_reference(value).unwrap();
    let events = bench.events.subscribe();
    let (sender, receiver) = mpsc::channel();
    let removing = std::thread::spawn({
        let store = Arc::clone(&bench);
        move || {
            store.remover.remove(&of_tenant("a", 1)).unwrap();
            sender.send(()).unwrap();
        }
    });
    let Ok(Event::Emptied { directories, mut known, forgotten }) = events.recv() else { panic!() };
    assert_eq!(
        receiver.try_recv(),
        Err(std::sync::mpsc::TryRecvError::Empty),
        "it goes on before the kernel has forgotten"
    );
    let mut expected = [sub, value];
    known.sort();
    expected.sort();
    assert_eq!((directories, known), (vec![(dir, tenant("a"))], expected.to_vec()));
    assert!(bench.records.find_key(&tenant("a"), &key(b"value")).unwrap().is_none());
    drop(forgotten);
    receiver.recv().unwrap();
    removing.join().unwrap();
    bench.tree.release_references(sub, 1);
    bench.tree.release_references(value, 1);
    bench.remover.open_scope(&Scope::Tenant(tenant("a")), Generation(1)).unwrap();
    assert!(matches!(events.recv(), Ok(Event::Opened)));
    bench.sound();
}

/// A description of a foreign file, and a function that plants it below `data/t/a`.
type Plant = (&'static str, fn(&Path, &Path));

fn plants() -> Vec<Plant> {
    fn shard(top: &Path) -> PathBuf {
        shard_of(top, "abcd0000000000000000000000000000")
    }
    fn shard_of(top: &Path, name: &str) -> PathBuf {
        let digest = Digest::parse(name.as_bytes()).unwrap();
        let dir = top.join("0").join(Superblock::new().shards().path(digest));
        std::fs::create_dir_all(&dir).unwrap();
        dir
    }
    vec![
        ("a file beside the epochs", |top, _| std::fs::write(top.join("notes"), "x").unwrap()),
        ("a directory beside the shards", |top, _| std::fs::create_dir(top.join("0/lost+found")).unwrap()),
        ("a file beside the shards", |top, _| std::fs::write(top.join("0/ab"), "x").unwrap()),
        ("a file between the levels", |top, _| {
            std::fs::write(shard(top).parent().unwrap().join("zz"), "x").unwrap()
        }),
        ("a file that is named like no record", |top, _| {
            std::fs::write(shard(top).join("key"), "x").unwrap()
        }),
        ("a file without metadata", |top, _| {
            std::fs::write(shard(top).join("abcd0000000000000000000000000000"), "x").unwrap()
        }),
        ("a link", |top, outside| {
            std::os::unix::fs::symlink(outside, shard(top).join("abcd0000000000000000000000000000")).unwrap()
        }),
        ("a link to a directory", |top, outside| {
            std::os::unix::fs::symlink(outside.parent().unwrap(), top.join("0/ee")).unwrap()
        }),
        ("another tenant's record", |top, _| {
            let of_b = records(top.ancestors().nth(3).unwrap())
                .into_iter()
                .find(|p| p.to_str().unwrap().contains("/t/b/"))
                .unwrap();
            let name = of_b.file_name().unwrap().to_str().unwrap().to_owned();
            let dir = shard_of(top, &name);
            let done = std::process::Command::new("cp").arg("-a").arg(&of_b).arg(dir.join(name)).status();
            assert!(done.unwrap().success());
        }),
        ("a record under another name", |top, _| {
            let store = top.ancestors().nth(3).unwrap();
            let of_a = records(store).into_iter().find(|p| p.to_str().unwrap().contains("/t/a/")).unwrap();
            let to = shard(top).join("abcd0000000000000000000000000000");
            let done = std::process::Command::new("cp").arg("-a").arg(&of_a).arg(to).status();
            assert!(done.unwrap().success());
        }),
    ]
}

#[test]
fn a_tenants_removal_is_refused_where_ownership_is_not_proven() {
    for (what, plant) in plants() {
        let bench = Bench::new(StoreSettings::default());
        fill(&bench, "a");
        fill(&bench, "b");
        bench.remover.prove_scope_ownership(&Scope::Tenant(tenant("a"))).expect(what);
        let outside = bench.dir.path().join("outside");
        std::fs::write(&outside, "x").unwrap();
        plant(&bench.root().join("data/t/a"), &outside);
        let before = tree(&bench);
        let refused = bench.remover.prove_scope_ownership(&Scope::Tenant(tenant("a"))).expect_err(what);
        assert_eq!(refused.kind(), Kind::UnprovenOwnership, "{what}");
        assert!(refused.to_string().contains("data/t/a/"), "{what}: {refused}");
        assert_eq!(tree(&bench), before, "{what}");
        bench.remover.prove_scope_ownership(&Scope::Tenant(tenant("b"))).expect(what);
        // A foreign file that appears after the ownership check is quarantined. It is not deleted, and does not block the
        // removal.
        remove(&bench, &of_tenant("a", 1));
        assert_eq!(names_in(&bench.root().join("data/.quarantine")).len(), 1, "{what}");
        assert_eq!(of(&bench, "a"), [b""; 0], "{what}");
        assert_eq!(of(&bench, "b").len(), 6, "{what}");
        assert_eq!(std::fs::read(&outside).unwrap(), b"x", "{what}");
        bench.sound();
    }
    let bench = Bench::new(StoreSettings::default());
    let unknown = bench.remover.prove_scope_ownership(&Scope::Tenant(tenant("nobody"))).unwrap_err();
    assert_eq!(unknown.kind(), Kind::UnknownTenant);
}

#[test]
fn what_takes_the_place_of_a_proven_record_is_looked_into_again() {
    let bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    bench.remover.prove_scope_ownership(&Scope::Tenant(tenant("a"))).unwrap();
    let is_its = |p: &PathBuf| p.to_str().unwrap().contains("/t/a/");
    let proven = records(&bench.root()).into_iter().find(is_its).unwrap();
    // Keep the old file open, so that the replacement cannot get the same inode number.
    let _old = std::fs::File::open(&proven).unwrap();
    std::fs::remove_file(&proven).unwrap();
    std::fs::write(&proven, "no record").unwrap();
    remove(&bench, &of_tenant("a", 1));
    let kept = names_in(&bench.root().join("data/.quarantine"));
    assert_eq!(kept.len(), 1);
    assert_eq!(std::fs::read(bench.root().join("data/.quarantine").join(&kept[0])).unwrap(), b"no record");
    bench.sound();
}

#[test]
fn a_logical_removal_hides_now_and_deletes_later() {
    let mut bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    let occupied = bench.reporter.status().used_bytes;
    remove(&bench, &Pending { mode: Mode::Logical, ..of_tenant("a", 1) });
    assert_eq!(of(&bench, "a"), [b""; 0]);
    assert_eq!(status_of(&bench, "a"), (1, "ready", 0, 0));
    assert_eq!(bench.reporter.status().used_bytes, occupied, "it occupies the disk still");
    let trash = bench.root().join("data/.trash");
    assert_eq!(names_in(&trash), ["1"]);
    assert!(bench.remover.empty_trash().unwrap());
    assert_eq!(names_in(&trash), [""; 0]);
    assert_eq!(bench.reporter.status().used_bytes, 0);
    assert!(!bench.remover.empty_trash().unwrap());
    // A later physical removal also deletes the files that a logical one has moved to the trash.
    fill(&bench, "a");
    remove(&bench, &Pending { mode: Mode::Logical, ..of_tenant("a", 2) });
    bench.reopen();
    assert_eq!(names_in(&trash), ["2"]);
    assert_eq!((bench.reporter.status().used_bytes, bench.reporter.status().keys), (occupied, 0));
    remove(&bench, &of_tenant("a", 3));
    assert_eq!(names_in(&trash), [""; 0]);
    assert_eq!(bench.reporter.status().used_bytes, 0);
    bench.sound();
}

/// A store opened with a pending removal keeps its tenants unwritable, empty and unscanned until the removal is applied.
#[test]
fn a_pending_scope_is_not_recovered() {
    let mut bench = Bench::new(StoreSettings::default());
    let before = {
        fill(&bench, "a");
        fill(&bench, "b");
        tree(&bench)
    };
    let counted = status_of(&bench, "a");
    assert_eq!(counted.2, 4, "three values and a link");
    for pending in [of_tenant("a", 9), global(9)] {
        bench.drop_store();
        bench.store = Some(open_pending(&bench.root(), std::slice::from_ref(&pending)));
        let expected: BTreeMap<_, _> = before
            .clone()
            .into_iter()
            .filter(|((t, _), _)| !pending.scope.includes_tenant(&tenant(t)))
            .collect();
        assert_eq!(tree(&bench), expected);
        let removing = status_of(&bench, "a");
        assert_eq!(removing.1, "removing");
        assert_eq!((removing.2, removing.3), (counted.2, counted.3), "what is not deleted is counted");
        let a = bench.tree.tenant_node(&tenant("a")).unwrap();
        assert_eq!(put_in(&bench, a, b"k", b"v").unwrap_err().kind(), Kind::Busy);
        assert!(!records(&bench.root()).is_empty(), "nothing was deleted yet");
    }
    remove(&bench, &global(9));
    assert_eq!(tree(&bench).len(), 0);
    assert!(records(&bench.root()).is_empty());
    let gone = status_of(&bench, "a");
    assert_eq!((gone.0, gone.1, gone.2, gone.3), (9, "ready", 0, 0));
    bench.sound();
}

pub(super) fn open_pending(root: &Path, pending: &[Pending]) -> Arc<Store> {
    for _ in 0..1_000_000 {
        match StoreRoot::lock_without_checking_removals(root) {
            Err(e) if e.kind() == Kind::Locked => std::thread::yield_now(),
            locked => {
                let settings = StoreSettings::default();
                return Store::open(locked.unwrap(), &settings, pending, &mut |_, _| {}).unwrap();
            }
        }
    }
    panic!("the store stays locked");
}

/// An epoch directory that is older than the last applied removal is garbage. An epoch directory that is newer than
/// every known removal means that the ledger is outdated.
#[test]
fn epoch_directories_are_judged_by_the_markers() {
    let mut bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    let saved = bench.dir.path().join("saved");
    let epoch_0 = bench.root().join("data/t/a/0");
    let copy = |from: &Path, to: &Path| {
        let done = std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap();
        assert!(done.success());
    };
    copy(&epoch_0, &saved);
    remove(&bench, &of_tenant("a", 4));
    bench.drop_store();
    copy(&saved, &epoch_0);
    bench.open();
    assert_eq!(of(&bench, "a"), [b""; 0], "an older epoch came back");
    assert_eq!(names_in(&bench.root().join("data/t/a")), ["4"]);
    bench.remover.empty_trash().unwrap();
    bench.sound();
    bench.drop_store();
    // An old record copied into the new epoch's directory is not served.
    std::fs::remove_dir(bench.root().join("data/t/a/4")).unwrap();
    copy(&saved, &bench.root().join("data/t/a/4"));
    bench.open();
    assert_eq!(of(&bench, "a"), [b""; 0], "an older record came back");
    bench.drop_store();
    std::fs::create_dir(bench.root().join("data/t/a/5")).unwrap();
    let ledger = || std::fs::read(bench.root().join("ledger.redb")).unwrap();
    let before = ledger();
    let beside = names_in(&bench.root());
    let refused = open_store(&bench.root(), &StoreSettings::default()).unwrap_err();
    assert_eq!(refused.kind(), Kind::Corrupt);
    assert!(ledger() == before, "a refused start changed the ledger");
    assert_eq!(names_in(&bench.root()), beside, "a refused start made or took a file");
    assert!(refused.to_string().contains("data/t/a/5"), "{refused}");
    // The start is also refused if the trash comes from a removal that the ledger does not know, since that trash is
    // the only trace of the removal.
    std::fs::remove_dir(bench.root().join("data/t/a/5")).unwrap();
    let forgotten = bench.root().join("data/.trash/6");
    std::fs::create_dir(&forgotten).unwrap();
    std::fs::rename(&saved, forgotten.join("a@4.1")).unwrap();
    let refused = open_store(&bench.root(), &StoreSettings::default()).unwrap_err();
    assert_eq!(refused.kind(), Kind::Corrupt);
    assert!(refused.to_string().contains("data/.trash/6/a@4.1"), "{refused}");
    assert_eq!(names_in(&forgotten), ["a@4.1"], "nothing was deleted");
    assert!(ledger() == before, "a refused start changed the ledger");
}

/// Other tenants get the removed tenant's space at once, even if it had filled the quota.
#[test]
fn a_removal_makes_room_for_others_at_once() {
    let mut settings = StoreSettings::default();
    settings.quota.size_bytes = Some(1 << 20);
    let bench = Bench::new(settings);
    let a = bench.make_own_tenant(b"a", 0o755).unwrap();
    for n in 0..14_u8 {
        put_in(&bench, a, &[b'k', b'a' + n], &[n; 65536]).unwrap();
    }
    let held = bench.root().join("data/.trash");
    bench.remover.remove(&of_tenant("a", 1)).unwrap();
    assert_eq!(names_in(&held), [""; 0]);
    put(&bench, b"k", &[1; 500_000]).unwrap();
    assert_eq!(bench.counters.evicted_keys(), 0);
    bench.sound();
}

#[test]
fn modes_of_what_is_made_are_private() {
    let bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    remove(&bench, &of_tenant("a", 1));
    let mode = |path: &str| bench.root().join(path).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(mode("data/t/a/1"), 0o700);
    assert_eq!(mode("data/.trash"), 0o700);
    assert_eq!(mode(""), 0o700, "the store's own directory keeps everybody else out");
}

/// If the quarantine is full, a removal deletes nothing to make room. It fails with a reason, and can be
/// repeated.
#[test]
fn a_full_quarantine_fails_a_removal_and_loses_nothing() {
    let bench = Bench::new(StoreSettings::default());
    fill(&bench, "a");
    let quarantine = bench.root().join("data/.quarantine");
    let stranger = bench.root().join("data/t/a/notes");
    for n in 0..limits::QUARANTINED_RECORDS {
        std::fs::write(quarantine.join(format!("kept.{n}")), "x").unwrap();
    }
    std::fs::write(&stranger, "notes").unwrap();
    let refused = bench.remover.remove(&of_tenant("a", 1)).unwrap_err();
    assert_eq!(refused.kind(), Kind::NotEmpty);
    let says = refused.to_string();
    assert!(says.contains("data/t/a/notes") && says.contains("quarantine is full"), "{says}");
    assert_eq!(std::fs::read(&stranger).unwrap(), b"notes");
    assert_eq!(names_in(&quarantine).len(), limits::QUARANTINED_RECORDS);
    assert_eq!(status_of(&bench, "a").1, "removing");
    assert!(!bench.storage().applied().covers(&of_tenant("a", 1).scope, Generation(1)));
    std::fs::remove_file(quarantine.join("kept.0")).unwrap();
    remove(&bench, &of_tenant("a", 1));
    let kept = names_in(&quarantine).into_iter().find(|name| name.starts_with("a.stranger.")).unwrap();
    assert_eq!(std::fs::read(quarantine.join(kept)).unwrap(), b"notes");
    assert_eq!(status_of(&bench, "a"), (1, "ready", 0, 0));
    bench.sound();
}

#[test]
fn a_removed_tenant_is_forgotten_once_nothing_refers_to_it() {
    let bench = Bench::new(StoreSettings::default());
    bench.stop_periodic_threads();
    let entries = || {
        bench.evictor.evict_to_watermarks();
        bench.index.lock().tenants_in_use()
    };
    let dirs = ["gone", "written", "open"].map(|name| fill(&bench, name));
    let mut staged = stage(&bench, dirs[1], b"k", b"late").unwrap();
    let open = bench.child(dirs[2], b"value").unwrap();
    bench.tree.add_reference(open).unwrap();
    bench.errors.note_error_about(
        crate::store::base::report::errors::ErrorSubject::Keys(tenant("gone")),
        "cannot evict".into(),
    );
    // Run the removal twice, as the daemon does if its acknowledgement to the ledger fails.
    bench.remover.remove(&global(1)).unwrap();
    remove(&bench, &global(1));
    for name in ["gone", "written", "open"] {
        bench.tenants.remove_tenant(name.as_bytes()).unwrap();
    }
    assert_eq!(
        (entries(), bench.remover.ownership_checksum_set_count(), bench.reporter.status().last_error),
        (3, 0, None)
    );
    assert_eq!(bench.writer.publish(&mut staged, Writer::Closed).unwrap_err().kind(), Kind::Stale);
    drop(staged);
    assert_eq!((entries(), bench.tenant_epoch_of(open).unwrap().tenant.as_str()), (2, "open"));
    bench.tree.release_references(open, 1);
    assert_eq!(entries(), 1);
    fill(&bench, "gone");
    bench.sound();
}

#[test]
fn the_table_of_tenants_does_not_grow_with_those_that_come_and_go() {
    let bench = Bench::new(StoreSettings::default());
    bench.stop_periodic_threads();
    for n in 0..20 {
        // Create each tenant before deleting the previous one, so that the last entry of the index's tenant table is
        // often in use. The table must stay small all the same.
        fill(&bench, &format!("pod-{}", n + 1));
        if n > 0 {
            remove(&bench, &of_tenant(&format!("pod-{n}"), n));
            bench.tenants.remove_tenant(format!("pod-{n}").as_bytes()).unwrap();
        }
        bench.evictor.evict_to_watermarks();
        assert!(bench.index.lock().tenants().len() <= 3);
        bench.sound();
    }
}

#[test]
fn an_accepted_removal_stands_for_the_earlier_ones_of_its_scope_until_it_ends() {
    let bench = Bench::new(StoreSettings::default());
    let accepted =
        || [1, 2, 3].map(|generation| bench.remover.has_accepted(&of_tenant("default", generation)));
    bench.remover.accept_removal(&of_tenant("default", 2));
    assert_eq!(accepted(), [true, true, false]);
    remove(&bench, &of_tenant("default", 2));
    assert_eq!(accepted(), [false; 3]);
}

#[test]
fn a_closed_fence_cancels_the_old_epoch_and_only_delays_the_next() {
    let bench = Bench::new(StoreSettings::default());
    bench.remover.remove(&of_tenant("default", 1)).unwrap();
    let tenant_epoch = bench.tenant_epoch(&Tenant::default_tenant()).unwrap();
    assert_eq!(tenant_epoch.fence.commit(Epoch(0)).unwrap_err().kind(), Kind::Stale);
    assert_eq!(tenant_epoch.fence.commit(Epoch(1)).unwrap_err().kind(), Kind::Busy);
}
