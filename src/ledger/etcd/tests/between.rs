//! Tests with a proxy between a daemon and etcd, which loses replies or lets another daemon commit first.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use uuid::Uuid;

use crate::config::EtcdSettings;
use crate::error::Kind;
use crate::key::Tenant;
use crate::ledger::etcd::EtcdLedger;
use crate::ledger::tests::conformance::EtcdBench;
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::tests::gateway::{Say, passing_on, serving, this};
use crate::ledger::tests::model;
use crate::ledger::{Ledger, RequestName, RequestState};
use crate::scope::{Generation, Mode, Scope};

/// A call that is retried must take effect at most once.
#[test]
fn a_ledger_whose_answers_are_lost_does_what_a_list_would() {
    // The test has its own server, because its calls are sequential and a shared server's delays would add up.
    let Some(server) = EtcdServer::start(&[]) else { return };
    let pass = passing_on(&server);
    let calls = AtomicU32::new(0);
    // No step of the protocol takes 23 calls, so in the end each kind of fault hits each call of a step.
    let (endpoint, _) = serving(move |asked| match calls.fetch_add(1, Ordering::Relaxed) % 23 {
        5 => Say::Nothing,
        11 => (pass(asked), Say::Nothing).1,
        17 => (pass(asked), Say::Cut).1,
        22 => (pass(asked), this(504, "<html>gateway timeout</html>")).1,
        _ => pass(asked),
    });
    let settings = EtcdSettings { endpoints: vec![endpoint], ..server.settings() };
    model::run(&mut EtcdBench::at(settings, model::KEPT), 7, 50);
}

/// A ledger with one member and one request. Just before its first write reaches etcd, `by` runs on another connection.
fn overtaken(server: &EtcdServer, by: impl Fn(&EtcdLedger, Uuid) + Send + 'static) -> (EtcdLedger, Uuid) {
    let direct = server.settings();
    let storage = Uuid::new_v4();
    let other = EtcdLedger::new(&direct).unwrap();
    other.register(storage, &[], Uuid::new_v4()).unwrap();
    other.submit(&Scope::Global, Mode::Physical, None).unwrap();
    let pass = passing_on(server);
    let changes = AtomicU32::new(0);
    let (endpoint, _) = serving(move |asked| {
        let is_change = String::from_utf8_lossy(&asked.body).contains("request_put");
        if is_change && changes.fetch_add(1, Ordering::Relaxed) == 0 {
            by(&other, storage);
        }
        pass(asked)
    });
    (EtcdLedger::new(&EtcdSettings { endpoints: vec![endpoint], ..direct }).unwrap(), storage)
}

#[test]
fn who_is_forgotten_while_its_acknowledgement_is_on_its_way_has_not_acknowledged() {
    let Some(server) = EtcdServer::shared() else { return };
    let (ledger, storage) = overtaken(server, |other, storage| other.forget(storage).unwrap());
    let e = ledger.ack(storage, &Scope::Global, Generation(1)).unwrap_err();
    assert_eq!(e.kind(), Kind::Stale, "{e}");
    let request = ledger.request(&RequestName::Generation(Generation(1))).unwrap();
    assert_eq!(
        (request.state, request.acked, request.retired),
        (RequestState::Complete, vec![], vec![storage])
    );
}

/// The last store to acknowledge records the request's completion, even if the reply to its acknowledgement is lost.
#[test]
fn who_does_not_hear_of_his_acknowledgement_completes_the_request() {
    let Some(server) = EtcdServer::shared() else { return };
    let pass = passing_on(server);
    let changes = AtomicU32::new(0);
    let (endpoint, _) = serving(move |asked| {
        let is_change = String::from_utf8_lossy(&asked.body).contains("request_put");
        let answer = pass(asked);
        if is_change && changes.fetch_add(1, Ordering::Relaxed) == 0 { Say::Nothing } else { answer }
    });
    let direct = server.settings();
    let storage = Uuid::new_v4();
    let other = EtcdLedger::new(&direct).unwrap();
    other.register(storage, &[], Uuid::new_v4()).unwrap();
    other.submit(&Scope::Global, Mode::Physical, None).unwrap();
    let ledger = EtcdLedger::new(&EtcdSettings { endpoints: vec![endpoint], ..direct }).unwrap();
    ledger.ack(storage, &Scope::Global, Generation(1)).unwrap();
    assert!(other.unfinished().unwrap().is_empty());
}

/// The cost of an idle poll must not grow with the number of tenants that were ever cleared.
#[test]
fn a_poll_that_finds_nothing_new_reads_no_tenant() {
    let Some(server) = EtcdServer::shared() else { return };
    let pass = passing_on(server);
    let longest = Arc::new(AtomicUsize::new(0));
    let noted = Arc::clone(&longest);
    let (endpoint, _) = serving(move |asked| {
        let answer = pass(asked);
        if let Say::This(_, body) = &answer {
            noted.fetch_max(body.len(), Ordering::SeqCst);
        }
        answer
    });
    let ledger = EtcdLedger::new(&EtcdSettings { endpoints: vec![endpoint], ..server.settings() }).unwrap();
    let submit = |n: usize| {
        let tenant = Tenant::new(format!("tenant{n}").as_bytes()).unwrap();
        ledger.submit(&Scope::Tenant(tenant), Mode::Physical, None).unwrap();
    };
    (0..50).for_each(submit);
    let storage = Uuid::new_v4();
    ledger.register(storage, &[], Uuid::new_v4()).unwrap();
    let polled = || {
        longest.store(0, Ordering::SeqCst);
        (ledger.poll(storage).unwrap().len(), longest.load(Ordering::SeqCst))
    };
    let first = polled();
    let again = polled();
    assert!(first.1 > 50 * 100 && again.1 < 2_000, "{first:?} {again:?}");
    submit(0);
    assert_eq!((polled().0, polled().0), (1, 1));
}

/// Two hosts submit the same id at the same time, and the second gets the first one's request.
#[test]
fn an_id_that_another_was_faster_to_use_is_one_request() {
    let Some(server) = EtcdServer::shared() else { return };
    let asked = |ledger: &EtcdLedger| ledger.submit(&Scope::Global, Mode::Physical, Some("once")).unwrap();
    let (ledger, storage) = overtaken(server, move |other, _| assert!(asked(other).fresh));
    let again = asked(&ledger);
    assert_eq!((again.fresh, again.request.generation), (false, Generation(2)));
    assert_eq!(again.request.targets, [storage]);
    assert_eq!(ledger.highest().unwrap(), Generation(2));
}
