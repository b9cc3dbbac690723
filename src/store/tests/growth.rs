//! Tests of usage that grows without a publication: allocations, attributes, unlinked open values and edits
//! of pinned values.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;

use super::room::{KIB, VALUE, of_size};
use super::*;
use crate::config::Quota;
use crate::os::{self, XattrMode};
#[cfg(feature = "failpoints")]
use crate::store::Writer;
use crate::store::space::allocator::growth::Allocation;
use crate::store::space::allocator::growth::Written;

fn range(offset: u64, length: u64) -> Allocation {
    Allocation { mode: 0, offset, length }
}

fn allocated(file: &std::fs::File) -> u64 {
    os::stat(file).unwrap().allocated_bytes()
}

fn child(bench: &Bench, name: &[u8]) -> NodeId {
    bench.child(default_dir(bench), name).unwrap()
}

/// An allocation is refused in advance if, together with all files being written, it would exceed the quota.
#[test]
fn allocations_are_judged_by_all_that_is_written() {
    let bench = of_size(1024);
    put(&bench, b"k", b"value").unwrap();
    bench.stop_periodic_threads();
    let begin = |name| stage(&bench, default_dir(&bench), name, b"").unwrap();
    let first = begin(b"a");
    let second = begin(b"b");
    bench.writer.allocate(first.node(), first.file(), Written::Staged, range(0, 600 * KIB)).unwrap();
    let refused = bench
        .writer
        .allocate(second.node(), second.file(), Written::Staged, range(0, 600 * KIB))
        .unwrap_err();
    assert_eq!((refused.kind(), allocated(second.file())), (Kind::NoSpace, 0));
    bench.writer.allocate(second.node(), second.file(), Written::Staged, range(0, 300 * KIB)).unwrap();
    // Allocating a range again needs no space. A range far beyond the end needs only its own size, not the hole before
    // it.
    bench.writer.allocate(first.node(), first.file(), Written::Staged, range(0, 600 * KIB)).unwrap();
    bench.writer.allocate(first.node(), first.file(), Written::Staged, range(100 * KIB, 100 * KIB)).unwrap();
    bench.writer.allocate(second.node(), second.file(), Written::Staged, range(1 << 40, 4 * KIB)).unwrap();
    // A key edited in place shares the quota with the staged files.
    let (file, _) = bench.begin_changing_edit(child(&bench, b"k")).unwrap().unwrap();
    let edited = child(&bench, b"k");
    assert_eq!(
        bench.writer.allocate(edited, &file, Written::InPlace, range(0, 200 * KIB)).unwrap_err().kind(),
        Kind::NoSpace
    );
    drop(first);
    bench.writer.allocate(edited, &file, Written::InPlace, range(0, 200 * KIB)).unwrap();
    bench.editor.end_edit(child(&bench, b"k"), &file).unwrap();
    drop(second);
    assert_eq!(names(&bench), ["k"]);
    bench.sound();
}

/// At writeback, ext4 can add a block for a file's extents. The test imitates that with a block beyond the end.
#[test]
fn a_block_that_the_filesystem_adds_does_not_cost_the_earlier_value() {
    let bench = of_size(1024);
    let earlier = sampled(&bench, b"earlier", 600);
    let later = sampled(&bench, b"later", 400);
    os::fallocate(earlier.file(), libc::FALLOC_FL_KEEP_SIZE, 600 * KIB, 32 * KIB).unwrap();
    bench.watch.sample_writes();
    assert_eq!((earlier.is_doomed(), later.is_doomed()), (false, true));
}

/// During writeback, ext4 can report too few blocks. The test imitates that with a hole that is filled again.
#[test]
fn blocks_that_a_sample_has_missed_do_not_cost_the_earlier_value() {
    let bench = of_size(1024);
    let earlier = sampled(&bench, b"earlier", 600);
    let punch = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
    os::fallocate(earlier.file(), punch, 0, 600 * KIB).unwrap();
    let later = sampled(&bench, b"later", 500);
    os::fallocate(earlier.file(), 0, 0, 600 * KIB).unwrap();
    bench.watch.sample_writes();
    assert_eq!((earlier.is_doomed(), later.is_doomed()), (false, true));
}

