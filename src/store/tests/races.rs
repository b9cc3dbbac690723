//! Tests of two threads that race on one key.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::os::RenameHow;

/// Runs `other` repeatedly on a second thread while `main` runs.
fn beside(store: &Arc<Store>, other: impl Fn(&Store) + Send + 'static, main: impl FnOnce()) {
    let stop = Arc::new(AtomicBool::new(false));
    let thread = std::thread::spawn({
        let store = Arc::clone(store);
        let stop = Arc::clone(&stop);
        move || {
            while !stop.load(Ordering::Relaxed) {
                other(&store);
            }
        }
    });
    main();
    stop.store(true, Ordering::Relaxed);
    thread.join().unwrap();
}

/// While a value is being renamed, it can be opened, examined and edited by its node ID at every moment.
#[test]
fn a_value_is_found_while_it_is_being_renamed() {
    let bench = Bench::new(StoreSettings::default());
    let id = put(&bench, b"a", b"value").unwrap();
    let dir = default_dir(&bench);
    let find = move |store: &Store| {
        assert!(store.reader.open_value(id, None, ReadFrom::PageCache).unwrap().is_some());
        assert!(store.tree.attr(id).unwrap().is_some());
        let (file, _) = store.begin_changing_edit(id).unwrap().unwrap();
        store.editor.end_edit(id, &file).unwrap();
        store.attributes.set_pinned(id, true).unwrap();
        assert!(store.attributes.open_record_for_attributes(id).unwrap().is_some());
    };
    beside(&bench, find, || {
        for _ in 0..3000 {
            bench.namespace.rename((dir, b"a"), (dir, b"b"), RenameHow::Replace, None).unwrap();
            bench.namespace.rename((dir, b"b"), (dir, b"a"), RenameHow::Replace, None).unwrap();
        }
    });
    assert_eq!(get(&bench, b"a").unwrap(), b"value");
    bench.sound();
}

/// While two values are being exchanged, a stat of one must report and count its own size, never the other value's.
#[test]
fn a_look_during_an_exchange_counts_the_right_file() {
    let bench = Bench::new(StoreSettings::default());
    let small = vec![1; 10];
    let large = vec![2; 50_000];
    let a = put(&bench, b"a", &small).unwrap();
    put(&bench, b"b", &large).unwrap();
    let dir = default_dir(&bench);
    let look = move |store: &Store| assert_eq!(store.tree.attr(a).unwrap().unwrap().attr.size_bytes, 10);
    beside(&bench, look, || {
        for _ in 0..3000 {
            bench.namespace.rename((dir, b"a"), (dir, b"b"), RenameHow::Exchange, None).unwrap();
        }
    });
    bench.sound();
}

/// When a put and a mkdir race for one name, it becomes a value or a directory, never both.
#[test]
fn a_value_and_a_directory_of_one_name() {
    let bench = Bench::new(StoreSettings::default());
    let dir = default_dir(&bench);
    let store = Arc::clone(&bench);
    let values = std::thread::spawn(move || {
        let mut published = 0;
        for _ in 0..2000 {
            match put_in(&store, dir, b"x", b"value") {
                Ok(_) => {
                    published += 1;
                    // The unlink must succeed: while the value has the name, the other thread's mkdir cannot take it.
                    let gone = store.namespace.unlink(dir, b"x");
                    assert!(gone.is_ok(), "{gone:?}");
                }
                Err(e) => assert_eq!(e.kind(), Kind::IsDirectory),
            }
        }
        published
    });
    for _ in 0..2000 {
        match bench.namespace.make_dir(dir, b"x", owner()) {
            Ok(_) => bench.namespace.remove_dir(dir, b"x").unwrap(),
            Err(e) => assert_eq!(e.kind(), Kind::Exists),
        }
    }
    assert!(values.join().unwrap() > 0);
    bench.sound();
    assert_eq!(names(&bench), [""; 0]);
    assert!(records(&bench.root()).is_empty());
}

/// A directory rename copies some records under their keys' locks, and such a copy would miss an unlocked change.
#[test]
fn a_key_is_locked_while_its_attributes_change() {
    let bench = Bench::new(StoreSettings::default());
    let store: &Arc<Store> = &bench;
    let value = put(store, b"value", b"value").unwrap();
    let directory = store.namespace.make_dir(default_dir(store), b"directory", owner()).unwrap();
    for id in [value, directory] {
        let try_lock = || crate::at_once::run_without_blocking(|| store.records.lock_key(id).map(drop));
        let is_locked = || std::thread::scope(|scope| scope.spawn(try_lock).join().unwrap().is_err());
        assert!(store.attributes.change_record_and_update_usage(id, |_| Ok(is_locked())).unwrap());
        assert!(!is_locked());
    }
}
