//! Tests of attached Mooncake buckets (files with many values): serving them, and deleting some values but not the others.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::attach::{attaching, get_of, id_of, remove, status};
use super::packs::{assert_the_40, unpacked, write_bucket};
use super::removal::{global, of, of_tenant};
use super::*;
use crate::config::Quota;
use crate::format::legacy::FSDIR;
use crate::scope::Mode;
use crate::store::counters::Reason;

/// Writes two Mooncake bucket files, each with values of two tenants.
fn shared() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    write_bucket(
        dir.path(),
        1,
        &[(b"a\0one", b"first of a"), (b"b\0one", b"first of b"), (b"a\0sub/two", &[b'A'; 20_000])],
    );
    write_bucket(
        dir.path(),
        2,
        &[(b"b\0two", &[b'B'; 20_000]), (b"a\0three", &[b'A'; 30_000]), (b"b\0three", b"")],
    );
    dir
}

/// Lists the files of a directory of Mooncake buckets, and asserts that its subdirectory for single values is empty.
fn names(dir: &Path) -> Vec<String> {
    assert_eq!(names_in(&dir.join(FSDIR)), [""; 0]);
    names_in(dir).into_iter().filter(|name| name != FSDIR).collect()
}

/// Returns whether any file in `dir` contains `bytes`.
fn holds(dir: &Path, bytes: &[u8]) -> bool {
    let files = names(dir).into_iter().map(|name| fs::read(dir.join(name)).unwrap());
    files.into_iter().any(|file| file.windows(bytes.len()).any(|found| found == bytes))
}

fn allocated(dir: &Path) -> u64 {
    names(dir).iter().map(|name| fs::metadata(dir.join(name)).unwrap().blocks() * 512).sum()
}

#[track_caller]
fn assert_all_of_b(store: &Store) {
    for (key, value) in [(&b"one"[..], &b"first of b"[..]), (b"two", &[b'B'; 20_000]), (b"three", b"")] {
        assert_eq!(get_of(store, "b", key).as_deref(), Some(value), "{}", key.escape_ascii());
    }
}

#[test]
fn every_value_of_the_released_programs_buckets_is_served_in_place() {
    let dir = unpacked("mooncake-bucket.tar.gz");
    let at = dir.path().join("mcb");
    let before: Vec<(PathBuf, Vec<u8>)> = fs::read_dir(&at)
        .unwrap()
        .map(|e| e.unwrap().path())
        .map(|p| (p.clone(), fs::read(p).unwrap()))
        .collect();
    let mut bench = Bench::new(attaching(&at, &[]));
    for _ in 0..2 {
        assert_the_40(&bench);
        assert_eq!((status(&bench).records, status(&bench).rejected), (40, 0));
        assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
        assert!(before.iter().all(|(path, bytes)| fs::read(path).unwrap() == *bytes));
        bench.reopen();
    }
    remove(&bench, &of_tenant("default", 1));
    assert_eq!((names(&at), bench.quotas.usage(None).1), (vec![], 0));
}

#[test]
fn a_tenants_removal_leaves_nothing_of_it_and_all_of_the_others() {
    for mode in [Mode::Physical, Mode::Logical] {
        let dir = shared();
        let mut bench = Bench::new(attaching(dir.path(), &[]));
        assert_eq!(get_of(&bench, "a", b"three").unwrap(), [b'A'; 30_000]);
        assert_all_of_b(&bench);
        remove(&bench, &Pending { mode, ..of_tenant("a", 1) });
        for _ in 0..2 {
            assert_eq!(of(&bench, "a"), [b""; 0]);
            assert_all_of_b(&bench);
            assert!(!holds(dir.path(), b"a\0") && !holds(dir.path(), b"AAAA") && !holds(dir.path(), b"of a"));
            assert_eq!(names(dir.path()), ["1.bucket", "1.meta", "2.bucket", "2.meta"]);
            assert!(allocated(dir.path()) < 50_000, "the place of what is gone is free");
            assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
            bench.reopen();
        }
        remove(&bench, &Pending { mode, ..of_tenant("b", 2) });
        assert_eq!(names(dir.path()), [""; 0]);
    }
}

