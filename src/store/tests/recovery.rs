//! Tests of how a start handles damaged records and foreign files.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::sync::atomic::Ordering;

use super::*;
use crate::format::record::{Record, XATTR};
use crate::os::{self, XattrMode};
use crate::store::Writer;

fn fifo(path: &Path) {
    let mode = rustix::fs::Mode::from_raw_mode(0o600);
    rustix::fs::mknodat(rustix::fs::CWD, path, rustix::fs::FileType::Fifo, mode, 0).unwrap();
}

/// Builds a store with the keys `good` and `bad`, lets `spoil` damage the record of `bad` while the store is closed,
/// and reopens the store.
fn spoiled(spoil: impl FnOnce(&Bench, &Path)) -> Bench {
    let mut bench = Bench::new(StoreSettings::default());
    put(&bench, b"good", b"good").unwrap();
    put(&bench, b"bad", b"bad").unwrap();
    bench.drop_store();
    spoil(&bench, &bench.record(b"bad"));
    bench.open();
    bench
}

/// Asserts that only `good` is served, and that the first start quarantines `quarantined` records and the
/// second none.
#[track_caller]
fn only_good(mut bench: Bench, quarantined: u64) {
    for expected in [quarantined, 0] {
        assert_eq!(names(&bench), ["good"]);
        assert_eq!(get(&bench, b"good").unwrap(), b"good");
        assert_eq!(get(&bench, b"bad"), None);
        assert_eq!(bench.counters.quarantined.load(Ordering::Relaxed), expected);
        assert_eq!(names_in(&bench.root().join("data/.quarantine")).len() as u64, quarantined);
        assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
        bench.reopen();
    }
    // The key can be written again.
    put(&bench, b"bad", b"again").unwrap();
    assert_eq!(get(&bench, b"bad").unwrap(), b"again");
}

fn rewrite(path: &Path, change: impl FnOnce(&mut Record)) {
    let file = File::options().write(true).open(path).unwrap();
    let mut record = Record::decode(&os::xattr_get(&file, XATTR, 4096).unwrap().unwrap()).unwrap();
    change(&mut record);
    os::xattr_set(&file, XATTR, &record.encode().unwrap(), XattrMode::Set).unwrap();
}

#[test]
fn staging_is_emptied() {
    let bench = spoiled(|bench, bad| {
        fs::write(bench.root().join("data/.staging/left.1"), "half a value").unwrap();
        fs::remove_file(bad).unwrap();
    });
    bench.sound();
    only_good(bench, 0);
}

/// A record in the wrong shard is a foreign file: it is not served, and is left in place.
#[test]
fn a_record_in_another_shard_is_no_record() {
    let bench = spoiled(|bench, bad| {
        let name = bad.file_name().unwrap().to_str().unwrap();
        let shard = free_shard(&bench.root().join("data/t/default/0"), name);
        fs::create_dir_all(&shard).unwrap();
        fs::rename(bad, shard.join(name)).unwrap();
    });
    only_good(bench, 0);
}

#[test]
fn a_record_of_another_length_is_quarantined() {
    only_good(spoiled(|_, bad| fs::write(bad, "ba").unwrap()), 1);
}

#[test]
fn a_record_without_metadata_is_quarantined() {
    let strip = |_: &Bench, bad: &Path| assert!(os::xattr_remove(File::open(bad).unwrap(), XATTR).unwrap());
    only_good(spoiled(strip), 1);
}

#[test]
fn a_record_with_more_metadata_than_any_is_quarantined() {
    let swell = |_: &Bench, bad: &Path| {
        os::xattr_set(File::open(bad).unwrap(), XATTR, &[1; 4000], XattrMode::Set).unwrap();
    };
    only_good(spoiled(swell), 1);
}

#[test]
fn a_record_of_a_foreign_tenant_is_quarantined() {
    only_good(spoiled(|_, bad| rewrite(bad, |r| r.tenant = tenant("other"))), 1);
}

#[test]
fn a_record_of_another_key_is_quarantined() {
    only_good(spoiled(|_, bad| rewrite(bad, |r| r.key = key(b"good"))), 1);
}

