//! Tests that no table in the ledger, in etcd, in memory or in the saved directory tree grows as tenants come and go.
//!
//! The tables are listed from the file and from etcd, so a new one is counted too. A new table also changes the list of
//! names that each test expects. Make the test fill it then.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::Removals;
use super::tests::{open, wait_until};
use crate::config::{Coordinator, limits};
use crate::key::Tenant;
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::tests::rows_by_table;
use crate::scope::{Mode, Scope};
use crate::store::{AttributeSource, Outline};

const KEPT: usize = limits::KEPT_DELETED_TENANTS;

pub(super) fn clear(host: &Removals, name: &str, mode: Mode) {
    let scope = Scope::Tenant(Tenant::new(name.as_bytes()).unwrap());
    let id = uuid::Uuid::new_v4().to_string();
    host.submit(&scope, mode, Some(&id)).unwrap();
    assert!(wait_until(|| host.pending_count(&crate::scope::Audience::Store) == 0
        && host.ledger.unfinished().unwrap().is_empty()));
}

/// Submits enough removals that the ledger prunes its rows once. All but the last clear a tenant that is then deleted.
pub(super) fn come_and_go(host: &Removals, round: usize) {
    host.store.tenants.make_tenant(format!("uncleared-{round}").as_bytes(), 0o700, 0, 0).unwrap();
    if let Some(before) = round.checked_sub(1) {
        host.store.tenants.remove_tenant(format!("uncleared-{before}").as_bytes()).unwrap();
    }
    for n in 1..KEPT {
        let name = format!("pvc-{round}-{n}");
        host.store.tenants.make_tenant(name.as_bytes(), 0o700, 0, 0).unwrap();
        clear(host, &name, if n == 1 { Mode::Logical } else { Mode::Physical });
        host.store.tenants.remove_tenant(name.as_bytes()).unwrap();
    }
    clear(host, "default", Mode::Physical);
}

/// The sizes of all tables, once the hosts have dropped what they can.
fn sizes(hosts: &[Arc<Removals>]) -> Vec<BTreeMap<String, usize>> {
    let of_host = |host: &Arc<Removals>| {
        let markers = || host.store.storage().applied().tenants.len();
        assert!(wait_until(|| markers() <= KEPT + 1), "{} markers", markers());
        let agent = Cell::new(None);
        assert!(wait_until(|| {
            agent.set(agent.get().or(host.agent.in_memory_entry_count()));
            agent.get().is_some()
        }));
        let mut sizes = rows_by_table(host.store.storage());
        sizes.insert("(agent)".to_owned(), agent.get().unwrap());
        let outline = host.store.stand_in.build_outline(&Outline::default(), AttributeSource::Disk).to_json();
        sizes.insert("(outline)".to_owned(), outline.iter().filter(|byte| **byte == b':').count());
        sizes
    };
    let mut sizes = Vec::from_iter(hosts.iter().map(of_host));
    sizes.extend(hosts[0].fleet.iter().map(|fleet| fleet.count_keys_by_kind()));
    sizes
}

/// Asserts that no table grows from round to round. Returns the names of the first host's and etcd's nonempty tables.
fn assert_same_sizes(hosts: &[Arc<Removals>]) -> Vec<String> {
    let after = |round| {
        come_and_go(&hosts[0], round);
        sizes(hosts)
    };
    after(0);
    let young = after(1);
    for round in 2..4 {
        assert_eq!(after(round), young, "round {round}");
    }
    for host in hosts {
        host.close().unwrap();
    }
    let names = |sizes: &BTreeMap<String, usize>| {
        let name =
            |(name, rows): (&String, &usize)| if *rows == 0 { format!("{name}=0") } else { name.clone() };
        Vec::from_iter(sizes.iter().map(name)).join(" ")
    };
    young[..1].iter().chain(&young[hosts.len()..]).map(names).collect()
}

#[test]
fn tenants_that_came_and_went_leave_no_rows_in_a_store() {
    let dir = tempfile::tempdir().unwrap();
    let tables = "(agent) (memory) (outline) applied asked=0 baseline complete deleted floors identity ids past \
                  sequence storages tokens waiting=0 watermarks";
    assert_eq!(assert_same_sizes(&[open(&dir.path().join("store"), &Coordinator::Local)]), [tables]);
}

#[test]
fn tenants_that_came_and_went_leave_no_rows_in_a_fleet() {
    let Some(server) = EtcdServer::shared() else { return };
    let dir = tempfile::tempdir().unwrap();
    let coordinator = Coordinator::Etcd(server.settings());
    let hosts = ["one", "two"].map(|name| open(&dir.path().join(name), &coordinator));
    let tables = "(agent) (memory) (outline) applied asked baseline complete=0 coordinator deleted floors identity \
                  ids=0 past=0 sequence storages tokens waiting=0 watermarks=0";
    // The tests of `forget` count the etcd keys `gone`, `left` and `retired`. A key `fail` is deleted with its request.
    let kinds = "ack baseline done fail=0 floor gone=0 has ledger_id left=0 mver open=0 past req retired=0 rid \
                 seen seq session storage";
    assert_eq!(assert_same_sizes(&hosts), [tables, kinds]);
}

/// A start would refuse a store whose trash has a tenant without rows in the ledger.
#[test]
fn a_deleted_tenant_keeps_its_rows_while_it_has_trash() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let host = open(&path, &Coordinator::Local);
    come_and_go(&host, 0);
    // The daemon empties the trash only at its start and after a logical removal.
    assert!(wait_until(|| std::fs::read_dir(path.join("data/.trash")).unwrap().count() == 0));
    std::fs::create_dir_all(path.join("data/.trash/2/pvc-0-2@0.0")).unwrap();
    for n in 0..KEPT {
        let name = format!("later-{n}");
        host.store.tenants.make_tenant(name.as_bytes(), 0o700, 0, 0).unwrap();
        clear(&host, &name, Mode::Physical);
        host.store.tenants.remove_tenant(name.as_bytes()).unwrap();
    }
    let has_marker =
        |name: &[u8]| host.store.storage().applied().tenants.contains_key(&Tenant::new(name).unwrap());
    assert!(wait_until(|| !has_marker(b"pvc-0-3")));
    assert!(has_marker(b"pvc-0-2"));
    host.close().unwrap();
    drop(host);
    open(&path, &Coordinator::Local).close().unwrap();
}
