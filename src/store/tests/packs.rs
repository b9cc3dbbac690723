//! Tests of importing Mooncake's files with many values (buckets and pools): all arrive, and invalid entries are reported.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use super::*;
use crate::format::legacy::FSDIR;
use crate::store::importing::copying::{ImportOptions, ImportSummary, import};
use crate::store::mooncake::tenant_map::{TenantMap, TenantRule};
use crate::store::mooncake::tree::Tree;

/// Unpacks the fixture archive `name` into a temporary directory.
pub(super) fn unpacked(name: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let packed = Path::new(env!("CARGO_MANIFEST_DIR")).join("mount-tests/fixtures").join(name);
    assert!(
        Command::new("tar").arg("xzSf").arg(packed).arg("-C").arg(dir.path()).status().unwrap().success()
    );
    dir
}

/// Writes a bucket, Mooncake's file of many values, and its index, independently of the code under test.
pub(super) fn write_bucket(dir: &Path, id: u64, values: &[(&[u8], &[u8])]) {
    fn number(field: u8, value: usize) -> Vec<u8> {
        // A varint padded to five bytes is as valid as the shortest form.
        let group = |n: usize| (value >> (7 * n)) as u8 & 127;
        let all = [field << 3, group(0) | 128, group(1) | 128, group(2) | 128, group(3) | 128, group(4)];
        if value == 0 { Vec::new() } else { all.to_vec() }
    }
    fn bytes(field: u8, bytes: &[u8]) -> Vec<u8> {
        let length = bytes.len();
        [&[field << 3 | 2, length as u8 & 127 | 128, (length >> 7) as u8], bytes].concat()
    }
    let mut data = Vec::new();
    let mut keys = Vec::new();
    let mut places = Vec::new();
    for (key, value) in values {
        let place = [number(1, data.len()), number(2, key.len()), number(3, value.len())].concat();
        keys.extend(bytes(2, key));
        places.extend(bytes(3, &place));
        data.extend([*key, *value].concat());
    }
    fs::write(dir.join(format!("{id}.meta")), [number(1, data.len()), keys, places].concat()).unwrap();
    fs::write(dir.join(format!("{id}.bucket")), data).unwrap();
}

fn settings() -> StoreSettings {
    StoreSettings { evicts: false, ..StoreSettings::default() }
}

fn import_from(store: &Arc<Store>, dir: &Path, rules: &[&str]) -> Result<ImportSummary> {
    let rules = rules.iter().map(|word| TenantRule::parse(word.as_ref()).unwrap());
    let tree = Tree::open(dir, Path::new(FSDIR), TenantMap::new(rules).unwrap())?;
    import(store, &tree, ImportOptions::default(), &mut |_, _, _| {})
}

fn value_of(store: &Store, name: &str, key_bytes: &[u8]) -> Option<Vec<u8>> {
    store.records.find_key(&tenant(name), &key(key_bytes)).ok()?.and_then(|id| read(store, id))
}

/// Asserts that the store has the 40 values that Mooncake was given when the fixtures were made.
#[track_caller]
pub(super) fn assert_the_40(store: &Store) {
    for n in 0..40 {
        let value = value_of(store, "default", format!("x/{n}").as_bytes());
        assert_eq!(value, Some(format!("value-{n}-").repeat(20).into_bytes()), "x/{n}");
    }
    assert_eq!(store.quotas.usage(None).1, 40);
}

/// Summarises each problem that an import reports: its path, offset, kind, and whether a value was left unimported.
fn told(summary: &ImportSummary) -> Vec<(String, Option<u64>, &'static str, bool)> {
    let findings = summary.findings.iter();
    findings
        .map(|f| (f.path.escape_ascii().to_string(), f.at, f.what.as_str(), f.what.leaves_a_value()))
        .collect()
}

