//! Several daemons at one ledger, with real processes of etcd.

use std::collections::BTreeSet;
use std::sync::{Arc, Barrier};

use uuid::Uuid;

use crate::config::limits;
use crate::error::Kind;
use crate::key::Tenant;
use crate::ledger::etcd::EtcdLedger;
use crate::ledger::etcd::rows::{self, StorageRow};
use crate::ledger::etcd::wire::{EtcdTransactionOp, Range};
use crate::ledger::fleet::Presence;
use crate::ledger::local::now_ms;
use crate::ledger::row;
use crate::ledger::tests::etcd_server::EtcdServer;
use crate::ledger::{Ledger, RequestName, RequestState};
use crate::scope::{Generation, Mode, Scope};

fn tenant(name: &str) -> Scope {
    Scope::Tenant(Tenant::new(name.as_bytes()).unwrap())
}

/// `N` connections to one new ledger, each of which stands for a daemon.
fn daemons<const N: usize>(server: &EtcdServer) -> [EtcdLedger; N] {
    let settings = server.settings();
    std::array::from_fn(|_| EtcdLedger::new(&settings).unwrap())
}

fn join(ledger: &EtcdLedger) -> Uuid {
    let storage = Uuid::new_v4();
    ledger.register(storage, &[], Uuid::new_v4()).unwrap();
    storage
}

/// Concurrent submissions get unique generations without gaps, and an id names one request whichever daemon uses it.
#[test]
fn submissions_from_everywhere_make_one_sequence() {
    const DAEMONS: usize = 4;
    const EACH: u64 = 10;
    let Some(server) = EtcdServer::shared() else { return };
    let ledgers: [EtcdLedger; DAEMONS] = daemons(server);
    let start = Barrier::new(DAEMONS);
    let submit = |ledger: &EtcdLedger| -> Vec<(u64, bool, bool)> {
        start.wait();
        let mut made = Vec::new();
        for n in 0..EACH {
            let own = ledger.submit(&tenant("a"), Mode::Physical, None).unwrap();
            made.push((own.request.generation.0, own.fresh, false));
            let common = ledger.submit(&Scope::Global, Mode::Physical, Some(&format!("common{n}"))).unwrap();
            made.push((common.request.generation.0, common.fresh, true));
        }
        made
    };
    let made: Vec<(u64, bool, bool)> = std::thread::scope(|s| {
        let threads: Vec<_> = ledgers.iter().map(|ledger| s.spawn(move || submit(ledger))).collect();
        threads.into_iter().flat_map(|t| t.join().unwrap()).collect()
    });
    let fresh: Vec<u64> = made.iter().filter(|(_, fresh, _)| *fresh).map(|(g, ..)| *g).collect();
    let all = DAEMONS as u64 * EACH + EACH;
    assert_eq!(fresh.len() as u64, all);
    assert_eq!(fresh.iter().copied().collect::<BTreeSet<_>>(), (1..=all).collect());
    let common: BTreeSet<u64> = made.iter().filter(|(.., common)| *common).map(|(g, ..)| *g).collect();
    assert_eq!(common.len() as u64, EACH, "an id is one request");
    assert_eq!(ledgers[0].highest().unwrap(), Generation(all));
}

/// If several threads of a daemon create a ledger at once, all accept the ID of the one that wins.
#[test]
fn a_ledger_is_begun_by_several_threads_at_once() {
    const THREADS: usize = 8;
    let Some(server) = EtcdServer::shared() else { return };
    for _ in 0..20 {
        let [ledger] = daemons(server);
        let start = Barrier::new(THREADS);
        std::thread::scope(|s| {
            for _ in 0..THREADS {
                s.spawn(|| {
                    start.wait();
                    join(&ledger);
                });
            }
        });
        assert_eq!(ledger.storages().unwrap().len(), THREADS);
    }
}

/// If several stores acknowledge at the same time, one of them records that the request is complete.
#[test]
fn the_last_acknowledgement_completes_whoever_it_was() {
    let Some(server) = EtcdServer::shared() else { return };
    for _ in 0..10 {
        let ledgers: [EtcdLedger; 3] = daemons(server);
        let storages = ledgers.each_ref().map(join);
        ledgers[0].submit(&tenant("a"), Mode::Physical, None).unwrap();
        let start = Barrier::new(3);
        std::thread::scope(|s| {
            for (ledger, storage) in ledgers.iter().zip(storages) {
                let start = &start;
                s.spawn(move || {
                    start.wait();
                    ledger.ack(storage, &tenant("a"), Generation(1)).unwrap();
                });
            }
        });
        let request = ledgers[1].request(&RequestName::Generation(Generation(1))).unwrap();
        assert_eq!(request.state, RequestState::Complete);
        assert!(request.completed_ms.is_some(), "it was noted");
        assert!(ledgers[2].unfinished().unwrap().is_empty());
    }
}

