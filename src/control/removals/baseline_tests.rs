//! Tests that dropping the rows of deleted tenants loses no live value, and brings no removed value back.

use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use super::age_tests::{clear, come_and_go};
use super::tests::{open, wait_until};
use super::{Removals, bump_at};
use crate::config::{Coordinator, EtcdSettings};
use crate::key::{RecordKind, Tenant};
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::{Applied, Baseline, EtcdLedger, Ledger, Pending};
use crate::scope::{Generation, Mode, Scope};
use crate::store::Writer;
use crate::store::{AttributeSource, NodeId, Outline, Owner, ROOT, Store, StoreRoot};

const NAME: &str = "returns";

fn tenant() -> Tenant {
    Tenant::new(NAME.as_bytes()).unwrap()
}

fn owner() -> Owner {
    Owner { mode: 0o700, uid: rustix::process::geteuid().as_raw(), gid: rustix::process::getegid().as_raw() }
}

fn make_tenant(store: &Store) -> NodeId {
    store.tenants.make_tenant(NAME.as_bytes(), 0o700, owner().uid, owner().gid).unwrap()
}

fn put(store: &Arc<Store>, dir: NodeId) {
    let mut staged = store.writer.stage(dir, b"key", RecordKind::File, owner()).unwrap();
    (&**staged.file()).write_all(b"value").unwrap();
    store.writer.publish(&mut staged, Writer::Closed).unwrap();
}

fn has_value(store: &Store) -> bool {
    store.child(ROOT, NAME.as_bytes()).and_then(|dir| store.child(dir, b"key")).is_some()
}

fn close(host: Arc<Removals>) {
    let root = Arc::downgrade(&host.store.root);
    host.close().unwrap();
    drop(host);
    assert!(wait_until(|| root.strong_count() == 0));
}

fn wait_until_idle(host: &Removals) {
    let storage = host.store.storage().identity();
    assert!(wait_until(
        || host.ledger.poll(storage).unwrap().is_empty() && host.store.remover.closed_scopes().is_empty()
    ));
}

/// Deletes the tenant, which was cleared, and then creates and deletes other tenants until its rows are dropped.
fn delete_and_drop(host: &Removals) {
    host.store.tenants.remove_tenant(NAME.as_bytes()).unwrap();
    come_and_go(host, 0);
    come_and_go(host, 1);
    assert!(wait_until(|| !host.store.storage().applied().tenants.contains_key(&tenant())));
}

