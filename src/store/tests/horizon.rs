//! Tests which values a start keeps after a power loss. They simulate it by editing the xattr that holds the time of the
//! last sync (the horizon); `scripts/powerloss` tests the real thing.

use std::os::unix::fs::FileExt;

use super::*;
use crate::config::{Checksum, Durability};
use crate::format::record;
use crate::os::{self, XattrMode};
use crate::store::SyncScope;
use crate::store::Writer;

const XATTR: &str = "user.fencefs.horizon";

fn bench(settings: StoreSettings) -> Bench {
    Bench::new(settings)
}

fn sorted(store: &Store) -> Vec<String> {
    let mut names = names(store);
    names.sort();
    names
}

/// Returns the two parts of the xattr that records the last sync: its time, and an ID that changes whenever the page cache
/// is lost, as in a reboot.
fn noted(bench: &Bench) -> (String, String) {
    let data = std::fs::File::open(bench.root().join("data")).unwrap();
    let text = String::from_utf8(os::xattr_get(&data, XATTR, 256).unwrap().unwrap()).unwrap();
    let (moment, life) = text.split_once(' ').unwrap();
    (moment.to_owned(), life.to_owned())
}

/// Waits until the filesystem's coarse clock has passed the time of the last sync. A value created earlier would seem to
/// predate that sync, so the store would sync the value individually.
fn pass_horizon(bench: &Bench) {
    while bench
        .horizon
        .must_sync_before_publishing(&bench.writer.create_unlinked_probe_file().unwrap())
        .unwrap()
    {}
}

/// Drops the store and simulates a power loss.
fn cut_off(bench: &mut Bench) {
    bench.drop_store();
    let (moment, _) = noted(bench);
    let data = std::fs::File::open(bench.root().join("data")).unwrap();
    os::xattr_set(&data, XATTR, format!("{moment} another life").as_bytes(), XattrMode::Set).unwrap();
    bench.open();
}

#[test]
fn what_was_not_synced_is_gone_after_a_loss_of_power_and_only_then() {
    let mut bench = bench(StoreSettings::default());
    put(&bench, b"synced", b"old").unwrap();
    bench.horizon.sync_filesystem_and_save_time().unwrap();
    pass_horizon(&bench);
    put(&bench, b"new", b"value").unwrap();
    bench.namespace.make_dir(default_dir(&bench), b"dir", owner()).unwrap();
    // A daemon crash without a power loss loses nothing.
    bench.reopen();
    assert_eq!(sorted(&bench), ["dir", "new", "synced"]);
    assert_eq!(bench.reporter.status().last_error, None);
    cut_off(&mut bench);
    assert_eq!(sorted(&bench), ["dir", "synced"]);
    assert!(bench.reporter.status().last_error.unwrap().contains("1 recently written values"));
    bench.sound();
    // The surviving values are kept by later starts.
    bench.reopen();
    assert_eq!(sorted(&bench), ["dir", "synced"]);
    // A clean stop syncs everything.
    put(&bench, b"new", b"value").unwrap();
    bench.close().unwrap();
    cut_off(&mut bench);
    assert_eq!(sorted(&bench), ["dir", "new", "synced"]);
}

#[test]
fn what_is_synced_by_itself_or_has_a_checksum_is_kept() {
    let fsync = StoreSettings { durability: Durability::Fsync, ..StoreSettings::default() };
    let checksum = StoreSettings { checksum: Checksum::On, ..StoreSettings::default() };
    for settings in [fsync, checksum] {
        let mut bench = bench(settings);
        put(&bench, b"k", b"value").unwrap();
        cut_off(&mut bench);
        assert_eq!(get(&bench, b"k").unwrap(), b"value");
    }
    let mut bench = bench(StoreSettings::default());
    put(&bench, b"k", b"value").unwrap();
    let id = bench.child(default_dir(&bench), b"k").unwrap();
    let (file, _) = bench.begin_changing_edit(id).unwrap().unwrap();
    // Sync the published value alone, as fsync(2) does.
    bench.attributes.sync_value(id, &file, SyncScope::All).unwrap();
    cut_off(&mut bench);
    assert_eq!(get(&bench, b"k").unwrap(), b"value");
}