/// A store that registers during a submission is listed as a target exactly if the request is pending for it.
#[test]
fn joining_and_submitting_have_an_order() {
    let Some(server) = EtcdServer::shared() else { return };
    let [one, two] = daemons(server);
    join(&one);
    for n in 1..=10_u64 {
        let start = Barrier::new(2);
        let (made, new) = std::thread::scope(|s| {
            let made = s.spawn(|| {
                start.wait();
                one.submit(&tenant("a"), Mode::Physical, None).unwrap().request
            });
            start.wait();
            let new = join(&two);
            (made.join().unwrap(), new)
        });
        assert_eq!(made.generation, Generation(n));
        let owes = two.poll(new).unwrap().iter().any(|p| p.generation == made.generation);
        assert_eq!(made.targets.contains(&new), owes, "what was answered is what is asked of it");
        let again = one.request(&RequestName::Generation(made.generation)).unwrap();
        assert_eq!(again.targets, made.targets);
    }
}

/// A copy of a disk that registers takes over the identity, so the first daemon can no longer acknowledge under it.
#[test]
fn who_was_overtaken_by_a_copy_acknowledges_nothing() {
    let Some(server) = EtcdServer::shared() else { return };
    let [first, second] = daemons(server);
    let storage = Uuid::new_v4();
    let token = Uuid::new_v4();
    let next = Uuid::new_v4();
    first.register(storage, &[], token).unwrap();
    first.submit(&Scope::Global, Mode::Physical, None).unwrap();
    second.register(storage, &[token], next).unwrap();
    for refused in [first.ack(storage, &Scope::Global, Generation(1)), first.poll(storage).map(drop)] {
        let e = refused.unwrap_err();
        assert_eq!(e.kind(), Kind::Stale);
        assert!(e.to_string().contains("elsewhere"), "{e}");
    }
    assert_eq!(first.register(storage, &[token], Uuid::new_v4()).unwrap_err().kind(), Kind::Stale);
    assert_eq!(second.poll(storage).unwrap().len(), 1, "nothing was acknowledged");
    second.ack(storage, &Scope::Global, Generation(1)).unwrap();
    let done = first.request(&RequestName::Generation(Generation(1))).unwrap();
    assert_eq!((done.state, done.acked), (RequestState::Complete, vec![storage]));
}

/// etcd is killed and restarted. No recorded change is lost, and the errors meanwhile name the endpoint.
#[test]
fn a_restart_of_etcd_loses_nothing() {
    let Some(mut server) = EtcdServer::start(&[]) else { return };
    let settings = server.settings();
    let ledger = Arc::new(EtcdLedger::new(&settings).unwrap());
    let storage = join(&ledger);
    ledger.submit(&tenant("a"), Mode::Physical, Some("first")).unwrap();
    ledger.submit(&tenant("b"), Mode::Logical, None).unwrap();
    ledger.ack(storage, &tenant("a"), Generation(1)).unwrap();
    let before = (ledger.requests().unwrap(), ledger.poll(storage).unwrap());
    server.stop();
    let e = ledger.submit(&Scope::Global, Mode::Physical, None).unwrap_err();
    assert_eq!(e.kind(), Kind::Unreachable);
    assert!(e.to_string().contains(&server.endpoint()), "{e}");
    // etcd is now known to be unreachable, so the call for the status fails without waiting.
    assert_eq!(ledger.highest().unwrap_err().kind(), Kind::Unreachable);
    server.start_again();
    assert_eq!((ledger.requests().unwrap(), ledger.poll(storage).unwrap()), before);
    let again = ledger.submit(&tenant("a"), Mode::Physical, Some("first")).unwrap();
    assert_eq!((again.fresh, again.request.generation), (false, Generation(1)));
    ledger.ack(storage, &tenant("b"), Generation(2)).unwrap();
    assert!(ledger.unfinished().unwrap().is_empty());
}

/// A running daemon refuses its ledger after the prefix was emptied.
#[test]
fn another_ledger_at_the_same_place_is_refused() {
    let Some(server) = EtcdServer::shared() else { return };
    let settings = server.settings();
    let ledger = EtcdLedger::new(&settings).unwrap();
    let other = EtcdLedger::new(&settings).unwrap();
    let storage = join(&ledger);
    other.submit(&Scope::Global, Mode::Physical, None).unwrap();
    ledger.empty_for_a_test();
    for refused in [
        ledger.submit(&Scope::Global, Mode::Physical, None).map(drop),
        ledger.ack(storage, &Scope::Global, Generation(1)),
        other.poll(storage).map(drop),
    ] {
        let e = refused.unwrap_err();
        assert_eq!(e.kind(), Kind::Stale, "{e}");
        assert!(e.to_string().contains("emptied or restored"), "{e}");
    }
}

