//! Tests of the eviction order: what counts as a use, and what survives a restart.

use std::time::Duration;

use super::*;
use crate::config::{PolicyName, Quota};
use crate::os::RenameHow;
use crate::store::Opener;
use crate::store::Writer;

const ONE: Option<Opener> = Some(Opener(1));

fn of_policy(policy: PolicyName) -> StoreSettings {
    StoreSettings { policy, ..StoreSettings::default() }
}

fn with_three_keys(policy: PolicyName) -> Bench {
    let quota = Quota { size_bytes: None, max_keys: Some(3), high_percent: 100, low_percent: 100 };
    Bench::new(StoreSettings { quota, ..of_policy(policy) })
}

fn put_by(bench: &Bench, name: &[u8], value: &[u8], opener: Option<Opener>) {
    let mut staged = stage(bench, default_dir(bench), name, value).unwrap();
    staged.opener = opener;
    bench.writer.publish(&mut staged, Writer::Closed).unwrap();
}

/// Puts a value by writing a temporary file and renaming it, as many clients do.
fn put_renamed(bench: &Bench, name: &[u8], value: &[u8]) {
    put_by(bench, b".tmp", value, ONE);
    let dir = default_dir(bench);
    bench.namespace.rename((dir, b".tmp"), (dir, name), RenameHow::Replace, ONE).unwrap();
}

/// Returns the keys in eviction order, next victim first, each with the byte that encodes its use count and queue
/// (`Heat`).
fn order(bench: &Bench) -> Vec<(String, u8)> {
    let index = bench.index.lock();
    let name = |slot| String::from_utf8(index.at(slot).name.to_vec()).unwrap();
    index.order.all().into_iter().map(|(slot, heat)| (name(slot), heat.byte())).collect()
}

/// Builds a store whose keys have different use counts and belong to no sequence that one process used in a row.
fn used(policy: PolicyName) -> Bench {
    let bench = Bench::new(of_policy(policy));
    for name in [b"a", b"b", b"c", b"d"] {
        put(&bench, name, b"value").unwrap();
    }
    for name in [b"a", b"b", b"a"] {
        get(&bench, name).unwrap();
    }
    bench
}

#[test]
fn the_order_survives_a_clean_stop_and_a_walk() {
    for (_, policy) in PolicyName::NAMES {
        let mut bench = used(policy);
        let before = order(&bench);
        bench.close_and_reopen();
        assert_eq!(order(&bench), before, "{policy:?}, by the checkpoint");
        bench.close_and_reopen();
        // A scanning start restores the same order from the file `order`.
        bench.recovery.save_eviction_order().unwrap();
        bench.reopen();
        assert_eq!(order(&bench), before, "{policy:?}, by the file");
        bench.sound();
    }
}

/// After a kill, the last saved order applies. Later keys count as newer, sorted by ctime.
#[test]
fn an_unclean_stop_leaves_the_order_that_was_written_last() {
    for policy in [PolicyName::Lru, PolicyName::MqChain] {
        let order_interval = Duration::from_secs(3600);
        let mut bench = Bench::new(StoreSettings { order_interval, ..of_policy(policy) });
        for name in [b"a", b"b", b"c"] {
            put(&bench, name, b"value").unwrap();
        }
        get(&bench, b"a").unwrap();
        let before = order(&bench);
        // Wait for the background writer, which would use the same temporary file.
        bench.recovery.join_eviction_order_writer();
        bench.recovery.save_eviction_order().unwrap();
        bench.reopen();
        assert_eq!(order(&bench), before, "{policy:?}");
    }
}

/// Version 1 of the file `order` lists only digests, without each key's use count and queue. It must still be readable.
#[test]
fn an_order_of_the_first_version_is_read() {
    let mut bench = used(PolicyName::Lru);
    let expected = order(&bench);
    bench.recovery.save_eviction_order().unwrap();
    let path = bench.root().join(layout::ORDER);
    let bytes = std::fs::read(&path).unwrap();
    let mut first = b"FENCEFS-ORDER-1\n".to_vec();
    bytes[16..].chunks(17).for_each(|line| first.extend_from_slice(&line[..16]));
    std::fs::write(&path, first).unwrap();
    bench.reopen();
    assert_eq!(order(&bench), expected);
}

/// In a store with room for three keys: put A, put B, get B, put C, get A, put D. The policy decides which key D
/// displaces.
#[test]
fn each_policy_evicts_its_own_victim() {
    for (policy, gone) in
        [(PolicyName::Fifo, "a"), (PolicyName::Lru, "b"), (PolicyName::Mq, "c"), (PolicyName::MqChain, "c")]
    {
        let bench = with_three_keys(policy);
        put(&bench, b"a", b"1").unwrap();
        put(&bench, b"b", b"1").unwrap();
        get(&bench, b"b").unwrap();
        put(&bench, b"c", b"1").unwrap();
        get(&bench, b"a").unwrap();
        put(&bench, b"d", b"1").unwrap();
        let left: Vec<_> = ["a", "b", "c", "d"].into_iter().filter(|n| *n != gone).collect();
        assert_eq!(names(&bench), left, "{policy:?}");
        bench.sound();
    }
}

/// Keys that one process publishes in a row through temporary files form a sequence, whose last key is evicted first.
#[test]
fn a_renamed_file_takes_its_place_in_the_run() {
    let bench = Bench::new(of_policy(PolicyName::MqChain));
    put(&bench, b"old", b"value").unwrap();
    for name in [b"x0", b"x1", b"x2"] {
        put_renamed(&bench, name, b"value");
    }
    let names: Vec<_> = order(&bench).into_iter().map(|(name, _)| name).collect();
    assert_eq!(names, ["old", "x2", "x1", "x0"]);
    // A value that is shorter than the others gets no special treatment. As the last key that the process put, it is
    // evicted before the earlier ones.
    put_renamed(&bench, b"x3", b"v");
    assert_eq!(order(&bench).into_iter().map(|(name, _)| name).take(2).collect::<Vec<_>>(), ["old", "x3"]);
    bench.sound();
}

/// Rewriting a key counts as one more use of it, although the new value has another node and slot than the old one.
#[test]
fn a_replaced_value_leaves_its_frequency_to_the_next() {
    let bench = Bench::new(of_policy(PolicyName::Mq));
    for expected in 1..=3 {
        put_renamed(&bench, b"k", b"value");
        let [(_, heat)] = order(&bench)[..] else { panic!("one key") };
        assert_eq!(heat & 31, expected);
    }
    let id = bench.child(default_dir(&bench), b"k").unwrap();
    bench.namespace.unlink(default_dir(&bench), b"k").unwrap();
    assert!(bench.index.lock().linked(id).is_err());
    put_renamed(&bench, b"k", b"value");
    assert_eq!(order(&bench)[0].1 & 31, 1, "what its user deleted is forgotten");
}

#[test]
fn an_evicted_key_comes_back_with_its_frequency() {
    let bench = Bench::new(of_policy(PolicyName::MqChain));
    put(&bench, b"k", b"value").unwrap();
    get(&bench, b"k").unwrap();
    bench.evictor.evict_to_percent(0);
    assert_eq!(names(&bench), [""; 0]);
    put(&bench, b"k", b"value").unwrap();
    assert_eq!(order(&bench)[0].1 & 31, 3);
}