/// Flips, in turn, each byte of the attribute that identifies the record.
#[test]
fn a_flipped_byte_of_the_identity_is_quarantined() {
    let packed = |path: &Path| os::xattr_get(File::open(path).unwrap(), XATTR, 4096).unwrap().unwrap();
    // The bytes to flip are the version, kind and tenant length (0, 2 and 3), and everything from offset 20: a length,
    // the tenant, a NUL and the key.
    let length = {
        let bench = Bench::new(StoreSettings::default());
        put(&bench, b"bad", b"bad").unwrap();
        packed(&bench.record(b"bad")).len()
    };
    for at in [0, 2, 3].into_iter().chain(20..length) {
        let bench = spoiled(|_, bad| {
            let mut bytes = packed(bad);
            bytes[at] ^= 0x20;
            os::xattr_set(File::open(bad).unwrap(), XATTR, &bytes, XattrMode::Set).unwrap();
        });
        only_good(bench, 1);
    }
}

#[test]
fn a_record_in_the_wrong_shard_is_a_stranger() {
    let bench = spoiled(|bench, bad| {
        let elsewhere = bench.record(b"good").parent().unwrap().join(bad.file_name().unwrap());
        fs::rename(bad, elsewhere).unwrap();
    });
    only_good(bench, 0);
}

#[test]
fn a_record_that_is_spoiled_while_the_store_is_open_is_a_miss() {
    type Spoil = fn(&Path);
    let spoils: [(Spoil, u64); 5] = [
        (|bad| fs::write(bad, "ba").unwrap(), 1),
        (|bad| fs::remove_file(bad).unwrap(), 0),
        (
            |bad| {
                fs::rename(bad, bad.with_extension("away"))
                    .and_then(|()| symlink("/etc/passwd", bad))
                    .unwrap()
            },
            0,
        ),
        (|bad| fs::remove_file(bad).map(|()| fifo(bad)).unwrap(), 0),
        (|bad| fs::remove_file(bad).and_then(|()| fs::create_dir(bad)).unwrap(), 0),
    ];
    for (n, (spoil, quarantined)) in spoils.into_iter().enumerate() {
        for look in [false, true] {
            let bench = Bench::new(StoreSettings::default());
            put(&bench, b"good", b"good").unwrap();
            let bad = put(&bench, b"bad", b"bad").unwrap();
            spoil(&bench.record(b"bad"));
            if look {
                // Reading a damaged record's attributes may not detect the damage, but must not fail.
                bench.tree.attr(bad).unwrap();
            }
            assert_eq!(get(&bench, b"bad"), None, "case {n}");
            assert_eq!(get(&bench, b"good").unwrap(), b"good");
            assert_eq!(bench.counters.quarantined.load(Ordering::Relaxed), quarantined, "case {n}");
            assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
        }
    }
}

/// Foreign files of every type, at every level, are left in place. They are not followed or served, and never
/// block the start.
#[test]
fn strangers_are_left_at_every_level() {
    let mut bench = Bench::new(StoreSettings::default());
    put(&bench, b"good", b"good").unwrap();
    bench.drop_store();
    let root = bench.root();
    let outside = bench.dir.path().join("outside");
    fs::create_dir_all(outside.join("ab/cd")).unwrap();
    fs::copy(bench.record(b"good"), outside.join("ab/cd/record")).unwrap();
    let mut planted = Vec::new();
    let shard = bench.record(b"good").parent().unwrap().to_owned();
    let levels = [
        root.clone(),
        root.join("data"),
        root.join("data/.staging"),
        root.join("data/.quarantine"),
        root.join("data/t"),
        root.join("data/t/default"),
        root.join("data/t/default/0"),
        shard.parent().unwrap().to_owned(),
        shard,
    ];
    for dir in &levels {
        // Use names that look like a tenant, an epoch, a shard and a record.
        let level = ["0", "1"].into_iter().find(|name| !dir.join(name).exists()).unwrap();
        for name in ["tenant", "7", level, &"0".repeat(32)] {
            let path = dir.join(name);
            symlink(&outside, &path).unwrap();
            planted.push(path);
        }
        let pipe = dir.join("pipe");
        fifo(&pipe);
        planted.push(pipe);
        if !dir.ends_with(".staging") {
            let note = dir.join("note.txt");
            fs::write(&note, "mine").unwrap();
            planted.push(note);
        }
    }
    for _ in 0..2 {
        bench.open();
        assert_eq!(tree(&bench).len(), 1);
        assert_eq!(get(&bench, b"good").unwrap(), b"good");
        assert_eq!((bench.tree.check_index_consistency(), bench.quotas.usage(None).1), (vec![], 1));
        assert_eq!(bench.counters.quarantined.load(Ordering::Relaxed), 0);
        assert_eq!(bench.tenants.remove_tenant(b"default").unwrap_err().kind(), Kind::NotPermitted);
        bench.drop_store();
        for path in &planted {
            assert!(path.symlink_metadata().is_ok(), "{} is gone", path.display());
        }
        assert_eq!(fs::read(outside.join("ab/cd/record")).unwrap(), b"good");
    }
}