#[test]
fn every_value_of_the_released_programs_packs_arrives_once() {
    for (fixture, inside) in [("mooncake-bucket.tar.gz", "mcb"), ("mooncake-offset.tar.gz", "mco")] {
        let dir = unpacked(fixture);
        let bench = Bench::new(settings());
        for expected in [(40, 0), (0, 40)] {
            let summary = import_from(&bench, &dir.path().join(inside), &[]).unwrap();
            assert_eq!(
                (summary.imported, summary.already_there, told(&summary)),
                (expected.0, expected.1, vec![])
            );
            assert_the_40(&bench);
        }
        bench.sound();
        let above = import_from(&bench, dir.path(), &[]).unwrap_err().to_string();
        assert!(above.contains(inside) && above.contains("_storage_backend; give that one"), "{above}");
    }
}

#[test]
fn tenants_of_one_bucket_get_their_keys_and_the_latest_bucket_counts() {
    let dir = tempfile::tempdir().unwrap();
    write_bucket(
        dir.path(),
        9,
        &[(b"a\0k", b"old of a"), (b"b\0k", b"of b"), (b"team:1\0k", b""), (b"bare", b"1")],
    );
    write_bucket(dir.path(), 10, &[(b"a\0k", b"new of a"), (b"a\0long", &[7; 5000])]);
    let bench = Bench::new(settings());
    let summary = import_from(&bench, dir.path(), &[]).unwrap();
    assert_eq!(summary.imported, 4);
    let whole = fs::metadata(dir.path().join("9.bucket")).unwrap().len();
    let last_record_offset = whole - b"team:1\0kbare1".len() as u64;
    let expected = [
        ("9.bucket".to_owned(), Some(0), "shadow", false),
        ("9.bucket".into(), Some(last_record_offset), "tenant", true),
    ];
    assert_eq!(told(&summary), expected);
    let summary = import_from(&bench, dir.path(), &["team:1=team-1"]).unwrap();
    assert_eq!((summary.imported, summary.left()), (1, 0));
    for (name, key_bytes, value) in [
        ("a", &b"k"[..], &b"new of a"[..]),
        ("a", b"long", &[7; 5000]),
        ("b", b"k", b"of b"),
        ("team-1", b"k", b""),
        ("default", b"bare", b"1"),
    ] {
        assert_eq!(value_of(&bench, name, key_bytes).unwrap(), value);
    }
    bench.sound();
}

/// A key's own file takes precedence over its value in a bucket of the same storage directory.
#[test]
fn packs_stand_beside_records() {
    let dir = super::legacy_tree::Written::new();
    dir.record(crate::store::mooncake::entry::Layout::Legacy, b"a\0k", b"record");
    write_bucket(dir.path(), 1, &[(b"a\0k", b"packed"), (b"a\0l", b"alone")]);
    let bench = Bench::new(settings());
    let summary = import_from(&bench, dir.path(), &[]).unwrap();
    assert_eq!(
        (summary.imported, told(&summary)),
        (2, vec![("../1.bucket".into(), Some(0), "shadow", false)])
    );
    assert_eq!(value_of(&bench, "a", b"k").unwrap(), b"record");
    assert_eq!(value_of(&bench, "a", b"l").unwrap(), b"alone");
}

fn change(path: &PathBuf, at: u64, bytes: &[u8]) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, at).unwrap();
}

#[test]
fn damaged_cut_and_foreign_files_are_named_and_the_rest_arrives() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name);
    for id in 1..=5 {
        let key = format!("a\0{id}");
        let value = [id as u8; 300];
        write_bucket(dir.path(), id, &[(key.as_bytes(), &value), (format!("b\0{id}").as_bytes(), &value)]);
    }
    fs::remove_file(at("1.meta")).unwrap();
    fs::remove_file(at("2.bucket")).unwrap();
    let index = fs::read(at("3.meta")).unwrap();
    fs::write(at("3.meta"), &index[..index.len() - 3]).unwrap();
    File::options().write(true).open(at("4.bucket")).unwrap().set_len(400).unwrap();
    change(&at("5.bucket"), 2, b"x");
    fs::write(at("x.bucket"), "foreign").unwrap();
    fs::write(at("kv_cache.data"), "a pool that nothing tells of").unwrap();
    let bench = Bench::new(settings());
    let summary = import_from(&bench, dir.path(), &[]).unwrap();
    let expected = [
        ("1.bucket", None, "bucket", false),
        ("2.meta", None, "bucket", false),
        ("3.bucket", None, "bucket", false),
        ("4.bucket", None, "bucket", false),
        ("5.bucket", Some(0), "malformed", false),
        ("kv_cache.data", None, "offset-allocator", true),
        ("x.bucket", None, "stranger", false),
    ];
    assert_eq!(told(&summary), expected.map(|(path, at, kind, left)| (path.to_owned(), at, kind, left)));
    assert_eq!((summary.imported, value_of(&bench, "b", b"5").unwrap()), (1, vec![5; 300]));
}

