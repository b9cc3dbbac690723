//! Tests which values survive a failed sync. `mount-tests/daemon/disk_faults.rs` has a disk that really fails.

use std::os::unix::fs::FileExt;

use super::*;
use crate::config::{Checksum, limits};
use crate::step::at_calls;
use crate::store::SyncScope;
use crate::store::Writer;

/// A store without background threads, so that only the test checks the disk.
pub(super) struct Quiet(pub(super) Bench);

impl Quiet {
    pub(super) fn new(settings: StoreSettings) -> Quiet {
        crate::step::set_single_threaded(true);
        Quiet(Bench::new(settings))
    }
}

impl Drop for Quiet {
    fn drop(&mut self) {
        crate::step::set_single_threaded(false);
    }
}

fn failing<T>(call: &'static str, run: impl FnOnce() -> T) -> T {
    at_calls(Some(Box::new(move |name| (name == call).then_some(libc::EIO))));
    let result = run();
    at_calls(None);
    result
}

fn sorted(store: &Store) -> Vec<String> {
    let mut names = names(store);
    names.sort();
    names
}

/// Stores values of every kind, and fails a sync. `old`, `pinned`, `renamed` and `synced` are known to be on the disk.
fn fail_sync(bench: &Bench) {
    let dir = default_dir(bench);
    let [_, _, edited] = [&b"old"[..], b"moved", b"edited"].map(|name| put(bench, name, b"value").unwrap());
    bench.horizon.sync_filesystem_and_save_time().unwrap();
    std::thread::sleep(limits::CLOCK_STEP);
    put(bench, b"new", b"value").unwrap();
    bench.attributes.set_pinned(put(bench, b"pinned", b"value").unwrap(), true).unwrap();
    let synced = put(bench, b"synced", b"value").unwrap();
    bench
        .attributes
        .sync_value(synced, &std::fs::File::open(bench.record(b"synced")).unwrap(), SyncScope::All)
        .unwrap();
    bench.namespace.rename((dir, b"moved"), (dir, b"renamed"), crate::os::RenameHow::Replace, None).unwrap();
    let (file, _) = bench.begin_changing_edit(edited).unwrap().unwrap();
    file.write_all_at(b"more", 5).unwrap();
    bench.editor.end_edit(edited, &file).unwrap();
    failing("syncfs", || bench.horizon.sync_filesystem_and_save_time()).unwrap_err();
}

fn assert_only_synced_values_are_left(bench: &Bench) {
    assert_eq!(sorted(bench), ["old", "pinned", "renamed", "synced"]);
    assert_eq!(bench.disk_check.disk_status().lost_values, 2);
    assert!(bench.reporter.status().last_error.unwrap().contains("failed to write: 2 recently written"));
    assert_eq!((bench.reporter.status().state, get(bench, b"old").unwrap()), ("ready", b"value".into()));
}

/// A miss would be untrue, since the value can be back later.
fn assert_gets_fail(bench: &Bench, name: &[u8]) {
    let id = bench.records.find_key(&Tenant::default_tenant(), &key(name)).unwrap().unwrap();
    assert_eq!(bench.reporter.status().state, "disk_failed");
    assert_eq!(bench.tree.attr(id).unwrap_err().errno(), libc::EIO);
    assert_eq!(
        bench.reader.open_value(id, None, ReadFrom::PageCache).err().map(|e| e.errno()),
        Some(libc::EIO)
    );
}

#[test]
fn a_failed_disk_serves_nothing_and_drops_unsynced_values_when_it_works_again() {
    let bench = &mut Quiet::new(StoreSettings::default());
    let bench = &mut bench.0;
    fail_sync(bench);
    assert_gets_fail(bench, b"old");
    assert_eq!(put(bench, b"refused", b"value").unwrap_err().errno(), libc::EIO);
    bench.horizon.sync_filesystem_and_save_time().expect_err("a second sync must not vouch for the values");
    for call in ["fdatasync", "syncfs"] {
        failing(call, || bench.disk_check.check_disk(false));
        assert_eq!(bench.reporter.status().state, "disk_failed");
    }
    bench.disk_check.check_disk(false);
    assert_only_synced_values_are_left(bench);
    assert_eq!(bench.disk_check.disk_status().failures, 1);
    put(bench, b"later", b"value").unwrap();
    bench.reopen();
    assert_eq!(sorted(bench), ["later", "old", "pinned", "renamed", "synced"]);
}

