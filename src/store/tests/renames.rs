//! Tests of renames that the random simulation against a model does not cover.

use std::os::unix::fs::FileExt;

use super::*;
use crate::os::RenameHow;
use crate::store::Writer;

fn long(first: u8) -> Vec<u8> {
    [&[first], &[b'L'; 2500][..]].concat()
}

/// A very long key is renamed by copying its record. That is refused while the key is being edited, because the copy
/// would miss the writer's later writes.
#[test]
fn a_long_key_that_is_being_edited_is_not_renamed_by_copying() {
    let bench = Bench::new(StoreSettings::default());
    let dir = default_dir(&bench);
    let id = put(&bench, &long(b'1'), b"value").unwrap();
    let (file, _) = bench.begin_changing_edit(id).unwrap().unwrap();
    let rename = || bench.namespace.rename((dir, &long(b'1')), (dir, &long(b'2')), RenameHow::Replace, None);
    assert_eq!(rename().unwrap_err().kind(), Kind::Locked);
    file.write_all_at(b"V", 0).unwrap();
    bench.editor.end_edit(id, &file).unwrap();
    rename().unwrap();
    assert_eq!(get(&bench, &long(b'2')).unwrap(), b"Value");
    bench.sound();
}

#[test]
fn a_rename_by_copying_fills_no_hole() {
    let bench = Bench::new(StoreSettings::default());
    let dir = default_dir(&bench);
    let id = put(&bench, &long(b'1'), b"first").unwrap();
    let (file, _) = bench.begin_changing_edit(id).unwrap().unwrap();
    file.write_all_at(b"second", 1 << 20).unwrap();
    file.set_len(2 << 20).unwrap();
    bench.editor.end_edit(id, &file).unwrap();
    let value = get(&bench, &long(b'1')).unwrap();
    let bytes = bench.index.lock().counted_bytes(id);
    bench.namespace.rename((dir, &long(b'1')), (dir, &long(b'2')), RenameHow::Replace, None).unwrap();
    assert_eq!(bench.index.lock().counted_bytes(id), bytes);
    assert!(bytes < 1 << 20 && value.len() == 2 << 20);
    assert!(get(&bench, &long(b'2')).unwrap() == value);
    bench.sound();
}

#[test]
fn a_copy_whose_original_cannot_be_removed_leaves_both() {
    let mut bench = Bench::new(StoreSettings::default());
    let dir = default_dir(&bench);
    put(&bench, &long(b'1'), b"value").unwrap();
    put(&bench, &long(b'2'), &[1; 20_000]).unwrap();
    if !bench.set_immutable(&long(b'1'), true) {
        return;
    }
    let done = bench.namespace.rename((dir, &long(b'1')), (dir, &long(b'2')), RenameHow::Replace, None);
    assert!(bench.set_immutable(&long(b'1'), false));
    assert_eq!(done.unwrap_err().kind(), Kind::Io(libc::EPERM));
    for _ in 0..2 {
        assert_eq!(get(&bench, &long(b'1')).unwrap(), b"value");
        assert_eq!(get(&bench, &long(b'2')).unwrap(), b"value");
        bench.sound();
        bench.reopen();
    }
}

fn listed(bench: &Bench, behind: u64) -> Vec<(u64, String)> {
    let listing = bench.tree.list(default_dir(bench), behind, usize::MAX).unwrap();
    listing.iter().map(|e| (e.cookie, String::from_utf8_lossy(e.name).into_owned())).collect()
}

/// A listing that begins while a value is staged, and continues after it is published, shows that value exactly once.
#[test]
fn a_value_is_published_where_it_was_listed() {
    let bench = Bench::new(StoreSettings::default());
    let dir = default_dir(&bench);
    put(&bench, b"a", b"1").unwrap();
    let mut staged = bench.writer.stage(dir, b"b", RecordKind::File, owner()).unwrap();
    let place = bench.tree.readdir_cookie_of(staged.node()).unwrap();
    put(&bench, b"c", b"1").unwrap();
    assert_eq!(bench.tree.readdir_cookie_of(staged.node()).unwrap(), place);
    bench.writer.publish(&mut staged, Writer::Closed).unwrap();
    let names: Vec<_> = listed(&bench, 0).into_iter().map(|(_, name)| name).collect();
    assert_eq!(names, ["a", "b", "c"]);
    assert!(listed(&bench, 0).contains(&(place, "b".to_owned())));
    bench.sound();
}

/// A listing ends even if each entry is renamed as it is listed, and a rewritten key does not appear twice.
#[test]
fn a_name_keeps_its_place_in_listings() {
    let bench = Bench::new(StoreSettings::default());
    let dir = default_dir(&bench);
    ["a", "b", "c", "d"].iter().for_each(|key| _ = put(&bench, key.as_bytes(), b"1").unwrap());
    let before = listed(&bench, 0);
    let rename = |from: &str, to: &str, how| {
        bench.namespace.rename((dir, from.as_bytes()), (dir, to.as_bytes()), how, None).unwrap();
    };
    let mut at = 0;
    while let Some((cookie, name)) = listed(&bench, at).into_iter().next() {
        rename(&name, &format!("{name}{name}"), RenameHow::Replace);
        rename(&format!("{name}{name}"), &name, RenameHow::Replace);
        put(&bench, name.as_bytes(), b"2").unwrap();
        at = cookie;
    }
    assert_eq!(listed(&bench, 0), before);
    put(&bench, b"t", b"3").unwrap();
    rename("t", "b", RenameHow::Replace);
    rename("a", "d", RenameHow::Exchange);
    assert_eq!(
        listed(&bench, 0),
        before,
        "what is replaced or exchanged is another value under the same name"
    );
    assert_eq!(get(&bench, b"b").unwrap(), b"3");
    bench.sound();
}
