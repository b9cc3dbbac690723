//! Tests of fleets with nested prefixes, and of foreign keys below a fleet's prefix.

use uuid::Uuid;

use crate::config::EtcdSettings;
use crate::error::Kind;
use crate::ledger::etcd::EtcdLedger;
use crate::ledger::etcd::wire::EtcdTransactionOp;
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::{Census, Ledger, RequestName, RequestState};
use crate::scope::{Mode, Scope};

fn below(settings: &EtcdSettings, more: &str) -> EtcdLedger {
    let prefix = format!("{}{more}", settings.prefix);
    EtcdLedger::new(&EtcdSettings { prefix, ..settings.clone() }).unwrap()
}

fn join(ledger: &EtcdLedger) -> Uuid {
    let storage = Uuid::new_v4();
    ledger.register(storage, &[], Uuid::new_v4()).unwrap();
    storage
}

#[test]
fn no_fleet_begins_within_another_one_or_around_it() {
    let Some(server) = EtcdServer::shared() else { return };
    for (first, second) in
        [("", "/storage"), ("", "/x/y"), ("/storage", ""), ("/x/y", ""), ("/x", "/x/ack/z")]
    {
        let settings = server.settings();
        let there = below(&settings, first);
        let refused = below(&settings, second);
        join(&there);
        let e = refused.register(Uuid::new_v4(), &[], Uuid::new_v4()).unwrap_err();
        assert_eq!(e.kind(), Kind::Invalid, "{first} {second}: {e}");
        assert!(e.to_string().contains(&format!("the fleet {} is there", there.coordinator())), "{e}");
        // No second ledger was created, and the first one is unchanged.
        assert_eq!((there.count().unwrap(), there.advice()), (1, None));
        join(&below(&settings, "-beside"));
    }
}

/// The test sets up nested fleets directly, as an older version allowed.
#[test]
fn fleets_that_are_one_within_the_other_go_on_and_say_what_to_do() {
    let Some(server) = EtcdServer::shared() else { return };
    for more in ["/storage", "/ack", "/open", "/retired", "/session/x"] {
        let settings = server.settings();
        let outer = below(&settings, "");
        let inner = below(&settings, more);
        let storages = [join(&outer), join(&outer)];
        let key = format!("{}{more}/ledger_id", settings.prefix);
        assert!(
            outer
                .commit_if_unchanged(
                    Vec::new(),
                    vec![EtcdTransactionOp::put(&key, Uuid::new_v4().to_string())]
                )
                .unwrap()
        );
        let guest = join(&inner);
        // A daemon that starts now gets the advice, and each ledger ignores the other's keys.
        let outer = below(&settings, "");
        let last = join(&outer);
        for (ledger, members) in [(&outer, vec![storages[0], storages[1], last]), (&inner, vec![guest])] {
            let made = ledger.submit(&Scope::Global, Mode::Physical, None).unwrap().request;
            assert_eq!(made.targets.len(), members.len(), "{more}: {made:?}");
            assert_eq!(ledger.storages().unwrap().len(), members.len());
            members.iter().for_each(|id| ledger.ack(*id, &Scope::Global, made.generation).unwrap());
            let done = ledger.request(&RequestName::Generation(made.generation)).unwrap();
            assert_eq!(done.state, RequestState::Complete, "{more}");
            assert!(ledger.unfinished().unwrap().is_empty() && ledger.requests().unwrap().len() == 1);
            ledger.count().unwrap();
            assert_eq!(ledger.census(), Some(Census { present: members.len(), absent: 0 }), "{more}");
        }
        let advice = inner.advice().expect("who is within another is told");
        assert!(advice.contains(&outer.coordinator()) && advice.contains("move"), "{advice}");
        if !more.contains("/x") {
            let advice = outer.advice().expect("and so is who is around");
            assert!(advice.contains(&inner.coordinator()), "{advice}");
        }
        // The advice ends once the inner fleet has moved away.
        inner.empty_for_a_test();
        outer.count().unwrap();
        assert_eq!(outer.advice(), None);
    }
}

#[test]
fn a_foreign_key_is_counted_as_no_host() {
    let Some(server) = EtcdServer::shared() else { return };
    for kind in ["storage", "session"] {
        let settings = server.settings();
        let ledger = below(&settings, "");
        join(&ledger);
        let key = format!("{}/{kind}/junk", settings.prefix);
        assert!(ledger.commit_if_unchanged(Vec::new(), vec![EtcdTransactionOp::put(&key, "x")]).unwrap());
        for _ in 0..2 {
            assert_eq!(ledger.count().unwrap(), 1);
            assert_eq!(ledger.census(), Some(Census { present: 1, absent: 0 }), "{kind}");
        }
    }
}

/// An invalid value in etcd is reported as an error of etcd, and not of the store's disk.
#[test]
fn what_is_damaged_in_etcd_is_not_blamed_on_the_disk() {
    let Some(server) = EtcdServer::shared() else { return };
    let ledger = below(&server.settings(), "");
    let storage = join(&ledger);
    let key = ledger.keys.store_registration_key(storage);
    assert!(ledger.commit_if_unchanged(Vec::new(), vec![EtcdTransactionOp::put(&key, "scribbled")]).unwrap());
    for e in [ledger.poll(storage).unwrap_err(), ledger.storages().unwrap_err()] {
        assert!(!e.is_of_disk() && e.to_string().contains("etcd") && e.to_string().contains(&key), "{e}");
        assert_eq!(e.errno(), libc::EIO);
    }
}
