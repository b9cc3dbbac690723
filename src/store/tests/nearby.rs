//! Tests of opening records by kernel file handle, which only root can do.

use std::fs;

use super::*;
use crate::at_once::run_without_blocking;
use crate::store::record_file::RecordPath;

/// Reads a value through its file handle, even if its path is cached.
fn by_handle(store: &Store, id: NodeId) -> Result<Option<Vec<u8>>> {
    let locked = store.records.lock_key(id)?.unwrap();
    let tenant_epoch = &locked.tenant_epoch;
    let place = &locked.place;
    let found = store.records.open_by_handle(tenant_epoch, place, id)?;
    found.map(|(file, _)| crate::os::read_all(&file)).transpose()
}

fn path_of(store: &Store, id: NodeId) -> std::path::PathBuf {
    let (tenant_epoch, place) = store.records.tenant_epoch_and_record_path(id).unwrap();
    let RecordPath { digest, .. } = place;
    store.path().join(tenant_epoch.shards.canonical_path(&tenant_epoch.tenant, tenant_epoch.epoch, digest))
}

#[test]
fn a_record_is_found_by_its_handle_while_it_is_its_keys() {
    if !os::can_open_by_handle() {
        return;
    }
    let bench = Bench::new(StoreSettings::default());
    let id = put(&bench, b"a", b"one").unwrap();
    assert_eq!(by_handle(&bench, id).unwrap().unwrap(), b"one");
    let dir = default_dir(&bench);
    bench.namespace.rename((dir, b"a"), (dir, b"b"), crate::os::RenameHow::Replace, None).unwrap();
    assert_eq!(by_handle(&bench, id).unwrap().unwrap(), b"one", "it is the same file");
    let next = put(&bench, b"b", b"two").unwrap();
    assert_eq!(by_handle(&bench, next).unwrap().unwrap(), b"two");
    // The handle is not used once its file is unlinked or is no longer the key's record.
    let open = fs::File::open(path_of(&bench, next)).unwrap();
    fs::remove_file(path_of(&bench, next)).unwrap();
    assert_eq!(by_handle(&bench, next).unwrap(), None);
    drop(open);
    assert_eq!(by_handle(&bench, next).unwrap(), None);
    assert_eq!(read(&bench, next), None, "it is a miss");
    bench.sound();
}

#[test]
fn after_a_record_that_was_on_the_disk_the_next_are_not_read_at_once() {
    if !os::can_open_by_handle() {
        return;
    }
    let bench = Bench::new(StoreSettings::default());
    let id = put(&bench, b"a", b"one").unwrap();
    assert!(run_without_blocking(|| by_handle(&bench, id)).unwrap().is_some());
    bench.records.handle_open_speed_tracker().of(|| std::thread::sleep(std::time::Duration::from_millis(1)));
    assert_eq!(run_without_blocking(|| by_handle(&bench, id)).unwrap_err().kind(), Kind::WouldWait);
    // On a busy machine, an open from memory can be slow too.
    let is_quick_again = (0..1000).any(|_| {
        assert!(by_handle(&bench, id).unwrap().is_some(), "who may wait is served");
        run_without_blocking(|| by_handle(&bench, id)).is_ok_and(|value| value.is_some())
    });
    assert!(is_quick_again, "they were in memory");
}

#[test]
fn a_clean_stop_keeps_the_handles_and_a_copy_has_none_of_them() {
    if !os::can_open_by_handle() {
        return;
    }
    let mut bench = Bench::new(StoreSettings::default());
    put(&bench, b"a", b"one").unwrap();
    let found = |bench: &Bench| by_handle(bench, bench.child(default_dir(bench), b"a").unwrap()).unwrap();
    bench.close_and_reopen();
    assert_eq!(found(&bench).unwrap(), b"one");
    bench.close().unwrap();
    bench.drop_store();
    let original = bench.dir.path().join("original");
    fs::rename(bench.root(), &original).unwrap();
    let copied = std::process::Command::new("cp").arg("-a").args([&original, &bench.root()]).status();
    assert!(copied.unwrap().success());
    bench.open();
    assert_eq!(found(&bench), None, "that is the original's file");
    assert_eq!(get(&bench, b"a").unwrap(), b"one");
}

#[test]
fn a_change_that_would_wait_is_known_beforehand() {
    let bench = Bench::new(StoreSettings::default());
    let id = put(&bench, b"a", b"one").unwrap();
    let dir = default_dir(&bench);
    bench.namespace.rename((dir, b"a"), (dir, b"b"), crate::os::RenameHow::Replace, None).unwrap();
    // Keep the file open so that its path stays in the kernel's cache. A cache-only lookup can still fail if anything
    // on the machine is mounted at that moment, so try several times.
    let _open = fs::File::open(path_of(&bench, id)).unwrap();
    assert!(
        (0..100).any(|_| !bench.reader.is_change_likely_to_block(id))
            && !bench.reader.is_change_likely_to_block(dir)
    );
    let held = bench.records.lock_key(id).unwrap();
    assert!(bench.reader.is_change_likely_to_block(id), "the holder of its key may be reading the disk");
    drop(held);
    fs::remove_file(path_of(&bench, id)).unwrap();
    assert!(bench.reader.is_change_likely_to_block(id), "the kernel's cache does not lead to it");
}
