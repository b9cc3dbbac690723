//! Tests of which keys stay in etcd after a store is retired.

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::config::limits;
use crate::key::Tenant;
use crate::ledger::etcd::EtcdLedger;
use crate::ledger::local::{DEFAULT_HISTORY_LIMITS, HistoryLimits};
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::{Ledger, TenantListStage, UndeletedStoreFiles};
use crate::scope::{Mode, Scope};

fn tenant(name: &str) -> Tenant {
    Tenant::new(name.as_bytes()).unwrap()
}

fn join(ledger: &EtcdLedger) -> Uuid {
    let storage = Uuid::new_v4();
    ledger.register(storage, &[], Uuid::new_v4()).unwrap();
    storage
}

/// Submits a removal of the tenant `name`, and has only the stores in `by` acknowledge it.
fn clear(ledger: &EtcdLedger, name: &str, by: &[Uuid]) {
    let scope = Scope::Tenant(tenant(name));
    let generation = ledger.submit(&scope, Mode::Physical, None).unwrap().request.generation;
    for storage in by {
        ledger.ack(*storage, &scope, generation).unwrap();
    }
}

/// The keys that have a store's ID, with `ID` in its place.
fn keys_of(ledger: &EtcdLedger, storage: Uuid) -> Vec<String> {
    let id = storage.to_string();
    let keys = ledger.dump_for_a_test().into_iter().filter(|(key, _)| key.contains(&id));
    keys.map(|(key, _)| ledger.keys.after_prefix(key.as_bytes()).unwrap().replace(&id, "ID")).collect()
}

#[test]
fn forget_deletes_a_stores_tenants_leftovers_and_acknowledgements() {
    let Some(server) = EtcdServer::shared() else { return };
    let ledger = EtcdLedger::new(&server.settings()).unwrap();
    let [stays, goes] = [join(&ledger), join(&ledger)];
    for storage in [stays, goes] {
        ledger.record_tenants(storage, BTreeSet::from([tenant("a")]), TenantListStage::Running).unwrap();
        ledger
            .record_undeleted_files(
                storage,
                UndeletedStoreFiles { attached: Some(1), ..UndeletedStoreFiles::default() },
            )
            .unwrap();
    }
    clear(&ledger, "a", &[stays, goes]);
    clear(&ledger, "b", &[stays]);
    let others = keys_of(&ledger, stays);
    for key in ["has/ID/t/a", "has/ID/g", "left/ID", "ack/ID/t/a"] {
        assert!(keys_of(&ledger, goes).contains(&key.to_owned()), "{key}");
    }
    ledger.forget(goes).unwrap();
    assert_eq!(keys_of(&ledger, goes), ["ack/ID/g", "retired/ID"]);
    assert_eq!(keys_of(&ledger, stays), others);
    let waived: Vec<_> = ledger.requests().unwrap().into_iter().map(|request| request.retired).collect();
    assert_eq!(waived, [vec![], vec![goes]]);
}

#[test]
fn an_acknowledgement_that_followed_a_missed_request_still_counts() {
    let Some(server) = EtcdServer::shared() else { return };
    let ledger = EtcdLedger::new(&server.settings()).unwrap();
    let storage = join(&ledger);
    clear(&ledger, "missed", &[]);
    clear(&ledger, "later", &[storage]);
    ledger.forget(storage).unwrap();
    let acked: Vec<_> = ledger.requests().unwrap().into_iter().map(|request| request.acked).collect();
    assert_eq!(acked, [vec![], vec![storage]]);
}

#[test]
fn stores_that_came_and_went_leave_one_key_each() {
    let Some(server) = EtcdServer::shared() else { return };
    let kept = HistoryLimits { requests: limits::KEPT_RETIRED_STORAGES as u64 + 2, ..DEFAULT_HISTORY_LIMITS };
    let ledger = EtcdLedger::with_history_limits(&server.settings(), kept).unwrap();
    let keys_after = |stores| {
        for _ in 0..stores {
            let storage = join(&ledger);
            clear(&ledger, "a", &[storage]);
            ledger.forget(storage).unwrap();
        }
        ledger.dump_for_a_test().len()
    };
    assert_eq!(keys_after(kept.requests + 2) + 5, keys_after(5));
    assert!(ledger.requests().unwrap().iter().all(|request| request.acked.len() == 1));
}

/// If the store were accepted, it would bring back the values of all the removals that it has missed.
#[test]
fn a_store_that_was_retired_long_ago_is_refused_even_after_a_bump() {
    let Some(server) = EtcdServer::shared() else { return };
    let ledger = EtcdLedger::new(&server.settings()).unwrap();
    let oldest = join(&ledger);
    ledger.forget(oldest).unwrap();
    for _ in 0..limits::KEPT_RETIRED_STORAGES {
        ledger.forget(join(&ledger)).unwrap();
    }
    ledger.bump().unwrap();
    let registered = ledger.register(oldest, &[], Uuid::new_v4());
    for e in [registered.unwrap_err(), ledger.standing(oldest).unwrap_err()] {
        assert!(e.to_string().contains("permanently retired"), "{e}");
    }
    ledger.forget(oldest).unwrap();
    assert_eq!(keys_of(&ledger, oldest), ["gone/ID"]);
}