#[test]
fn a_removal_of_everything_leaves_no_bucket() {
    let dir = shared();
    write_bucket(dir.path(), 3, &[(b"team:1\0k", b"nobody's here")]);
    write_bucket(dir.path(), 4, &[(b"a\0k", b"damaged")]);
    fs::write(dir.path().join("4.meta"), "no index").unwrap();
    let mut bench = Bench::new(attaching(dir.path(), &[]));
    assert_eq!(status(&bench).rejected, 2);
    let refused = bench.remover.prove_scope_ownership(&of_tenant("a", 1).scope).unwrap_err();
    assert_eq!(refused.kind(), Kind::UnprovenOwnership, "{refused}");
    remove(&bench, &global(1));
    assert_eq!((names(dir.path()), bench.quotas.usage(None).0, bench.quotas.usage(None).1), (vec![], 0, 0));
    bench.reopen();
    assert_eq!((of(&bench, "a"), of(&bench, "b")), (vec![], vec![]));
}

/// An unlink, an eviction, a replacement and a migration into the store each delete one value from its bucket file. The
/// last deletion unlinks the file.
#[test]
fn keys_leave_their_bucket_one_by_one() {
    let dir = shared();
    let mut bench = Bench::new(attaching(dir.path(), &[]));
    let tenant_b = bench.tree.tenant_node(&tenant("b")).unwrap();
    let tenant_a = bench.tree.tenant_node(&tenant("a")).unwrap();
    bench.namespace.unlink(tenant_a, b"one").unwrap();
    assert!(!holds(dir.path(), b"first of a") && holds(dir.path(), b"first of b"));
    bench.evictor.evict(id_of(&bench, "a", b"three"), Reason::Command).unwrap();
    put_in(&bench, tenant_b, b"one", b"new of b").unwrap();
    bench.mover.ensure_record(id_of(&bench, "b", b"two")).unwrap();
    assert_eq!(names(dir.path()), ["1.bucket", "1.meta", "2.bucket", "2.meta"]);
    let status_now = status(&bench);
    assert_eq!((status_now.records, status_now.shadows, status_now.migrated), (2, 0, 1));
    for _ in 0..2 {
        assert_eq!(get_of(&bench, "a", b"sub/two").unwrap(), [b'A'; 20_000]);
        assert_eq!((get_of(&bench, "a", b"one"), get_of(&bench, "a", b"three")), (None, None));
        assert_eq!(get_of(&bench, "b", b"one").unwrap(), b"new of b");
        assert_eq!(get_of(&bench, "b", b"two").unwrap(), [b'B'; 20_000]);
        assert_eq!(get_of(&bench, "b", b"three").unwrap(), b"");
        assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
        bench.reopen();
    }
    bench.mover.ensure_record(id_of(&bench, "b", b"three")).unwrap();
    assert_eq!(names(dir.path()), ["1.bucket", "1.meta"]);
    bench.mover.ensure_record(id_of(&bench, "a", b"sub/two")).unwrap();
    assert_eq!((names(dir.path()), status(&bench).records), (vec![], 0));
}