#[test]
fn a_tenant_with_a_stranger_is_not_removed_and_still_takes_values() {
    let bench = Bench::new(StoreSettings::default());
    let node = bench.make_own_tenant(b"t", 0o755).unwrap();
    let note = bench.root().join("data/t/t/note.txt");
    fs::write(&note, "mine").unwrap();
    assert_eq!(bench.tenants.remove_tenant(b"t").unwrap_err().kind(), Kind::NotEmpty);
    let id = put_in(&bench, node, b"k", b"v").unwrap();
    assert_eq!(read(&bench, id).unwrap(), b"v");
    bench.namespace.unlink(node, b"k").unwrap();
    fs::remove_file(note).unwrap();
    bench.tenants.remove_tenant(b"t").unwrap();
    assert!(!bench.root().join("data/t/t").exists());
    bench.sound();
}

#[test]
fn a_value_that_was_being_edited_takes_its_length_from_the_file() {
    let mut bench = Bench::new(StoreSettings::default());
    let id = put(&bench, b"k", b"0123").unwrap();
    let (file, _) = bench.begin_changing_edit(id).unwrap().unwrap();
    file.write_all_at(b"grown", 10_000).unwrap();
    drop(file);
    bench.drop_store();
    for _ in 0..2 {
        bench.open();
        assert_eq!(get(&bench, b"k").unwrap().len(), 10_005);
        bench.sound();
        bench.drop_store();
    }
    // The first restart ended the interrupted in-place edit, so a later change of the file's length counts as damage.
    File::options().write(true).open(bench.record(b"k")).unwrap().set_len(5).unwrap();
    bench.open();
    assert_eq!(get(&bench, b"k"), None);
    assert_eq!(bench.counters.quarantined.load(Ordering::Relaxed), 1);
}

/// After a tenant's directories are deleted from under the open store, new writes still succeed.
#[test]
fn directories_that_are_taken_away_are_made_again() {
    let mut bench = Bench::new(StoreSettings::default());
    let dir = bench.make_own_tenant(b"a", 0o750).unwrap();
    let top = bench.root().join("data/t/a");
    for n in 0..3_u8 {
        let old = put_in(&bench, dir, b"old", b"old").unwrap();
        let mut begun = stage(&bench, dir, b"begun", b"begun").unwrap();
        std::fs::remove_dir_all(if n == 1 { top.clone() } else { top.join("0") }).unwrap();
        assert_eq!(read(&bench, old), None);
        bench.writer.publish(&mut begun, Writer::Closed).unwrap();
        assert_eq!(read(&bench, begun.node()).unwrap(), b"begun");
        let new = put_in(&bench, dir, b"new", b"new").unwrap();
        assert_eq!(read(&bench, new).unwrap(), b"new");
        let below = bench.namespace.make_dir(dir, format!("d{n}").as_bytes(), owner()).unwrap();
        put_in(&bench, below, b"deep", b"deep").unwrap();
    }
    for name in ["d0", "d1"] {
        // The deleted values become misses when they are opened.
        let below = bench.child(dir, name.as_bytes()).unwrap();
        assert_eq!(read(&bench, bench.child(below, b"deep").unwrap()), None);
    }
    assert_eq!(
        std::os::unix::fs::PermissionsExt::mode(&top.metadata().unwrap().permissions()) & 0o777,
        0o750
    );
    bench.reopen();
    let dir = bench.tree.tenant_node(&tenant("a")).unwrap();
    assert_eq!(read(&bench, bench.child(dir, b"new").unwrap()).unwrap(), b"new");
}

#[test]
fn a_directory_without_a_record_does_not_inherit_its_parents_times() {
    let mut bench = Bench::new(StoreSettings::default());
    let outer = bench.namespace.make_dir(default_dir(&bench), b"outer", owner()).unwrap();
    let inner = bench.namespace.make_dir(outer, b"inner", owner()).unwrap();
    put_in(&bench, inner, b"k", b"value").unwrap();
    bench.drop_store();
    fs::remove_file(record_path(&bench.root(), "default", b"outer/inner", RecordKind::Directory)).unwrap();
    let start = os::Timespec::now();
    bench.open();
    let outer = bench.child(default_dir(&bench), b"outer").unwrap();
    let attr = bench.tree.attr(bench.child(outer, b"inner").unwrap()).unwrap().unwrap().attr;
    assert!(attr.atime.min(attr.mtime).min(attr.ctime) >= start, "{attr:?}");
}
