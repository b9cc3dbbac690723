//! Tests of how a starting daemon tells a copy of a store from a restart and from a moved drive.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use serde_json::json;
use tempfile::NamedTempFile;
use uuid::Uuid;

use crate::config::EtcdSettings;
use crate::key::Tenant;
use crate::ledger::etcd::EtcdLedger;
use crate::ledger::etcd::wire::EtcdTransactionOp;
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::tests::gateway::{passing_on, serving, this};
use crate::ledger::{Database, Ledger, Membership, StorageFile};
use crate::scope::{Mode, Scope};

const IDENTITY: Uuid = Uuid::from_u128(1);

/// A store's ledger file.
struct Disk {
    file: NamedTempFile,
    storage: Arc<StorageFile>,
}

impl Disk {
    fn new() -> Disk {
        let file = NamedTempFile::new().unwrap();
        Database::initialise(file.reopen().unwrap(), IDENTITY).unwrap();
        Disk::open(file)
    }

    fn open(file: NamedTempFile) -> Disk {
        let path = file.path().to_owned();
        let source = move || Ok(File::options().read(true).write(true).open(&path).unwrap());
        let database = Database::open(file.path(), IDENTITY, source).unwrap();
        Disk { file, storage: Arc::new(StorageFile::open(database).unwrap()) }
    }

    fn snapshot(&self) -> Disk {
        let file = NamedTempFile::new().unwrap();
        std::fs::copy(self.file.path(), file.path()).unwrap();
        Disk::open(file)
    }

    fn start(&self, settings: &EtcdSettings, boot: &str, mut while_waiting: impl FnMut()) -> Membership {
        let membership =
            Membership::new(settings, Arc::clone(&self.storage), Path::new("/store"), boot).unwrap();
        membership.join_fleet_at_start(&mut |_, _| while_waiting()).unwrap();
        membership
    }
}

fn no_wait() {
    panic!("the start waits");
}

/// Settings for a proxy that answers successive queries of a lease with these raft terms and seconds left.
fn with_leases(server: &EtcdServer, settings: &EtcdSettings, answers: &'static [(u64, i64)]) -> EtcdSettings {
    let pass = passing_on(server);
    let turn = AtomicUsize::new(0);
    let (endpoint, _) = serving(move |asked| {
        if asked.path != "/v3/lease/timetolive" {
            return pass(asked);
        }
        let (term, left) = answers[turn.fetch_add(1, Ordering::SeqCst)];
        this(200, &json!({ "header": { "raft_term": term }, "TTL": left, "grantedTTL": 30 }).to_string())
    });
    EtcdSettings { endpoints: vec![endpoint], ..settings.clone() }
}

#[test]
fn a_restart_within_the_lease_does_not_wait() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let disk = Disk::new();
    drop(disk.start(&settings, "boot", no_wait));
    disk.start(&settings, "boot", no_wait);
    assert_eq!(disk.storage.identity(), IDENTITY);
}

#[test]
fn a_drive_that_moves_within_the_lease_keeps_its_identity_through_an_election() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let disk = Disk::new();
    drop(disk.start(&settings, "boot", no_wait));
    let electing = with_leases(server, &settings, &[(1, 20), (2, 30), (2, 9_223_372_036), (3, 11)]);
    let mut pauses = 0;
    disk.start(&electing, "another boot", || pauses += 1);
    assert_eq!((disk.storage.identity(), pauses), (IDENTITY, 3));
}