/// The last acknowledgement completes a request, also if the members need several batches. If the last store dies before
/// it records the completion, a later poll records it.
#[test]
fn a_request_of_many_members_is_complete_with_the_last_of_them() {
    const MEMBERS: usize = 40;
    let Some(server) = EtcdServer::shared() else { return };
    let [ledger, poller] = daemons(server);
    let mut storages: Vec<Uuid> = (0..MEMBERS).map(|_| join(&ledger)).collect();
    let watching = join(&poller);
    let gone = storages.pop().unwrap();
    for n in 1..=2 {
        ledger.submit(&tenant("a"), Mode::Physical, None).unwrap();
        // Acknowledge in about the order of the stores' UUIDs, in which the ledger searches the fleet's members.
        storages.sort_by_key(|id| id.as_u128() ^ n);
        for storage in storages.iter().chain([&watching]) {
            assert_eq!(ledger.unfinished().unwrap().len(), 1);
            ledger.ack(*storage, &tenant("a"), Generation(n as u64)).unwrap();
        }
        if n == 1 {
            assert_eq!(ledger.unfinished().unwrap().len(), 1, "one has not");
            ledger.forget(gone).unwrap();
        }
        assert!(ledger.unfinished().unwrap().is_empty());
    }
    ledger.submit(&tenant("a"), Mode::Physical, None).unwrap();
    for storage in storages.iter().chain([&watching]) {
        ledger.write_bare_ack_for_a_test(*storage, &tenant("a"), Generation(3));
    }
    assert_eq!(ledger.unfinished().unwrap().len(), 1, "nobody noted it");
    // Each poll checks for complete requests with a chance of one in the number of members.
    let is_noted = |_| {
        poller.poll(watching).unwrap();
        poller.unfinished().unwrap().is_empty()
    };
    assert!((0..100 * MEMBERS).any(is_noted));
}

/// A fleet whose members do not fit in one response is read completely.
#[test]
fn a_large_fleet_is_read_in_parts() {
    let Some(server) = EtcdServer::shared() else { return };
    let [ledger] = daemons(server);
    let storages: BTreeSet<Uuid> = (0..2 * limits::ETCD_PART).map(|_| Uuid::new_v4()).collect();
    std::thread::scope(|s| {
        let storages: Vec<&Uuid> = storages.iter().collect();
        for some in storages.chunks(storages.len() / 8) {
            let ledger = &ledger;
            let some = some.to_vec();
            s.spawn(move || {
                some.iter().for_each(|id| ledger.register(**id, &[], Uuid::new_v4()).unwrap());
            });
        }
    });
    let made = ledger.submit(&tenant("a"), Mode::Physical, None).unwrap().request;
    assert_eq!(made.targets.iter().copied().collect::<BTreeSet<_>>(), storages);
    let found = ledger.storages().unwrap();
    assert_eq!(found.iter().map(|found| found.storage).collect::<BTreeSet<_>>(), storages);
    let last = *storages.last().unwrap();
    ledger.ack(last, &tenant("a"), made.generation).unwrap();
    for request in [
        ledger.request(&RequestName::Generation(made.generation)).unwrap(),
        ledger.requests().unwrap().remove(0),
    ] {
        assert_eq!((request.state, request.acked.clone()), (RequestState::Pending, vec![last]));
        assert_eq!(request.targets.len(), storages.len());
    }
}

/// A clock that was ahead when a store registered does not hide how long the store has been absent.
#[test]
fn the_last_contact_is_what_was_noted_last() {
    let Some(server) = EtcdServer::shared() else { return };
    let [ledger] = daemons(server);
    let storage = join(&ledger);
    ledger.leave(storage);
    let key = ledger.keys.store_registration_key(storage);
    let [found] = ledger.read([Range::one(&key)]).unwrap();
    let row: StorageRow = rows::parse_row(found.first_entry().unwrap()).unwrap();
    let ahead = StorageRow { registered_ms: 2 * now_ms(), ..row };
    assert!(
        ledger
            .commit_if_unchanged(Vec::new(), vec![EtcdTransactionOp::put(&key, row::to_text(&ahead))])
            .unwrap()
    );
    let status = ledger.storages().unwrap().remove(0);
    assert_eq!(status.presence, Presence::Absent);
    assert!(status.last_contact_ms <= now_ms(), "{status:?}");
}

/// A watch wakes a daemon when a request is submitted, and when it becomes complete.
#[test]
fn requests_are_told_as_they_are_made() {
    let Some(server) = EtcdServer::shared() else { return };
    let [watching, other] = daemons(server);
    let storage = join(&watching);
    let (sender, receiver) = std::sync::mpsc::channel();
    // The watch outlasts this test, so the thread is not joined.
    std::thread::spawn(move || {
        watching.watch(&|| {
            sender.send(()).ok();
        })
    });
    let next = || receiver.recv_timeout(std::time::Duration::from_secs(30)).expect("it is told");
    next();
    other.submit(&tenant("a"), Mode::Physical, None).unwrap();
    next();
    other.ack(storage, &tenant("a"), Generation(1)).unwrap();
    next();
    assert!(matches!(receiver.try_recv(), Err(std::sync::mpsc::TryRecvError::Empty)), "and of nothing else");
}
