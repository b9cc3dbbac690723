//! Tests of copied stores, with and without their extended attributes.

use std::fs::File;

use super::*;
use crate::config::limits;
use crate::error::Kind;
use crate::format::record::XATTR;
use crate::os;

fn strip(path: &Path) {
    assert!(os::xattr_remove(File::open(path).unwrap(), XATTR).unwrap());
}

/// Files without a record attribute stay in place when the quarantine is full.
#[test]
fn a_start_deletes_no_file_that_lacks_its_attribute() {
    let mut bench = Bench::new(StoreSettings::default());
    for name in [&b"good"[..], b"bare", b"bare too"] {
        put(&bench, name, name).unwrap();
    }
    let bare = [&b"bare"[..], b"bare too"].map(|name| bench.record(name));
    bench.drop_store();
    let quarantine = bench.root().join("data/.quarantine");
    for n in 0..limits::QUARANTINED_RECORDS - 1 {
        std::fs::write(quarantine.join(n.to_string()), "").unwrap();
    }
    bare.iter().for_each(|path| strip(path));
    for _ in 0..2 {
        bench.open();
        assert_eq!(names(&bench), ["good"]);
        assert_eq!(names_in(&quarantine).len(), limits::QUARANTINED_RECORDS);
        assert_eq!(bare.iter().filter(|path| path.exists()).count(), 1, "the other one had room");
        bench.drop_store();
    }
    bench.open();
    put(&bench, b"bare", b"again").unwrap();
    put(&bench, b"bare too", b"again").unwrap();
    assert_eq!(get(&bench, b"bare").unwrap(), b"again");
}

/// If the store of a killed daemon is copied in full to another disk, the copy keeps all values. If the copy is opened
/// after a reboot or on another machine, it keeps only the values that were synced.
#[test]
fn a_copy_has_the_values_that_the_original_has() {
    const HORIZON: &str = "user.fencefs.horizon";
    for (machine, kept) in [(None, &["new", "old"][..]), (Some("another"), &["old"])] {
        let mut bench = Bench::new(StoreSettings::default());
        put(&bench, b"old", b"old").unwrap();
        bench.horizon.sync_filesystem_and_save_time().unwrap();
        while bench
            .horizon
            .must_sync_before_publishing(&bench.writer.create_unlinked_probe_file().unwrap())
            .unwrap()
        {}
        put(&bench, b"new", b"new").unwrap();
        bench.drop_store();
        let original = bench.dir.path().join("original");
        std::fs::rename(bench.root(), &original).unwrap();
        let copied = std::process::Command::new("cp").arg("-a").args([&original, &bench.root()]).status();
        assert!(copied.unwrap().success());
        let data = File::open(bench.root().join("data")).unwrap();
        let noted = String::from_utf8(os::xattr_get(&data, HORIZON, 256).unwrap().unwrap()).unwrap();
        let words: Vec<&str> = noted.split(' ').collect();
        let there = format!("{} {} 999999", words[0], machine.unwrap_or(words[1]));
        os::xattr_set(&data, HORIZON, there.as_bytes(), os::XattrMode::Set).unwrap();
        bench.open();
        let mut found = names(&bench);
        found.sort();
        assert_eq!(found, kept);
    }
}

/// A store with even one valid record counts as damaged, not as a copy without attributes.
#[test]
fn only_a_store_without_any_attribute_is_taken_for_a_bare_copy() {
    let mut bench = Bench::new(StoreSettings::default());
    put(&bench, b"one", b"one").unwrap();
    put(&bench, b"two", b"two").unwrap();
    let [one, two] = [&b"one"[..], b"two"].map(|name| bench.record(name));
    bench.drop_store();
    let data = File::open(bench.root().join("data")).unwrap();
    for name in os::xattr_list(&data).unwrap() {
        os::xattr_remove(&data, &name).unwrap();
    }
    strip(&one);
    bench.open();
    assert_eq!(names(&bench), ["two"]);
    bench.drop_store();
    for name in os::xattr_list(&data).unwrap() {
        os::xattr_remove(&data, &name).unwrap();
    }
    strip(&two);
    let refused = open_store(&bench.root(), &StoreSettings::default()).unwrap_err();
    assert_eq!(refused.kind(), Kind::Corrupt, "{refused}");
    assert!(refused.to_string().contains("cp -a"), "{refused}");
    assert!(two.exists());
}