#[test]
fn a_bucket_with_unknown_fields_is_not_read() {
    let dir = tempfile::tempdir().unwrap();
    // Two bucket indexes for the key `k`. The first has an unknown field 5 in the value's position entry; the second
    // has an unknown field 4 at the top level.
    let indexes: [&[u8]; 2] =
        [b"\x12\x01k\x1a\x06\x10\x01\x18\x01\x28\x01", b"\x12\x01k\x1a\x04\x10\x01\x18\x01\x20\x01"];
    for (index, field) in indexes.into_iter().zip([5, 4]) {
        fs::write(dir.path().join("1.bucket"), "kv").unwrap();
        fs::write(dir.path().join("1.meta"), index).unwrap();
        let summary = import_from(&Bench::new(settings()), dir.path(), &[]).unwrap();
        assert_eq!((summary.imported, told(&summary)), (0, vec![("1.bucket".into(), None, "bucket", true)]));
        let said = summary.findings[0].what.to_string();
        assert!(said.contains(&format!("unknown field, number {field}")), "{said}");
    }
}

#[test]
fn mooncakes_lock_is_honoured_and_held() {
    let dir = tempfile::tempdir().unwrap();
    write_bucket(dir.path(), 1, &[(b"a\0k", b"value")]);
    let mooncake = File::create(dir.path().join(".mooncake_local_disk.lock")).unwrap();
    let bench = Bench::new(settings());
    let serve = || Tree::open_to_serve(dir.path(), Path::new(FSDIR), TenantMap::new([]).unwrap());
    mooncake.lock().unwrap();
    for refused in [import_from(&bench, dir.path(), &[]).unwrap_err(), serve().unwrap_err()] {
        assert!(refused.kind() == Kind::Locked && refused.to_string().contains("Mooncake"), "{refused}");
    }
    mooncake.unlock().unwrap();
    let summary = import_from(&bench, dir.path(), &[]).unwrap();
    assert_eq!((summary.imported, told(&summary)), (1, vec![]));
    let _attached = serve().unwrap();
    assert!(matches!(mooncake.try_lock(), Err(std::fs::TryLockError::WouldBlock)));
}

#[test]
fn a_torn_value_of_a_pool_is_told_and_no_other_is() {
    let unpacked = unpacked("mooncake-offset.tar.gz");
    let dir = unpacked.path().join("mco");
    // Damage the second record's value. The record starts at offset 4608, and its value 4096 bytes later.
    change(&dir.join("kv_cache.data"), 4608 + 4096 + 5, b"x");
    let bench = Bench::new(settings());
    let summary = import_from(&bench, &dir, &[]).unwrap();
    assert_eq!(
        (summary.imported, told(&summary)),
        (39, vec![("kv_cache.data".into(), Some(4608), "malformed", false)])
    );
    let index = fs::read(dir.join("kv_cache.meta")).unwrap();
    for (damage, why) in
        [(index[..1000].to_vec(), "ends inside"), ([&[8, 2], &index[2..]].concat(), "of version 2")]
    {
        fs::write(dir.join("kv_cache.meta"), damage).unwrap();
        let summary = import_from(&bench, &dir, &[]).unwrap();
        let said = summary.findings[0].what.to_string();
        assert!(summary.left() == 1 && said.contains(why) && said.contains("offset_allocator"), "{said}");
    }
}
