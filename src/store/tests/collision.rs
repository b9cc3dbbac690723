//! Tests of two keys with the same digest. The collision hook is global, so only these tests use keys that
//! begin with `collide`.

use std::sync::atomic::Ordering;

use super::*;
use crate::key::COLLIDE;
use crate::os::RenameHow;

const A: &[u8] = b"collide-a";
const B: &[u8] = b"collide-b";

/// A store in which all keys that begin with `collide` have the same digest. Dropping it turns the collisions off.
struct Colliding(Bench);

impl Colliding {
    fn new() -> Self {
        let bench = Bench::new(StoreSettings::default());
        COLLIDE.store(true, Ordering::Relaxed);
        Colliding(bench)
    }
}

impl Drop for Colliding {
    fn drop(&mut self) {
        COLLIDE.store(false, Ordering::Relaxed);
    }
}

/// Publishes two colliding keys, so that the second replaces the first.
fn shadowed() -> Colliding {
    let it = Colliding::new();
    put(&it.0, A, &[b'a'; 9000]).unwrap();
    put(&it.0, B, b"b").unwrap();
    it
}

#[track_caller]
fn only_b(it: &Colliding) {
    assert_eq!(get(&it.0, A), None);
    assert_eq!(get(&it.0, B).unwrap(), b"b");
    it.0.sound();
}

#[test]
fn the_second_of_two_colliding_keys_is_served_and_the_first_is_a_miss() {
    let it = shadowed();
    assert_eq!(names(&it.0), ["collide-b"]);
    only_b(&it);
}

#[test]
fn the_first_is_gone_for_whoever_holds_its_node() {
    let it = Colliding::new();
    let a = put(&it.0, A, b"a").unwrap();
    it.0.tree.add_reference(a).unwrap();
    let events = it.0.events.subscribe();
    put(&it.0, B, b"b").unwrap();
    let Ok(super::super::Event::Gone { node, name, .. }) = events.try_recv() else { panic!("no event") };
    assert_eq!((node, &*name), (a, A));
    assert_eq!(read(&it.0, a), None);
    assert!(it.0.tree.attr(a).unwrap().is_none());
    assert!(it.0.begin_changing_edit(a).unwrap().is_none());
    assert_eq!(it.0.attributes.set_pinned(a, true).unwrap_err().kind(), Kind::NotFound);
    it.0.tree.release_references(a, 1);
    only_b(&it);
}

#[test]
fn removing_the_shadowed_key_leaves_the_other() {
    let it = shadowed();
    let dir = default_dir(&it.0);
    assert_eq!(it.0.namespace.unlink(dir, A).unwrap_err().kind(), Kind::NotFound);
    assert_eq!(
        it.0.namespace.rename((dir, A), (dir, b"elsewhere"), RenameHow::Replace, None).unwrap_err().kind(),
        Kind::NotFound
    );
    only_b(&it);
}

#[test]
fn evicting_takes_one_of_two_colliding_keys_once() {
    let it = shadowed();
    it.0.evictor.evict_to_percent(0);
    assert_eq!((get(&it.0, B), it.0.counters.evicted_keys()), (None, 1));
    it.0.sound();
}

#[test]
fn a_colliding_rename_displaces_and_a_rename_between_the_two_keeps_the_value() {
    let it = Colliding::new();
    let dir = default_dir(&it.0);
    put(&it.0, A, b"a").unwrap();
    put(&it.0, b"plain", b"b").unwrap();
    it.0.namespace.rename((dir, b"plain"), (dir, B), RenameHow::Replace, None).unwrap();
    only_b(&it);
    it.0.namespace.rename((dir, B), (dir, A), RenameHow::Replace, None).unwrap();
    assert_eq!((get(&it.0, A), get(&it.0, B)), (Some(b"b".to_vec()), None));
    it.0.sound();
}

#[test]
fn long_colliding_keys_survive_a_rename_by_copy() {
    let it = Colliding::new();
    let dir = default_dir(&it.0);
    let long = |last: u8| [A, &[b'L'; 2400], &[last]].concat();
    put(&it.0, &long(b'1'), b"value").unwrap();
    it.0.namespace.rename((dir, &long(b'1')), (dir, &long(b'2')), RenameHow::Replace, None).unwrap();
    assert_eq!(get(&it.0, &long(b'2')).unwrap(), b"value");
    assert_eq!(get(&it.0, &long(b'1')), None);
    it.0.sound();
}

#[test]
fn accounting_is_right_after_a_restart() {
    let mut it = shadowed();
    it.0.close_and_reopen();
    assert_eq!(names(&it.0), ["collide-b"]);
    only_b(&it);
    assert_eq!(it.0.counters.quarantined.load(Ordering::Relaxed), 0);
}