#[test]
fn a_value_that_is_truncated_and_written_again_is_the_later_one() {
    let bench = of_size(1024);
    let rewritten = sampled(&bench, b"rewritten", 600);
    os::truncate(rewritten.file(), 0).unwrap();
    let other = sampled(&bench, b"other", 500);
    os::fallocate(rewritten.file(), 0, 0, 600 * KIB).unwrap();
    bench.watch.sample_writes();
    assert_eq!((rewritten.is_doomed(), other.is_doomed()), (true, false));
}

/// Stages a value of `kib` KiB, and has the store sample the sizes of all files that are being written.
fn sampled(bench: &Bench, name: &[u8], kib: usize) -> Staged {
    let staged = stage(bench, default_dir(bench), name, &vec![1; kib << 10]).unwrap();
    bench.watch.sample_writes();
    staged
}

/// Blocks taken by extended attributes count as usage.
#[test]
fn attributes_are_counted() {
    let bench = of_size(256);
    let node = put(&bench, b"a", b"value").unwrap();
    let large = vec![b'x'; 3000];
    bench.attributes.lock_record_and_set_xattr(node, ("user.large", &large), XattrMode::Set).unwrap();
    let other = put(&bench, b"b", b"value").unwrap();
    bench.attributes.lock_record_and_set_xattr(other, ("user.large", &large), XattrMode::Set).unwrap();
    bench.sound();
    bench.attributes.set_pinned(node, true).unwrap();
    bench.attributes.set_ttl(node, Some(60)).unwrap();
    bench.sound();
}

/// A deleted value that is still open takes disk space, so it counts against the quota in the same way as a file that
/// is being written.
#[test]
fn what_is_open_without_a_name_counts_as_being_written() {
    deleted_values_count_until_their_close(&of_size(256));
}

/// A store that has passed descriptors to clients also polls deleted values. A close must count before the next poll.
#[test]
fn a_deleted_value_counts_only_until_its_close_in_a_store_that_has_lent() {
    let bench = of_size(256);
    bench.reader.save_descriptors_passed_flag().unwrap();
    deleted_values_count_until_their_close(&bench);
}

fn deleted_values_count_until_their_close(bench: &Bench) {
    bench.stop_periodic_threads();
    let mut open = Vec::new();
    for n in 0..5_u8 {
        let node = put(bench, &[b'a' + n], &VALUE).unwrap();
        open.push((
            bench.tree.count_as_open(node),
            bench.reader.open_value(node, None, ReadFrom::PageCache).unwrap().unwrap(),
        ));
        // The kernel keeps a reference to the node of an open file.
        bench.index.lock().retain(node).unwrap();
        bench.namespace.unlink(default_dir(bench), &[b'a' + n]).unwrap();
        bench.records.account_for_open_deleted_records(usize::MAX);
        bench.index.lock().release(node, 1);
    }
    assert_eq!(bench.quotas.usage(None), (0, 0, 256 * KIB));
    let refused = put(bench, b"f", b"small").unwrap_err();
    assert!(
        refused.kind() == Kind::NoSpace && refused.to_string().contains("deleted files that are still open"),
        "{refused}"
    );
    open.truncate(4);
    put(bench, b"f", b"small").unwrap();
    // The open values and this staged one together exceed the quota.
    let staged = stage(bench, default_dir(bench), b"g", &VALUE).unwrap();
    bench.watch.sample_writes();
    assert!(staged.is_doomed());
    drop((staged, open));
    let staged = stage(bench, default_dir(bench), b"g", &VALUE).unwrap();
    bench.watch.sample_writes();
    assert!(!staged.is_doomed());
    drop(staged);
    bench.sound();
}