/// The original store registers with its token alone and names no locked file, as daemons up to 0.5.0 do.
#[test]
fn a_copy_leaves_an_older_daemon_its_identity_and_owes_what_it_has_not_applied() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let disk = Disk::new();
    let original = EtcdLedger::new(&settings).unwrap();
    disk.storage.take_part(&original).unwrap();
    let [applied, dropped, open] = [b"a", b"b", b"c"].map(|name| {
        original.submit(&Scope::Tenant(Tenant::new(name).unwrap()), Mode::Physical, None).unwrap().request
    });
    disk.storage.mark(&applied.scope, applied.generation, 0).unwrap();
    let snapshot = disk.snapshot();
    original.ack(IDENTITY, &applied.scope, applied.generation).unwrap();
    original.ack(IDENTITY, &dropped.scope, dropped.generation).unwrap();
    original
        .commit_if_unchanged(
            Vec::new(),
            vec![EtcdTransactionOp::delete(&original.keys.generation_key("req", dropped.generation))],
        )
        .unwrap();

    let copy = snapshot.start(&with_leases(server, &settings, &[(1, 20), (1, 29)]), "boot", || ());
    copy.ledger().ack(IDENTITY, &open.scope, open.generation).unwrap_err();
    original.ack(IDENTITY, &open.scope, open.generation).unwrap();
    assert_eq!(Vec::from_iter(original.unfinished().unwrap().into_keys()), [open.generation]);
    let pending = copy.poll_storage_progress().unwrap().pending;
    assert_eq!(Vec::from_iter(pending.iter().map(|it| it.generation)), [dropped.generation, open.generation]);
    for owed in pending {
        copy.ledger().ack(snapshot.storage.identity(), &owed.scope, owed.generation).unwrap();
    }
    assert!(original.unfinished().unwrap().is_empty());
}

#[test]
fn an_original_that_reloads_while_its_copy_waits_keeps_its_identity() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let disk = Disk::new();
    let original = disk.start(&settings, "boot", no_wait);
    let snapshot = disk.snapshot();
    snapshot.start(&settings, "boot", || original.ledger().leave(IDENTITY));
    disk.start(&settings, "boot", no_wait);
    assert_eq!(disk.storage.identity(), IDENTITY);
    assert_ne!(snapshot.storage.identity(), IDENTITY);
}

/// A daemon that is scanning its store does not poll etcd, and must not be taken for dead by a copy of the store.
#[test]
fn an_original_that_does_not_poll_keeps_its_identity() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let disk = Disk::new();
    let _original = disk.start(&settings, "boot", no_wait);
    let snapshot = disk.snapshot();
    snapshot.start(&settings, "boot", || ());
    assert_ne!(snapshot.storage.identity(), IDENTITY);
}

#[test]
fn a_displaced_daemon_whose_disk_fails_is_awaited_as_one_store() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let disk = Disk::new();
    let original = disk.start(&settings, "boot", no_wait);
    let older_daemon = EtcdLedger::new(&settings).unwrap();
    disk.snapshot().storage.take_part(&older_daemon).unwrap();
    // Simulate a disk failure: writes to the ledger fail while a different file is at its path.
    let aside = NamedTempFile::new().unwrap();
    std::fs::rename(disk.file.path(), aside.path()).unwrap();
    File::create(disk.file.path()).unwrap();
    original.poll_storage_progress().unwrap_err();
    let request = older_daemon.submit(&Scope::Global, Mode::Physical, None).unwrap().request;
    std::fs::rename(aside.path(), disk.file.path()).unwrap();
    assert_eq!(original.poll_storage_progress().unwrap().pending.len(), 1);
    assert_eq!(request.targets, [IDENTITY, disk.storage.identity()]);
}

#[test]
fn retiring_a_copy_does_not_retire_the_daemon_that_it_has_displaced() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let disk = Disk::new();
    let original = disk.start(&settings, "boot", no_wait);
    let other = EtcdLedger::new(&settings).unwrap();
    disk.snapshot().storage.take_part(&other).unwrap();
    other.submit(&Scope::Global, Mode::Physical, None).unwrap();
    other.forget(IDENTITY).unwrap();
    assert_eq!(original.poll_storage_progress().unwrap().pending.len(), 1);
    let identity = disk.storage.identity();
    assert_eq!(other.submit(&Scope::Global, Mode::Physical, None).unwrap().request.targets, [identity]);

    other.forget(identity).unwrap();
    assert!(original.poll_storage_progress().unwrap_err().to_string().contains("permanently retired"));
}