/// An open value stays readable after its deletion, like an unlinked file. Its space is freed later.
#[test]
fn a_value_that_is_open_is_read_to_its_end() {
    use std::os::unix::fs::FileExt;
    let dir = shared();
    let bench = Bench::new(attaching(dir.path(), &[]));
    let open = |key: &[u8]| {
        let value =
            bench.reader.open_value(id_of(&bench, "a", key), None, ReadFrom::PageCache).unwrap().unwrap();
        let span = value.span.unwrap();
        move || {
            let mut bytes = vec![0; span.bytes as usize];
            value.file.read_exact_at(&mut bytes, span.offset).unwrap();
            bytes
        }
    };
    let one = open(b"one");
    let three = open(b"three");
    bench.evictor.evict(id_of(&bench, "a", b"one"), Reason::Command).unwrap();
    assert_eq!((one(), get_of(&bench, "a", b"one")), (b"first of a".to_vec(), None));
    let removal = of_tenant("a", 1);
    bench.remover.prove_scope_ownership(&removal.scope).unwrap();
    let open_still = bench.remover.remove(&removal).unwrap_err();
    assert!(open_still.kind() == Kind::Busy && open_still.to_string().contains(".bucket"), "{open_still}");
    assert_eq!((one(), three()), (b"first of a".to_vec(), vec![b'A'; 30_000]));
    drop((one, three));
    bench.remover.remove(&removal).unwrap();
    bench.remover.open_scope(&removal.scope, removal.generation).unwrap();
    assert!(!holds(dir.path(), b"of a") && !holds(dir.path(), b"AAAA"));
    assert_all_of_b(&bench);
}

#[test]
fn an_open_value_of_another_tenant_does_not_delay_a_removal() {
    use std::os::unix::fs::FileExt;
    let dir = shared();
    write_bucket(dir.path(), 3, &[(b"b\0four", b"fourth of b"), (b"b\0five", b"fifth of b")]);
    let bench = Bench::new(attaching(dir.path(), &[]));
    // One value shares a bucket with tenant `a`; the other does not.
    let open = [(&b"two"[..], &[b'B'; 20_000][..]), (b"four", b"fourth of b")].map(|(key, value)| {
        let id = id_of(&bench, "b", key);
        let open = bench.reader.open_value(id, None, ReadFrom::PageCache).unwrap().unwrap();
        assert!(bench.evictor.evict(id, Reason::Command).unwrap());
        (open, value)
    });
    remove(&bench, &of_tenant("a", 1));
    assert!(!holds(dir.path(), b"a\0") && !holds(dir.path(), b"AAAA") && !holds(dir.path(), b"of a"));
    for (open, value) in open {
        let mut bytes = vec![0; value.len()];
        open.file.read_exact_at(&mut bytes, open.span.unwrap().offset).unwrap();
        assert_eq!(bytes, value);
    }
}

/// A start deletes values that a record or a later bucket supersedes, and buckets that Mooncake did not finish.
#[test]
fn a_start_leaves_one_value_of_each_key() {
    let dir = shared();
    write_bucket(dir.path(), 3, &[(b"a\0one", b"second of a")]);
    write_bucket(dir.path(), 4, &[(b"a\0two", b"unfinished")]);
    fs::remove_file(dir.path().join("4.meta")).unwrap();
    let mut bench = Bench::new(StoreSettings::default());
    let made = bench.make_own_tenant(b"b", 0o755).unwrap();
    put_in(&bench, made, b"two", b"of the store").unwrap();
    bench.drop_store();
    bench.settings = attaching(dir.path(), &[]);
    bench.reopen();
    assert_eq!(get_of(&bench, "a", b"one").unwrap(), b"second of a");
    assert_eq!(get_of(&bench, "b", b"two").unwrap(), b"of the store");
    assert!(
        !holds(dir.path(), b"first of a") && !holds(dir.path(), b"BBBB") && holds(dir.path(), b"first of b")
    );
    assert_eq!(names(dir.path()), ["1.bucket", "1.meta", "2.bucket", "2.meta", "3.bucket", "3.meta"]);
    assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
}

#[test]
fn buckets_count_and_are_evicted_to_fit() {
    let dir = tempfile::tempdir().unwrap();
    let keys: Vec<String> = (0..100).map(|n| format!("a\0{n:02}")).collect();
    let values: Vec<(&[u8], &[u8])> = keys.iter().map(|key| (key.as_bytes(), &[7; 20_000][..])).collect();
    write_bucket(dir.path(), 1, &values);
    let quota = Quota::new(Some(1 << 20), None, None, None).unwrap();
    let bench = Bench::new(StoreSettings { quota, ..attaching(dir.path(), &[]) });
    bench.evictor.evict_down_to(1 << 20);
    let (used, left, _) = bench.quotas.usage(None);
    assert!(left > 40 && left < 60 && used <= 1 << 20, "{left} keys, {used} bytes");
    assert!(allocated(dir.path()) < (1 << 20) + 50_000, "{} bytes", allocated(dir.path()));
    assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
}