#[cfg(feature = "failpoints")]
#[test]
fn a_value_on_its_way_into_the_index_is_not_taken_for_growth() {
    let bench = of_size(256);
    bench.stop_periodic_threads();
    let mut whole = stage(&bench, default_dir(&bench), b"a", &[7; 160 << 10]).unwrap();
    bench.watch.sample_writes();
    let other = stage(&bench, default_dir(&bench), b"b", &[8; 64 << 10]).unwrap();
    let store = Arc::clone(&bench);
    let file = Arc::clone(other.file());
    let look = move || {
        file.write_all_at(&[8; 64 << 10], 64 << 10).unwrap();
        store.watch.sample_writes();
    };
    fail::cfg_callback("publish.link", look).unwrap();
    bench.writer.publish(&mut whole, Writer::StillOpen).unwrap();
    fail::remove("publish.link");
    bench.allocator.require_edited_value_within_quota(whole.node()).unwrap();
    assert_eq!(get(&bench, b"a").unwrap().len(), 160 << 10);
}

/// Eviction for free disk space skips open values, since deleting them frees nothing.
#[test]
fn free_space_is_not_looked_for_in_what_is_open() {
    let bench = of_size(1024);
    bench.stop_periodic_threads();
    let nodes = [b"a", b"b", b"c"].map(|name| put(&bench, name, &VALUE).unwrap());
    let open = bench.tree.count_as_open(nodes[0]);
    assert_eq!(bench.evictor.evict_keys_to_free_inodes(1, EvictionRequester::Keeper), 1);
    assert_eq!(names(&bench), ["a", "c"]);
    // Eviction for the quota does take an open value. Its readers can still finish.
    bench.evictor.evict_to_percent(0);
    assert_eq!(names(&bench), [""; 0]);
    drop(open);
    assert_eq!(bench.evictor.evict_keys_to_free_inodes(1, EvictionRequester::Keeper), 0);
    bench.sound();
}

/// If the quota is set below the pinned bytes, no pinned key is evicted, either at once or when it is opened for
/// writing.
#[test]
fn a_quota_below_what_is_pinned_takes_no_pinned_key() {
    let mut bench = of_size(256);
    for name in [b"a", b"b"] {
        let node = put(&bench, name, &VALUE).unwrap();
        bench.attributes.set_pinned(node, true).unwrap();
    }
    let refused = bench.tenants.set_quota_bytes(96 * KIB).unwrap_err();
    assert!(refused.kind() == Kind::Invalid && refused.to_string().contains("are pinned"), "{refused}");
    assert_eq!(bench.quotas.quota_bytes(), 256 * KIB);
    // The running store refuses such a quota, but a start still accepts it from the mount's settings.
    bench.settings.quota = Quota { size_bytes: Some(32 * KIB), ..bench.settings.quota };
    bench.reopen();
    bench.stop_periodic_threads();
    let a = child(&bench, b"a");
    let (file, _) = bench.begin_changing_edit(a).unwrap().unwrap();
    (&*file).write_all(b"in place").unwrap();
    bench.watch.sample_writes();
    bench.editor.enforce_limits_at_edit_close(a, &file).unwrap();
    bench.editor.end_edit(a, &file).unwrap();
    assert_eq!(names(&bench), ["a", "b"]);
    assert_eq!(put(&bench, b"c", b"new").unwrap_err().kind(), Kind::NoSpace);
    bench.sound();
}

