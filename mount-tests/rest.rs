//! `Mount::wait_for_rest` waits for each kind of background work, however long that takes.

use std::fs;

use crate::harness::{Builder, can_mount};
use crate::removal::{is_empty_dir, remove};

#[test]
fn a_mount_at_rest_has_no_work_left() {
    if !can_mount() {
        return;
    }
    let slow = ["close.last", "keeper.round", "events.gone", "invalidate.entry", "removal.delete"];
    let points = slow.map(|step| format!("{step}=sleep(100)")).join(";");
    let m = Builder::new().env("FAILPOINTS", &points).mount();
    fs::write(m.key("empty"), "").unwrap();
    fs::write(m.key("deferred.tmp"), "value").unwrap();
    m.wait_for_rest();
    assert_eq!(m.records().len(), 2);

    m.shell("cat $M/*; at_rest $R").ok();
    assert_eq!(m.control("evict to=0").0, Ok(()));
    m.wait_for_rest();
    assert!(!m.key("deferred.tmp").exists());

    fs::write(m.key("key"), "value").unwrap();
    remove(&m, "tenant=default mode=logical");
    m.wait_for_rest();
    assert!(is_empty_dir(&m.store.join("data/.trash")));
}