/// Attaching the pool file of Mooncake's offset allocator is refused, since single values cannot be deleted from it.
#[test]
fn a_pool_is_imported_not_attached() {
    let dir = unpacked("mooncake-offset.tar.gz");
    let refused =
        open_pending(&dir.path().join("store"), &attaching(&dir.path().join("mco"), &[]), &[]).unwrap_err();
    assert_eq!(refused.kind(), Kind::Unsupported);
    assert!(refused.to_string().contains("fencefs import"), "{refused}");
}

#[cfg(feature = "failpoints")]
mod crashes {
    use std::process::Command;

    use fail::FailScenario;

    use super::*;

    /// Simulates a crash: copies the store and the buckets when `run` reaches `step`.
    fn crashed_at(step: &'static str, run: fn(&Arc<Store>)) -> TempDir {
        let legacy = shared();
        let dir = tempfile::tempdir().unwrap();
        let bench = Bench::new(attaching(legacy.path(), &[]));
        let _scenario = FailScenario::setup();
        let store = bench.root();
        let from = legacy.path().to_owned();
        let to = dir.path().to_owned();
        let copy = move || {
            for (from, name) in [(&store, "store"), (&from, "legacy")] {
                let to = to.join(name);
                // Take the copy only the first time that the fail point is reached.
                if !to.exists() {
                    assert!(Command::new("cp").arg("-a").args([from, &to]).status().unwrap().success());
                }
            }
        };
        fail::cfg_callback(step, copy).unwrap();
        run(&bench);
        fail::remove(step);
        let at = dir.path().join("legacy");
        assert!(at.exists(), "{step} was not met");
        fs::write(dir.path().join("store/attached"), at.join(FSDIR).as_os_str().as_encoded_bytes()).unwrap();
        dir
    }

