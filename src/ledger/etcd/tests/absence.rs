//! Tests of present and absent stores, and of an etcd that refuses writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use serde_json::json;
use uuid::Uuid;

use crate::config::EtcdSettings;
use crate::error::Kind;
use crate::ledger::etcd::EtcdLedger;
use crate::ledger::fleet::Presence;
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::tests::gateway::{Asked, Say, passing_on, serving, this};
use crate::ledger::{Census, Ledger};
use crate::scope::{Generation, Mode, Scope};

fn join(ledger: &EtcdLedger) -> Uuid {
    let storage = Uuid::new_v4();
    ledger.register(storage, &[], Uuid::new_v4()).unwrap();
    storage
}

/// A ledger behind a proxy that answers successive queries of a lease's time to live with the seconds in `left`.
fn whose_leases_have(server: &EtcdServer, settings: &EtcdSettings, left: &'static [i64]) -> EtcdLedger {
    let pass = passing_on(server);
    let asked_for = AtomicU32::new(0);
    let (endpoint, _) = serving(move |asked| {
        if asked.path != "/v3/lease/timetolive" {
            return pass(asked);
        }
        let turn = asked_for.fetch_add(1, Ordering::SeqCst) as usize;
        let left = left[turn.min(left.len() - 1)].to_string();
        this(200, &json!({ "header": {}, "ID": "1", "TTL": left, "grantedTTL": "30" }).to_string())
    });
    EtcdLedger::new(&EtcdSettings { endpoints: vec![endpoint], ..settings.clone() }).unwrap()
}

#[test]
fn a_storage_whose_daemon_runs_is_forgotten_only_by_force() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let daemon = EtcdLedger::new(&settings).unwrap();
    let storage = join(&daemon);
    let e = whose_leases_have(server, &settings, &[22, 21, 30]).forget_absent(storage).unwrap_err();
    assert_eq!(e.kind(), Kind::Busy, "{e}");
    assert!(e.to_string().contains("its daemon is running") && e.to_string().contains("--force"), "{e}");
    assert_eq!(daemon.storages().unwrap()[0].presence, Presence::Present);
    daemon.submit(&Scope::Global, Mode::Physical, None).unwrap();
    assert_eq!(daemon.poll(storage).unwrap().len(), 1, "the next removal waits for it");
    daemon.forget(storage).unwrap();
    assert_eq!(daemon.storages().unwrap()[0].presence, Presence::Retired);
}

/// A killed daemon leaves a lease that is not renewed. A daemon that stopped cleanly leaves no session.
#[test]
fn a_storage_whose_daemon_was_killed_is_forgotten_at_once() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let daemon = EtcdLedger::new(&settings).unwrap();
    let [killed, stopped] = [join(&daemon), join(&daemon)];
    daemon.leave(stopped);
    daemon.forget_absent(stopped).unwrap();
    whose_leases_have(server, &settings, &[18, 17, 11]).forget_absent(killed).unwrap();
    assert!(daemon.storages().unwrap().iter().all(|s| s.presence == Presence::Retired));
}

#[test]
fn who_is_there_is_counted() {
    let Some(server) = EtcdServer::shared() else { return };
    let ledger = EtcdLedger::new(&server.settings()).unwrap();
    let [_, gone] = [join(&ledger), join(&ledger)];
    assert_eq!(ledger.census(), Some(Census { present: 2, absent: 0 }));
    ledger.leave(gone);
    ledger.count().unwrap();
    assert_eq!(ledger.census(), Some(Census { present: 1, absent: 1 }));
}

/// A full etcd still answers reads, so the polls do not reveal the problem.
#[test]
fn a_full_etcd_is_told_until_it_records_again() {
    let Some(server) = EtcdServer::start(&[]) else { return };
    let ledger = Arc::new(EtcdLedger::new(&server.settings()).unwrap());
    let storage = join(&ledger);
    let ask = passing_on(&server);
    let alarm = |action: &str| {
        let status: serde_json::Value = ledger.client.call("/v3/maintenance/status", &json!({})).unwrap();
        let member = &status["header"]["member_id"];
        let body = json!({ "action": action, "memberID": member, "alarm": "NOSPACE" }).to_string().into();
        // Bypass the client, which would reject the response: old releases send it without a header.
        let answer = ask(&Asked { path: "/v3/maintenance/alarm".into(), token: None, body });
        assert!(matches!(answer, Say::This(200, _)));
    };
    assert_eq!(ledger.unrecorded(), None);
    alarm("ACTIVATE");
    let e = ledger.submit(&Scope::Global, Mode::Physical, None).unwrap_err();
    assert_eq!(e.kind(), Kind::NoSpace, "{e}");
    assert!(ledger.poll(storage).is_ok());
    let trouble = ledger.unrecorded().unwrap();
    assert_eq!(trouble.word(), "full");
    alarm("DEACTIVATE");
    assert_eq!(
        ledger.submit(&Scope::Global, Mode::Physical, None).unwrap().request.generation,
        Generation(1)
    );
    assert_eq!(ledger.unrecorded(), None);
}