fn baseline(generation: u64) -> Baseline {
    serde_json::from_str(&format!(r#"{{"*": {generation}, "default": 0}}"#)).unwrap()
}

fn assert_restore_keeps_value(is_open_in_backup: bool) {
    let Some(server) = EtcdServer::shared() else { return };
    let dir = tempfile::tempdir().unwrap();
    let settings = server.settings();
    let start = || open(&dir.path().join("store"), &Coordinator::Etcd(settings.clone()));
    let ledger = EtcdLedger::new(&settings).unwrap();
    let host = start();
    make_tenant(&host.store);
    if !is_open_in_backup {
        clear(&host, NAME, Mode::Physical);
    }
    close(host);
    if is_open_in_backup {
        ledger.submit(&Scope::Tenant(tenant()), Mode::Physical, None).unwrap();
    }
    let backup = ledger.dump_for_a_test();

    let host = start();
    wait_until_idle(&host);
    delete_and_drop(&host);
    put(&host.store, make_tenant(&host.store));
    close(host);
    ledger.restore_for_a_test(&backup);
    bump_at(&settings).unwrap();
    for _ in 0..2 {
        let host = start();
        wait_until_idle(&host);
        assert!(has_value(&host.store));
        assert!(wait_until(|| ledger.unfinished().unwrap().is_empty()));
        close(host);
    }
}

#[test]
fn a_restore_of_etcd_does_not_repeat_the_removal_of_a_dropped_tenant() {
    assert_restore_keeps_value(false);
}

#[test]
fn a_request_of_a_dropped_tenant_that_is_open_in_a_backup_is_only_acknowledged() {
    assert_restore_keeps_value(true);
}

/// Makes `snapshot` a store with a value, whose tenant the fleet has since cleared and dropped.
/// Returns a backup of etcd in which that removal is complete.
fn outdated_snapshot(snapshot: &Path, settings: &EtcdSettings) -> Vec<(String, String)> {
    let original = snapshot.with_file_name("original");
    let start = || open(&original, &Coordinator::Etcd(settings.clone()));
    let ledger = EtcdLedger::new(settings).unwrap();
    let host = start();
    put(&host.store, make_tenant(&host.store));
    // Copy the running store, since the next start would outdate the registration token in a copy of the stopped one.
    let status = std::process::Command::new("cp").arg("-a").args([&original, snapshot]).status();
    assert!(status.unwrap().success());
    clear(&host, NAME, Mode::Physical);
    let mut backup = ledger.dump_for_a_test();
    backup.retain(|(key, _)| !key.contains("/session/"));
    delete_and_drop(&host);
    close(host);
    backup
}

/// A store must keep no record of a removal request that etcd lacks, since version 0.7.0 looks each of them up in etcd.
#[test]
fn a_snapshot_that_has_caught_up_keeps_no_note_that_etcd_lacks() {
    let Some(server) = EtcdServer::shared() else { return };
    let dir = tempfile::tempdir().unwrap();
    let settings = server.settings();
    let snapshot = dir.path().join("snapshot");
    outdated_snapshot(&snapshot, &settings);
    let host = open(&snapshot, &Coordinator::Etcd(settings));
    wait_until_idle(&host);
    assert!(!has_value(&host.store));
    let asked = || host.store.storage().asked_elsewhere().unwrap().unwrap();
    assert!(wait_until(|| asked().iter().all(|(scope, _)| scope.tenant() != Some(&tenant()))));
    close(host);
}

#[test]
fn a_bump_does_not_cancel_a_removal_that_a_snapshot_has_missed() {
    let Some(server) = EtcdServer::shared() else { return };
    let dir = tempfile::tempdir().unwrap();
    let settings = server.settings();
    let snapshot = dir.path().join("snapshot");
    let backup = outdated_snapshot(&snapshot, &settings);
    // This is a start that ends before it has removed anything.
    let ledger = EtcdLedger::new(&settings).unwrap();
    let root = StoreRoot::lock(&snapshot).unwrap();
    let mut standing = ledger.standing(root.storage().identity()).unwrap();
    root.storage()
        .adopt_requests_and_lowest_epochs(&ledger, &mut standing, || root.tenants_on_disk())
        .unwrap();
    drop(root);
    ledger.restore_for_a_test(&backup);
    bump_at(&settings).unwrap();
    let host = open(&snapshot, &Coordinator::Etcd(settings));
    wait_until_idle(&host);
    assert!(!has_value(&host.store));
    close(host);
}

#[test]
fn poll_lists_a_missed_removal_whose_generation_is_not_its_own() {
    let dir = tempfile::tempdir().unwrap();
    let host = open(&dir.path().join("store"), &Coordinator::Local);
    make_tenant(&host.store);
    clear(&host, "default", Mode::Logical);
    // Generation 1 belongs to another tenant's request, and the ledger has no generation 2.
    for generation in [1, 2].map(Generation) {
        let missed = Pending { scope: Scope::Tenant(tenant()), generation, mode: Mode::Physical };
        host.store.remover.accept_removal(&missed);
        assert_eq!(host.poll(host.store.storage().identity()).unwrap(), [missed]);
    }
    host.close().unwrap();
}

#[test]
fn the_change_back_carries_the_files_of_a_tenant_that_began_at_the_baseline() {
    let dir = tempfile::tempdir().unwrap();
    let [path, other] = ["store", "stand-in"].map(|name| dir.path().join(name));
    let [host, interim] = [&path, &other].map(|path| open(path, &Coordinator::Local));
    host.store.storage().raise_epoch_baseline(&baseline(40)).unwrap();
    put(&host.store, make_tenant(&host.store));
    let stand_in = &interim.store;
    stand_in
        .stand_in
        .become_stand_in_for_opening_store(
            &path,
            &StoreRoot::read_applied_and_accepted_removals(&path).unwrap(),
            false,
            false,
        )
        .unwrap();
    stand_in
        .stand_in
        .create_tenants_from_outline(
            &host.store.stand_in.build_outline(&Outline::default(), AttributeSource::Disk),
            true,
        )
        .unwrap();
    let top = stand_in.child(ROOT, NAME.as_bytes()).unwrap();
    let key = stand_in.stand_in.key_below(top, b"key").unwrap();
    stand_in.stand_in.supersede_stored_value(top, &key).unwrap();
    put(stand_in, top);
    host.store.stand_in.take_over_from_stand_in_store(Some(&stand_in.stand_in), &Outline::default()).unwrap();
    assert!(has_value(&host.store));
    [host, interim].into_iter().for_each(close);
}

#[test]
fn a_stand_in_clears_a_tenant_only_for_a_baseline_above_what_it_has_heard() {
    let dir = tempfile::tempdir().unwrap();
    let host = open(&dir.path().join("stand-in"), &Coordinator::Local);
    put(&host.store, make_tenant(&host.store));
    for (generation, stays) in [(64, true), (65, false)] {
        host.store
            .stand_in
            .apply_unseen_removals(&Applied::default(), &baseline(generation), Generation(64))
            .unwrap();
        assert_eq!(has_value(&host.store), stays);
        assert_eq!(
            host.store.tree.epoch_shown_to_programs(&host.store.tenant_epoch(&tenant()).unwrap()).0,
            generation
        );
    }
    close(host);
}