#[test]
fn a_failed_disk_defers_no_publication_so_that_the_close_reports_the_error() {
    let bench = &Quiet::new(StoreSettings::default());
    let bench = &bench.0;
    let [mut before, mut after] =
        [b"a.tmp", b"b.tmp"].map(|name| stage(bench, default_dir(bench), name, b"value").unwrap());
    bench.quotas.sample_disk(0).unwrap();
    let attr = crate::os::stat(&**before.file()).unwrap();
    assert!(bench.writer.reserve_for_deferred_publication(&mut before, &attr).unwrap());
    failing("syncfs", || bench.horizon.sync_filesystem_and_save_time()).unwrap_err();
    bench.quotas.sample_disk(0).unwrap();
    assert!(!bench.writer.reserve_for_deferred_publication(&mut after, &attr).unwrap());
    assert_eq!(bench.writer.publish(&mut after, Writer::Closed).unwrap_err().errno(), libc::EIO);
}

#[test]
fn a_stop_or_a_crash_after_a_failed_sync_keeps_no_unsynced_value() {
    for (stops, checksum) in [(true, Checksum::On), (false, Checksum::Off)] {
        let bench = &mut Quiet::new(StoreSettings { checksum, ..StoreSettings::default() });
        let bench = &mut bench.0;
        fail_sync(bench);
        if stops {
            bench.close().unwrap_err();
        }
        bench.reopen();
        assert_only_synced_values_are_left(bench);
    }
}

#[test]
fn a_value_that_could_not_be_deleted_yet_is_a_miss_and_new_values_are_served() {
    let bench = &Quiet::new(StoreSettings::default());
    let bench = &bench.0;
    fail_sync(bench);
    failing("unlink", || bench.disk_check.check_disk(false));
    assert!(bench.reporter.status().state == "ready" && sorted(bench).contains(&"new".to_owned()));
    put(bench, b"later", b"value").unwrap();
    assert_eq!((get(bench, b"new"), get(bench, b"later")), (None, Some(b"value".into())));
    bench.horizon.sync_filesystem_and_save_time().unwrap_err();
    bench.disk_check.check_disk(false);
    assert_eq!(sorted(bench), ["later", "old", "pinned", "renamed", "synced"]);
    bench.horizon.sync_filesystem_and_save_time().unwrap();
}

#[test]
fn a_failed_fsync_costs_its_own_value_only_and_a_second_does_not_save_it() {
    let bench = &Quiet::new(StoreSettings::default());
    let bench = &bench.0;
    let id = put(bench, b"k", b"value").unwrap();
    bench.horizon.sync_filesystem_and_save_time().unwrap();
    put(bench, b"unsynced", b"value").unwrap();
    let file = std::fs::File::open(bench.record(b"k")).unwrap();
    failing("fsync", || bench.attributes.sync_value(id, &file, SyncScope::All)).unwrap_err();
    bench.attributes.sync_value(id, &file, SyncScope::All).unwrap_err();
    bench.disk_check.check_disk(true);
    assert_eq!((bench.reporter.status().state, sorted(bench)), ("ready", vec!["unsynced".to_owned()]));
    assert_eq!((bench.disk_check.disk_status().failures, bench.disk_check.disk_status().lost_values), (0, 1));
}

#[test]
fn a_failed_probe_loses_no_value() {
    let bench = &Quiet::new(StoreSettings::default());
    let bench = &bench.0;
    put(bench, b"k", b"value").unwrap();
    failing("create", || bench.disk_check.check_disk(false));
    assert_gets_fail(bench, b"k");
    bench.disk_check.check_disk(false);
    assert_eq!((bench.reporter.status().state, get(bench, b"k")), ("ready", Some(b"value".into())));
}