    #[test]
    fn the_victims_in_a_bucket_share_one_new_index() {
        use std::sync::atomic::{AtomicU32, Ordering};
        let dir = tempfile::tempdir().unwrap();
        let keys: Vec<String> = (0..100).map(|n| format!("a\0{n:02}")).collect();
        let values: Vec<(&[u8], &[u8])> = keys.iter().map(|key| (key.as_bytes(), &[7; 20_000][..])).collect();
        write_bucket(dir.path(), 1, &values);
        let mut bench = Bench::new(attaching(dir.path(), &[]));
        let _scenario = FailScenario::setup();
        let indexes = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&indexes);
        fail::cfg_callback("bucket.index", move || _ = count.fetch_add(1, Ordering::Relaxed)).unwrap();
        assert_eq!(
            (
                bench.evictor.evict_keys_to_free_inodes(60, EvictionRequester::Keeper),
                indexes.load(Ordering::Relaxed)
            ),
            (60, 1)
        );
        assert!(allocated(dir.path()) < 50 * 20_000 + 40 * 8192);
        bench.reopen();
        assert_eq!(status(&bench).records, 40);
    }

    /// Evicts a value and makes the deferred deletion from its bucket fail, so the value stays in the bucket as it
    /// would after a crash. The key is then rewritten and unlinked. The evicted value must not reappear.
    #[test]
    fn an_evicted_value_never_comes_back_in_place_of_a_newer_one() {
        let dir = shared();
        let mut bench = Bench::new(attaching(dir.path(), &[]));
        let _scenario = FailScenario::setup();
        let tenant_a = bench.tree.tenant_node(&tenant("a")).unwrap();
        fail::cfg("bucket.index", "return").unwrap();
        let batch = bench.records.batch_deletions();
        assert!(bench.evictor.evict(id_of(&bench, "a", b"one"), Reason::Command).unwrap());
        drop(batch);
        assert_eq!(
            bench.evictor.evict_keys_to_free_inodes(1, EvictionRequester::Keeper),
            0,
            "nothing more is given up while no space comes of it"
        );
        put_in(&bench, tenant_a, b"one", b"newer").unwrap();
        bench.namespace.unlink(tenant_a, b"one").unwrap_err();
        fail::remove("bucket.index");
        bench.namespace.unlink(tenant_a, b"one").unwrap();
        bench.reopen();
        assert_eq!(get_of(&bench, "a", b"one"), None);
        assert_all_of_b(&bench);
    }

    #[test]
    fn values_leave_their_bucket_on_a_disk_without_room_for_a_new_index() {
        for step in ["bucket.index", "bucket.rename"] {
            let dir = shared();
            let mut bench = Bench::new(attaching(dir.path(), &[]));
            let scenario = FailScenario::setup();
            fail::cfg(step, "return(enospc)").unwrap();
            let before = allocated(dir.path());
            bench.namespace.unlink(bench.tree.tenant_node(&tenant("a")).unwrap(), b"one").unwrap();
            assert!(bench.evictor.evict(id_of(&bench, "a", b"three"), Reason::Command).unwrap());
            assert!(allocated(dir.path()) < before - 20_000);
            bench.reopen();
            assert_eq!((get_of(&bench, "a", b"one"), get_of(&bench, "a", b"three")), (None, None));
            assert_eq!((status(&bench).records, status(&bench).rejected), (4, 0));
            remove(&bench, &of_tenant("a", 1));
            assert!(!holds(dir.path(), b"sub/two") && !holds(dir.path(), b"AAAA"));
            assert_eq!(names(dir.path()), ["1.bucket", "1.meta", "2.bucket", "2.meta"]);
            assert_all_of_b(&bench);
            // Once the disk has room again, a start rewrites the bucket's index without the entries that were zeroed in
            // place.
            drop(scenario);
            let index_bytes = || fs::metadata(dir.path().join("1.meta")).unwrap().len();
            let with_erased = index_bytes();
            bench.reopen();
            assert!(index_bytes() < with_erased / 2);
            assert_all_of_b(&bench);
            assert_eq!(bench.tree.check_index_consistency(), [""; 0]);
        }
    }

    #[test]
    fn a_crash_at_any_step_leaves_others_whole_and_brings_nothing_back() {
        let unlink: fn(&Arc<Store>) =
            |s| s.namespace.unlink(s.tree.tenant_node(&tenant("a")).unwrap(), b"one").unwrap();
        let clear: fn(&Arc<Store>) = |s| s.remover.remove(&of_tenant("a", 1)).unwrap();
        for step in ["bucket.index", "bucket.rename", "bucket.punch"] {
            for (run, removal) in [(unlink, None), (clear, Some(of_tenant("a", 1)))] {
                let dir = crashed_at(step, run);
                let _global = crate::store::tests::GLOBAL.lock();
                let legacy = dir.path().join("legacy");
                let pending: Vec<Pending> = removal.into_iter().collect();
                let settings = attaching(&legacy, &[]);
                let store = open_pending(&dir.path().join("store"), &settings, &pending).unwrap();
                assert_all_of_b(&store);
                if let [removal] = &pending[..] {
                    assert_eq!(of(&store, "a"), [b""; 0], "{step}");
                    store.remover.remove(removal).unwrap();
                    store.remover.open_scope(&removal.scope, removal.generation).unwrap();
                    assert!(!holds(&legacy, b"of a") && !holds(&legacy, b"AAAA"), "{step}");
                } else {
                    let found = get_of(&store, "a", b"one");
                    assert_eq!(found.is_some(), step != "bucket.punch", "{step}");
                    assert_eq!(found.is_some(), holds(&legacy, b"first of a"), "{step}");
                }
                assert_eq!(names(&legacy), ["1.bucket", "1.meta", "2.bucket", "2.meta"], "{step}");
                assert_eq!(store.tree.check_index_consistency(), [""; 0], "{step}");
            }
        }
    }
}