/// fsync(2) of a new or published value syncs only that value. It survives a power loss, also after renames and edits.
#[test]
fn a_value_that_was_synced_since_the_horizon_is_kept_and_no_other() {
    let mut bench = bench(StoreSettings::default());
    bench.horizon.sync_filesystem_and_save_time().unwrap();
    pass_horizon(&bench);
    let before = noted(&bench);
    let dir = default_dir(&bench);
    let mut staged = stage(&bench, dir, b"new", b"value").unwrap();
    staged.write_out().unwrap();
    bench.writer.publish(&mut staged, Writer::StillOpen).unwrap();
    bench.attributes.sync_value(staged.node(), staged.file(), SyncScope::All).unwrap();
    bench.writer.end_edit_of_published(&staged).unwrap();
    let published = put(&bench, b"published", b"value").unwrap();
    bench
        .attributes
        .sync_value(published, &std::fs::File::open(bench.record(b"published")).unwrap(), SyncScope::Data)
        .unwrap();
    put(&bench, b"other", b"value").unwrap();
    assert_eq!(noted(&bench), before, "the horizon has moved");
    bench.namespace.rename((dir, b"new"), (dir, b"renamed"), os::RenameHow::Replace, None).unwrap();
    bench.editor.truncate(published, 3).unwrap();
    drop(staged);
    cut_off(&mut bench);
    assert_eq!(sorted(&bench), ["published", "renamed"]);
    assert_eq!(
        (get(&bench, b"renamed").unwrap(), get(&bench, b"published").unwrap()),
        (b"value".into(), b"val".into())
    );
    bench.sound();
}

/// Earlier releases reject records that are flagged as synced. So in a store of format 1, syncing a value must sync the
/// whole store and record that time, instead of setting the flag.
#[test]
fn in_a_store_of_the_first_format_the_horizon_moves_for_a_sync() {
    let dir = tempfile::tempdir().unwrap();
    let first = Superblock { format: 1, ..Superblock::new() };
    std::fs::create_dir(dir.path().join("store")).unwrap();
    std::fs::write(dir.path().join("store/FENCEFS"), first.encode()).unwrap();
    let mut bench = Bench::at(dir, StoreSettings::default());
    pass_horizon(&bench);
    let before = noted(&bench);
    let mut staged = stage(&bench, default_dir(&bench), b"k", b"value").unwrap();
    staged.write_out().unwrap();
    bench.writer.publish(&mut staged, Writer::Closed).unwrap();
    bench.attributes.sync_value(staged.node(), staged.file(), SyncScope::All).unwrap();
    let packed = os::xattr_get(&**staged.file(), record::XATTR, 4096).unwrap().unwrap();
    assert!(!record::Record::decode(&packed).unwrap().synced);
    assert_ne!(noted(&bench), before);
    drop(staged);
    cut_off(&mut bench);
    assert_eq!(get(&bench, b"k").unwrap(), b"value");
    let record = records(&bench.root()).pop().unwrap();
    assert_eq!(record.parent().unwrap().file_name().unwrap().len(), 2, "{}", record.display());
}

/// When the store is reopened with another durability setting, it must not assume that unsynced values are on disk.
#[test]
fn a_change_of_durability_believes_no_more_than_was_synced() {
    for clean in [false, true] {
        let mut bench = bench(StoreSettings { durability: Durability::Fsync, ..StoreSettings::default() });
        put(&bench, b"durable", b"value").unwrap();
        for (durability, key) in [
            (Durability::Rename, &b"rename"[..]),
            (Durability::Fsync, b"fsync"),
            (Durability::Rename, b"rename"),
        ] {
            if clean {
                bench.close().unwrap();
            }
            bench.settings.durability = durability;
            bench.reopen();
            if durability == Durability::Rename {
                pass_horizon(&bench);
            }
            put(&bench, key, b"value").unwrap();
        }
        cut_off(&mut bench);
        assert_eq!(sorted(&bench), ["durable", "fsync"], "clean: {clean}");
    }
}

/// After a power loss, a file that was created before the store's last sync is assumed to be complete. So a value that was
/// still being written during that sync must be synced on its own before it is published.
#[test]
fn who_writes_longer_than_the_horizon_rests_is_synced() {
    let bench = bench(StoreSettings::default());
    pass_horizon(&bench);
    let staged = stage(&bench, default_dir(&bench), b"slow", b"value").unwrap();
    assert!(!bench.horizon.must_sync_before_publishing(staged.file()).unwrap());
    bench.horizon.sync_filesystem_and_save_time().unwrap();
    assert!(bench.horizon.must_sync_before_publishing(staged.file()).unwrap());
}

/// After a power loss, an edited file's length may differ from the length in its attribute. The start must then trust
/// the file. Without a power loss, the same mismatch counts as damage.
#[test]
fn a_value_that_was_edited_has_the_length_of_its_file() {
    let mut bench = bench(StoreSettings::default());
    put(&bench, b"k", b"value").unwrap();
    bench.horizon.sync_filesystem_and_save_time().unwrap();
    bench.drop_store();
    let file = std::fs::OpenOptions::new().write(true).open(bench.record(b"k")).unwrap();
    file.write_all_at(b"more", 5).unwrap();
    bench.open();
    assert_eq!(get(&bench, b"k"), None, "nothing but a loss of power explains it");
    put(&bench, b"k", b"value").unwrap();
    bench.horizon.sync_filesystem_and_save_time().unwrap();
    bench.drop_store();
    let file = std::fs::OpenOptions::new().write(true).open(bench.record(b"k")).unwrap();
    file.write_all_at(b"more", 5).unwrap();
    cut_off(&mut bench);
    assert_eq!(get(&bench, b"k").unwrap(), b"valuemore");
    bench.sound();
}
