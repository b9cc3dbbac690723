//! Tests which calls of the disk an operation makes, and what it does when one of them is refused.

use std::sync::mpsc;

use super::removal::{fill, global, of_tenant};
use super::room::VALUE;
use super::write_errors::Quiet;
use super::*;
use crate::config::{Durability, limits};
use crate::format::record::XATTR;
use crate::scope::Mode;
use crate::step::at_calls;

/// The calls of the disk that `run` makes, in their order.
fn calls_of<T>(run: impl FnOnce() -> T) -> Vec<&'static str> {
    let (sender, calls) = mpsc::channel();
    at_calls(Some(Box::new(move |name| {
        sender.send(name).unwrap();
        None
    })));
    run();
    at_calls(None);
    calls.iter().collect()
}

fn count<T>(call: &str, run: impl FnOnce() -> T) -> usize {
    calls_of(run).into_iter().filter(|name| *name == call).count()
}

fn failing_once<T>(call: &'static str, errno: i32, run: impl FnOnce() -> T) -> T {
    let mut errno = Some(errno);
    at_calls(Some(Box::new(move |name| errno.take_if(|_| name == call))));
    let result = run();
    at_calls(None);
    result
}

fn remove_logically(store: &Store, name: &str, generation: u64) {
    let removal = Pending { mode: Mode::Logical, ..of_tenant(name, generation) };
    store.remover.remove(&removal).unwrap();
    store.remover.open_scope(&removal.scope, removal.generation).unwrap();
}

#[test]
fn known_records_leave_the_trash_without_being_read() {
    let Quiet(bench) = &Quiet::new(StoreSettings::default());
    fill(bench, "a");
    remove_logically(bench, "a", 1);
    assert_eq!(count("getxattr", || assert!(bench.remover.empty_trash().unwrap())), 0);
    assert_eq!(names_in(&bench.root().join("data/.trash")), [""; 0]);
}

/// If a tenant's directory is missing, a removal creates its next epoch's directory last. That mkdir must be synced too.
#[test]
fn a_removal_syncs_its_last_new_directory_with_few_tenants_and_with_many() {
    for tenants in [limits::SYNCED_ONE_BY_ONE, limits::SYNCED_ONE_BY_ONE + 1] {
        let Quiet(bench) = &Quiet::new(StoreSettings::default());
        for n in 1..tenants {
            bench.namespace.make_dir(ROOT, format!("t{n}").as_bytes(), owner()).unwrap();
        }
        std::fs::remove_dir_all(bench.root().join("data/t/t1")).unwrap();
        let calls = calls_of(|| bench.remover.remove(&global(1)).unwrap());
        let last = calls.rsplit(|call| *call == "mkdir").next().unwrap();
        assert!(last.contains(&"fsync") || last.contains(&"syncfs"), "{tenants} tenants: {last:?}");
    }
}

#[test]
fn on_a_full_disk_a_tenant_whose_directory_is_missing_takes_its_next_epoch_from_the_trash() {
    let Quiet(bench) = &Quiet::new(StoreSettings::default());
    fill(bench, "a");
    remove_logically(bench, "a", 1);
    let top = bench.root().join("data/t/a");
    std::fs::remove_dir_all(&top).unwrap();
    // Simulate a disk on which the tenant's own directory takes the last block, so that every later mkdir fails.
    at_calls(Some(Box::new(move |name| (name == "mkdir" && top.exists()).then_some(libc::ENOSPC))));
    remove_logically(bench, "a", 2);
    at_calls(None);
    assert_eq!(names_in(&bench.root().join("data/t/a")), ["2"]);
    assert_eq!(names_in(&bench.root().join("data/.trash")), [""; 0]);
}

#[test]
fn only_a_mode_with_special_bits_is_set_again_after_the_create() {
    let Quiet(bench) = &Quiet::new(StoreSettings::default());
    for (mode, expected) in [(0o600, 0), (0o4700, 1)] {
        let create = || {
            let owner = Owner { mode, ..owner() };
            let staged = bench.writer.stage(default_dir(bench), b"k", RecordKind::File, owner).unwrap();
            assert_eq!(staged.file().metadata().unwrap().mode() & 0o7777, mode);
        };
        assert_eq!(count("chmod", create), expected, "{mode:o}");
    }
}

#[test]
fn a_put_does_not_take_an_error_of_the_disk_for_a_missing_shard() {
    for call in ["mkdir", "rename"] {
        let Quiet(bench) = &Quiet::new(StoreSettings::default());
        let error = failing_once(call, libc::EIO, || put(bench, b"k", b"value")).expect_err(call);
        assert_eq!(error.errno(), libc::EIO, "{call}");
        assert_eq!(names(bench), [""; 0], "{call}");
    }
}

#[test]
fn the_two_directories_above_a_shard_are_synced_only_for_its_first_record() {
    let Quiet(bench) =
        &Quiet::new(StoreSettings { durability: Durability::Fsync, ..StoreSettings::default() });
    let first = count("fsync", || put(bench, b"k", b"first").unwrap());
    let second = count("fsync", || put(bench, b"k", b"second").unwrap());
    assert_eq!(first, second + 2);
}

#[test]
fn a_create_that_the_disk_refuses_evicts_one_key_and_is_tried_again() {
    let Quiet(bench) = &Quiet::new(StoreSettings::default());
    put(bench, b"a", &VALUE).unwrap();
    put(bench, b"b", &VALUE).unwrap();
    failing_once("create", libc::ENOSPC, || put(bench, b"new", b"value")).unwrap();
    assert_eq!(get(bench, b"new").unwrap(), b"value");
    assert_eq!(names(bench).len(), 2);
    bench.sound();
}

#[test]
fn a_shortage_that_is_over_costs_one_measurement_and_no_key() {
    let Quiet(bench) = &Quiet::new(StoreSettings::default());
    put(bench, b"k", &VALUE).unwrap();
    let space = bench.disk.measure_usable_space().unwrap();
    bench.disk.free_space_samples().record_sample(&os::FsSpace { available_bytes: 0, ..space });
    assert_eq!(count("statfs", || stage(bench, default_dir(bench), b"new", b"").unwrap()), 1);
    assert_eq!(names(bench), ["k"]);
}

/// A store that was copied without xattrs may have millions of invalid files, which do not fit in the quarantine.
#[test]
fn a_start_does_not_list_a_full_quarantine_for_each_file() {
    let Quiet(bench) = &mut Quiet::new(StoreSettings::default());
    put(bench, b"a", b"value").unwrap();
    put(bench, b"b", b"value").unwrap();
    for n in 0..limits::QUARANTINED_RECORDS {
        std::fs::write(bench.root().join(format!("data/.quarantine/{n}")), "").unwrap();
    }
    let mut listings = Vec::new();
    for name in [b"a", b"b"] {
        bench.drop_store();
        os::xattr_remove(std::fs::File::open(bench.record(name)).unwrap(), XATTR).unwrap();
        listings.push(count("getdents", || bench.open()));
    }
    assert_eq!(listings[0], listings[1]);
}

#[test]
fn an_ordinary_value_is_not_measured_again_after_a_scan() {
    let Quiet(bench) = &mut Quiet::new(StoreSettings::default());
    put(bench, b"k", &VALUE).unwrap();
    bench.reopen();
    assert_eq!(calls_of(|| bench.meter.remeasure_all_scheduled_value_sizes()), [""; 0]);
}
