//! Tests of when a fleet drops the etcd key with a tenant's last removal (its `floor` key), and when it must not.

use std::collections::BTreeSet;

use uuid::Uuid;

use crate::config::limits;
use crate::key::Tenant;
use crate::ledger::etcd::EtcdLedger;
use crate::ledger::etcd::rows::encode_highest_requested;
use crate::ledger::etcd::wire::EtcdTransactionOp;
use crate::ledger::rules::HighestRequested;
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::{Ledger, TenantListStage};
use crate::scope::{Generation, Mode, Scope};

fn tenant(name: &str) -> Tenant {
    Tenant::new(name.as_bytes()).unwrap()
}

/// A ledger in which the tenants `t1` to `t100` were each cleared once, with one member that joined afterwards.
fn aged(server: &EtcdServer) -> (EtcdLedger, Uuid) {
    let ledger = EtcdLedger::new(&server.settings()).unwrap();
    let put = |n| {
        let floor = HighestRequested { physical: Generation(n), ..HighestRequested::default() };
        EtcdTransactionOp::put(
            &ledger.keys.key_of_highest_removal_generation(&Scope::Tenant(tenant(&format!("t{n}")))),
            encode_highest_requested(floor, Uuid::new_v4()),
        )
    };
    assert!(ledger.commit_if_unchanged(Vec::new(), (1..=100).map(put).collect()).unwrap());
    ledger.raise(Generation(100)).unwrap();
    let storage = Uuid::new_v4();
    ledger.register(storage, &[], Uuid::new_v4()).unwrap();
    (ledger, storage)
}

fn floors_after_dropping(ledger: &EtcdLedger) -> usize {
    ledger.drop_deleted_tenants(&|| true).unwrap();
    ledger.count_keys_by_kind()["floor"]
}

#[test]
fn a_tenant_that_exists_or_has_an_open_request_keeps_its_floor_and_its_baseline() {
    let Some(server) = EtcdServer::shared() else { return };
    let (ledger, storage) = aged(server);
    ledger
        .record_tenants(storage, BTreeSet::from(["t1", "uncleared"].map(tenant)), TenantListStage::Running)
        .unwrap();
    ledger.submit(&Scope::Tenant(tenant("t2")), Mode::Physical, None).unwrap();
    assert_eq!(floors_after_dropping(&ledger), limits::KEPT_DELETED_TENANTS + 2);
    let baseline = ledger.baseline().unwrap();
    let of =
        ["t1", "t2", "uncleared", "t69", "t68", "new"].map(|name| baseline.lowest_epoch_of(&tenant(name)).0);
    assert_eq!(of, [0, 0, 0, 0, 68, 68]);
    let standing = ledger.standing(storage).unwrap();
    assert_eq!((standing.baseline, standing.pending.len()), (Generation(68), 1));
}

#[test]
fn nothing_is_dropped_beside_an_older_daemon_or_one_that_lost_contact() {
    let Some(server) = EtcdServer::shared() else { return };
    let (ledger, storage) = aged(server);
    let with = |change| assert!(ledger.commit_if_unchanged(Vec::new(), vec![change]).unwrap());
    let value_of =
        |key: &str| ledger.dump_for_a_test().into_iter().find(|(found, _)| found == key).unwrap().1;
    let key = ledger.keys.store_registration_key(storage);
    let row = value_of(&key);
    with(EtcdTransactionOp::put(&key, row.replace(r#","follows_baseline":true"#, "")));
    assert_eq!(floors_after_dropping(&ledger), 100);
    with(EtcdTransactionOp::put(&key, row));

    let key = ledger.keys.session(storage);
    let session = value_of(&key);
    with(EtcdTransactionOp::delete(&key));
    assert_eq!(floors_after_dropping(&ledger), 100);
    with(EtcdTransactionOp::put(&key, session));
    assert_eq!(floors_after_dropping(&ledger), limits::KEPT_DELETED_TENANTS);
}
