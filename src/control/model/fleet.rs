//! (tests) Checks that a removal works across hosts in different states. Any host may accept a request for the one scope.
//! Each may have a file that it cannot delete, or a file that stays in its quarantine. The last host joins at any time.

use stateright::{Checker, Model, Property};

const HOSTS: usize = 3;
const REQUESTS: u8 = 2;

const CLEARED: &str = "a host that cannot clear its scope does not acknowledge";
const NAMED: &str = "a host that holds a request up is named";
const TOLD: &str = "an acknowledgement says what it left";
const ONE_EPOCH: &str = "an epoch means the same on all hosts";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mistake {
    OnlyTheRequesterProves,
    SilentFailure,
    AckBeforeLeftovers,
    EpochOfTheOwnDisk,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Host {
    /// The highest generation when this host joined the fleet, or `None` until it joins.
    first: Option<u8>,
    has_obstacle: bool,
    has_quarantined: bool,
    has_failed: bool,
    marker: u8,
    /// This field and the next two are what the ledger has recorded about this host.
    is_failure_noted: bool,
    are_leftovers_noted: bool,
    acked: u8,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct HostsState {
    floor: u8,
    hosts: [Host; HOSTS],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Join,
    Submit,
    Attempt,
    /// An operator moves away the file that has made the removal fail.
    Cure,
    NoteLeftovers,
    Ack,
}

struct Fleet(Option<Mistake>);

impl Fleet {
    fn is(&self, mistake: Mistake) -> bool {
        self.0 == Some(mistake)
    }

    fn epoch(&self, host: &Host) -> u8 {
        host.first.filter(|_| !self.is(Mistake::EpochOfTheOwnDisk)).unwrap_or(0).max(host.marker)
    }
}

impl HostsState {
    fn acknowledgers(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.first.is_some_and(|first| host.acked > first))
    }
}

impl Model for Fleet {
    type State = HostsState;
    type Action = (usize, Action);

    fn init_states(&self) -> Vec<HostsState> {
        let host = |n, obstructed, quarantining| Host {
            first: (n + 1 < HOSTS).then_some(0),
            has_obstacle: n == obstructed,
            has_quarantined: n == quarantining,
            ..Host::default()
        };
        let state = |case| HostsState {
            floor: 0,
            hosts: std::array::from_fn(|n| host(n, case / HOSTS, case % HOSTS)),
        };
        (0..HOSTS * HOSTS).map(state).collect()
    }

    fn actions(&self, _: &HostsState, actions: &mut Vec<Self::Action>) {
        use Action::*;
        actions.extend(
            (0..HOSTS).flat_map(|n| [Join, Submit, Attempt, Cure, NoteLeftovers, Ack].map(|it| (n, it))),
        );
    }

    fn next_state(&self, before: &HostsState, (n, action): Self::Action) -> Option<HostsState> {
        let mut s = before.clone();
        let host = &mut s.hosts[n];
        let is_noted = host.are_leftovers_noted == host.has_quarantined;
        match action {
            Action::Join if host.first.is_none() => {
                host.first = Some(s.floor);
                host.acked = s.floor;
            }
            _ if host.first.is_none() => {}
            Action::Submit if s.floor < REQUESTS && !host.has_obstacle => s.floor += 1,
            Action::Attempt if host.acked == s.floor => {}
            Action::Attempt if host.has_obstacle && !self.is(Mistake::OnlyTheRequesterProves) => {
                host.has_failed = true;
                host.is_failure_noted = !self.is(Mistake::SilentFailure);
            }
            Action::Attempt => host.marker = s.floor,
            Action::Cure if host.is_failure_noted => host.has_obstacle = false,
            Action::NoteLeftovers if host.marker > host.acked => {
                host.are_leftovers_noted = host.has_quarantined
            }
            Action::Ack if is_noted || self.is(Mistake::AckBeforeLeftovers) => {
                host.acked = host.acked.max(host.marker)
            }
            _ => {}
        }
        (s != *before).then_some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        type P = Property<Fleet>;
        vec![
            P::always(CLEARED, |_, s| s.acknowledgers().all(|host| !host.has_obstacle)),
            P::always(NAMED, |_, s| s.hosts.iter().all(|host| host.is_failure_noted == host.has_failed)),
            P::always(TOLD, |_, s| {
                s.acknowledgers().all(|host| host.are_leftovers_noted == host.has_quarantined)
            }),
            P::always(ONE_EPOCH, |fleet, s| {
                s.hosts.iter().filter(|host| host.acked == s.floor).all(|host| fleet.epoch(host) == s.floor)
            }),
            P::eventually("every request completes", |_, s| {
                s.hosts.iter().all(|host| host.acked == REQUESTS)
            }),
        ]
    }
}

#[test]
fn hosts_that_differ_behave_as_one_store() {
    Fleet(None).checker().spawn_bfs().join().assert_properties();
}

#[test]
fn each_mistake_of_a_fleet_is_found() {
    for (mistake, invariant) in [
        (Mistake::OnlyTheRequesterProves, CLEARED),
        (Mistake::SilentFailure, NAMED),
        (Mistake::AckBeforeLeftovers, TOLD),
        (Mistake::EpochOfTheOwnDisk, ONE_EPOCH),
    ] {
        Fleet(Some(mistake)).checker().spawn_bfs().join().assert_any_discovery(invariant);
    }
}