/// Pinned keys cannot outgrow the quota through small appends, even if each file is closed before the background thread
/// samples its size.
#[test]
fn pinned_keys_that_grow_by_little_stay_within_the_quota() {
    let bench = of_size(512);
    bench.stop_periodic_threads();
    for name in [b"a", b"b", b"c"] {
        let node = put(&bench, name, &VALUE).unwrap();
        bench.attributes.set_pinned(node, true).unwrap();
    }
    let mut lost = 0;
    for round in 0..4 {
        for name in [b"a", b"b", b"c"] {
            let Some(node) = bench.child(default_dir(&bench), name) else { continue };
            let (file, _) = bench.begin_changing_edit(node).unwrap().unwrap();
            os::truncate(&*file, (round + 2) * 64 * KIB).unwrap();
            file.write_all_at(&VALUE, (round + 1) * 64 * KIB).unwrap();
            lost += usize::from(bench.editor.enforce_limits_at_edit_close(node, &file).is_err());
            bench.editor.end_edit(node, &file).unwrap();
            assert!(
                bench.quotas.usage(None).0 <= 512 * KIB,
                "{:?} in round {round}",
                bench.quotas.usage(None)
            );
        }
    }
    assert!(lost > 0);
    assert_eq!(names(&bench).len(), 3 - lost);
    bench.sound();
}

/// With passthrough, writes go on after the daemon dies, both to a staged value and to a key edited in place.
#[test]
fn writers_outlive_their_daemon() {
    let mut bench = of_size(256);
    let log = put(&bench, b"log", b"0123").unwrap();
    let (file, _) = bench.begin_changing_edit(log).unwrap().unwrap();
    bench.drop_store();
    let mut staged = File::create_new(bench.root().join("data/.staging/left")).unwrap();
    staged.write_all(&VALUE).unwrap();
    bench.open();
    let mut emptied = || {
        while os::stat(&staged).unwrap().size_bytes > 0 {
            bench.watch.sample_writes();
        }
        staged.write_all(&VALUE).unwrap();
    };
    emptied();
    emptied();
    for (at, value) in [(4, &b"0123more"[..]), (8, b"0123moremore")] {
        file.write_all_at(b"more", at).unwrap();
        assert_eq!(get(&bench, b"log").unwrap(), value);
    }
    drop((file, staged));
    while !bench.writes.mark_sampler_idle_if_no_writes() {
        bench.survivors.release_closed_and_count_unlinked();
    }
    bench.sound();
    bench.close_and_reopen();
    assert_eq!(get(&bench, b"log").unwrap(), b"0123moremore");
    assert_eq!(bench.counters.scanned.load(Ordering::Relaxed), 0, "there was nothing to look for");
}

/// A value does not expire while it is edited, also if its editor has been idle since an earlier daemon.
#[test]
fn an_idle_edit_outlives_its_daemon_and_its_time_to_live() {
    let mut bench = of_size(256);
    let log = put(&bench, b"log", b"0123").unwrap();
    let (file, _) = bench.begin_changing_edit(log).unwrap().unwrap();
    bench.tenants.change_tenant_limits(&tenant("default"), |limits| limits.ttl_seconds = Some(60)).unwrap();
    file.set_modified(std::time::UNIX_EPOCH).unwrap();
    bench.close_and_reopen();
    bench.evictor.scan_deadlines_and_delete_expired(Turn::endless());
    assert_eq!((names(&bench), bench.writes.in_place_edits().len()), (vec!["log".to_owned()], 1));
}

/// If an edit outgrows the quota while no daemon runs, the next start evicts that key and no other.
#[test]
fn an_edit_that_outgrows_the_quota_unwatched_takes_only_its_own_key() {
    for is_written in [true, false] {
        let mut bench = of_size(256);
        for name in [b"a", b"b", b"c"] {
            put(&bench, name, &VALUE[..32 << 10]).unwrap();
        }
        let mut file = Some(bench.begin_changing_edit(child(&bench, b"c")).unwrap().unwrap().0);
        bench.drop_store();
        file.as_ref().unwrap().write_all_at(&vec![1; 320 << 10], 0).unwrap();
        file = file.filter(|_| is_written);
        bench.open();
        assert_eq!(names(&bench), ["a", "b"], "written: {is_written}");
        bench.watch.sample_writes();
        // The file is not truncated, because the new daemon cannot know whether its writer reads it too.
        assert!(file.as_ref().is_none_or(|f| os::stat(&**f).unwrap().size_bytes == 320 << 10));
        drop(file);
        bench.sound();
    }
}
