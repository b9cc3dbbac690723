//! Storage directories below the given one, as SGLang makes them for its ranks.

use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::harness::{Builder, can_mount, fencefs};

/// Writes a bucket with one value of the tenant `default`.
fn bucket(dir: &Path, name: &str) {
    let key = format!("default\0{name}");
    let length = key.len() as u8;
    let index = [&[8, length + 1, 18, length], key.as_bytes(), &[26, 4, 16, length, 24, 1]].concat();
    fs::create_dir_all(dir).unwrap();
    fs::write(dir.join("7.bucket"), key + "v").unwrap();
    fs::write(dir.join("7.meta"), index).unwrap();
}

#[test]
fn one_import_takes_all_ranks_and_is_not_complete_beside_other_values() {
    let dir = tempfile::tempdir().unwrap();
    let from = dir.path().join("from");
    let import = |store: &str| {
        let store = dir.path().join(store);
        let done = fencefs(["import", store.to_str().unwrap(), "--json", "--from", from.to_str().unwrap()]);
        let result: Value = serde_json::from_str(&done.stdout).unwrap();
        (result["imported"].as_u64(), result["left"].as_u64())
    };
    bucket(&from.join("rank_0_0_0_0"), "a");
    bucket(&from.join("rank_0_1_0_0"), "b");
    fs::create_dir(from.join("rank_0_2_0_0")).unwrap();
    assert_eq!(import("ranks"), (Some(2), Some(0)));
    bucket(&from, "older");
    assert_eq!(import("beside buckets"), (Some(3), Some(0)));
    fs::create_dir(from.join("file_per_key_dir")).unwrap();
    assert_eq!(import("beside an fsdir"), (Some(3), Some(0)));
    bucket(&from.join("other/host"), "c");
    std::os::unix::fs::symlink("other/host", from.join("rank_0_3_0_0")).unwrap();
    assert_eq!(import("beside others"), (Some(3), Some(2)));
}

#[test]
fn an_import_fails_beside_values_under_unusual_names() {
    for unread in ["01/7.bucket", "dfs_shard_00.data", "host/dfs_shard_00.data", "rank_0_0/renamed/a/b/key"] {
        let dir = tempfile::tempdir().unwrap();
        let (from, store) = (dir.path().join("from"), dir.path().join("store"));
        bucket(&from, "a");
        fs::create_dir_all(from.join(unread).parent().unwrap()).unwrap();
        fs::write(from.join(unread), "v").unwrap();
        let done = fencefs(["import", store.to_str().unwrap(), "--from", from.to_str().unwrap()]);
        let top = unread.split('/').next().unwrap();
        assert!(!done.status.success(), "{unread}");
        assert!((done.stdout + &done.stderr).contains(top), "{unread}");
    }
}

#[test]
fn values_that_are_not_attached_are_named_and_keep_a_removal_from_completing() {
    if !can_mount() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let rank = dir.path().join("rank_0_0_0_0");
    bucket(dir.path(), "older");
    bucket(&rank, "a");
    let mut m =
        Builder::new().arg("--attach-legacy").arg(&rank).arg("--attach-legacy").arg(dir.path()).prepare();
    let said = m.try_mount().stderr;
    m.find_again();
    assert!(said.contains("rank_0_0_0_0 is neither served nor cleared"), "{said}");
    for scope in ["tenant=default", "scope=global"] {
        let (done, reply) = m.control(&format!("remove-all {scope}"));
        assert_eq!(done, Err(libc::EOPNOTSUPP), "{reply}");
        assert!(reply["message"].as_str().unwrap().contains("rank_0_0_0_0"), "{reply}");
    }
    assert!(m.key("older").exists());
    fs::remove_dir_all(rank).unwrap();
    crate::removal::remove(&m, "tenant=default");
}
