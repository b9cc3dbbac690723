//! (tests) A model of the rules that give each store its own identity, despite copies, restarts, moves and partitions.
//!
//! A removal is reduced to three steps of one scope: hide, apply, acknowledge. The second host gets a snapshot of
//! the first one's disk at any moment, and so stands for a copy, a rollback and a moved drive alike. A daemon that
//! was cut off is in touch again from its first poll on, and a daemon that is in touch renews its lease in time.

use stateright::{Checker, HasDiscoveries, Model, Property};

const HOSTS: usize = 2;
const REQUESTS: u8 = 2;

const COMPLETE_IS_TRUE: &str = "no daemon in touch serves a value of a complete removal";
const IDENTITY_IS_KEPT: &str = "a store that restarts or moves keeps its identity";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mistake {
    /// A starting daemon checks only its registration token, and takes the identity from a running daemon.
    IgnoresSession,
    /// A daemon whose identity was taken only notes the error.
    ServesOnWhenDisplaced,
    /// A starting store trusts the acknowledgements under its identity, although a copy may have made them.
    TrustsWatermark,
    /// A store with a new identity is treated as empty, so it skips all earlier removals.
    JoinsAsEmpty,
    /// Every session in the ledger counts as a running daemon, even that of a crashed one.
    TrustsSession,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Disk {
    /// The store's identity, as an index into `Fleet::members`.
    identity: usize,
    token: u8,
    applied: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Daemon {
    #[default]
    Down,
    InTouch,
    CutOff,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Host {
    disk: Disk,
    daemon: Daemon,
    /// The daemon serves no value of a removal up to this generation.
    hidden: u8,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Member {
    token: u8,
    watermark: u8,
    /// The host that holds this member's session in etcd, until its lease ends.
    session: Option<usize>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Fleet {
    hosts: Vec<Host>,
    members: Vec<Member>,
    requested: u8,
    complete: u8,
    starts_left: u8,
    have_run_together: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Snapshot,
    Submit,
    Complete,
    Start(usize),
    Stop(usize),
    Crash(usize),
    CutOff(usize),
    LeaseEnds(usize),
    Poll(usize),
    Apply(usize),
    Acknowledge(usize),
}

impl Fleet {
    /// The ledger's entry for a host's store. `None` if another store has registered under that identity since.
    fn member_of(&mut self, host: usize) -> Option<&mut Member> {
        let disk = self.hosts[host].disk;
        Some(&mut self.members[disk.identity]).filter(|member| member.token == disk.token)
    }

    fn end_session(&mut self, host: usize) {
        for member in &mut self.members {
            member.session.take_if(|holder| *holder == host);
        }
    }
}

/// The model of the protocol, with the listed mistakes planted.
struct Copies(&'static [Mistake]);

impl Copies {
    fn is(&self, mistake: Mistake) -> bool {
        self.0.contains(&mistake)
    }

    /// Starts a host's daemon. Returns `None` if the ledger refuses the store, or at the model's limit on starts.
    fn start(&self, fleet: &mut Fleet, host: usize) -> Option<()> {
        fleet.starts_left = fleet.starts_left.checked_sub(1)?;
        fleet.have_run_together |= fleet.hosts.iter().any(|other| other.daemon != Daemon::Down);
        let applied = fleet.hosts[host].disk.applied;
        let holder = fleet.member_of(host)?.session.filter(|holder| *holder != host);
        let runs =
            |holder: usize| fleet.hosts[holder].daemon == Daemon::InTouch || self.is(Mistake::TrustsSession);
        if holder.is_some_and(runs) && !self.is(Mistake::IgnoresSession) {
            self.take_new_identity(fleet, host);
        } else {
            let member = fleet.member_of(host)?;
            if !self.is(Mistake::TrustsWatermark) {
                member.watermark = member.watermark.min(applied);
            }
            member.token += 1;
            fleet.hosts[host].disk.token += 1;
        }
        fleet.hosts[host].hidden = applied;
        self.poll(fleet, host);
        Some(())
    }

    fn take_new_identity(&self, fleet: &mut Fleet, host: usize) {
        let disk = &mut fleet.hosts[host].disk;
        disk.identity = fleet.members.len();
        let watermark = if self.is(Mistake::JoinsAsEmpty) { fleet.requested } else { disk.applied };
        fleet.members.push(Member { token: disk.token, watermark, session: Some(host) });
    }

    fn poll(&self, fleet: &mut Fleet, host: usize) {
        fleet.hosts[host].daemon = Daemon::InTouch;
        if fleet.member_of(host).is_none() && !self.is(Mistake::ServesOnWhenDisplaced) {
            self.take_new_identity(fleet, host);
        }
        let requested = fleet.requested;
        let Some(member) = fleet.member_of(host) else { return };
        member.session = Some(host);
        if member.watermark < requested {
            fleet.hosts[host].hidden = requested;
        }
    }
}

impl Model for Copies {
    type State = Fleet;
    type Action = Action;

    fn init_states(&self) -> Vec<Fleet> {
        vec![Fleet {
            hosts: vec![Host::default()],
            members: vec![Member::default()],
            starts_left: 4,
            ..Fleet::default()
        }]
    }

    fn actions(&self, fleet: &Fleet, actions: &mut Vec<Action>) {
        actions.push(Action::Complete);
        if fleet.hosts.len() < HOSTS {
            actions.push(Action::Snapshot);
        }
        if fleet.requested < REQUESTS {
            actions.push(Action::Submit);
        }
        for (index, host) in fleet.hosts.iter().enumerate() {
            let possible: &[fn(usize) -> Action] = match host.daemon {
                Daemon::Down => &[Action::Start, Action::LeaseEnds],
                Daemon::CutOff => &[Action::Poll, Action::Apply, Action::Crash, Action::LeaseEnds],
                Daemon::InTouch => &[
                    Action::Poll,
                    Action::Apply,
                    Action::Acknowledge,
                    Action::Stop,
                    Action::Crash,
                    Action::CutOff,
                ],
            };
            actions.extend(possible.iter().map(|action| action(index)));
        }
    }

    fn next_state(&self, before: &Fleet, action: Action) -> Option<Fleet> {
        let mut fleet = before.clone();
        match action {
            Action::Snapshot => fleet.hosts.push(Host { disk: before.hosts[0].disk, ..Host::default() }),
            Action::Submit => fleet.requested += 1,
            Action::Complete => {
                let acknowledged = fleet.members.iter().map(|member| member.watermark).min()?;
                fleet.complete = fleet.complete.max(acknowledged);
            }
            Action::Start(host) => self.start(&mut fleet, host)?,
            Action::Stop(host) => {
                fleet.end_session(host);
                fleet.hosts[host].daemon = Daemon::Down;
            }
            Action::Crash(host) => fleet.hosts[host].daemon = Daemon::Down,
            Action::CutOff(host) => fleet.hosts[host].daemon = Daemon::CutOff,
            Action::LeaseEnds(host) => fleet.end_session(host),
            Action::Poll(host) => self.poll(&mut fleet, host),
            Action::Apply(host) => fleet.hosts[host].disk.applied = before.hosts[host].hidden,
            Action::Acknowledge(host) => {
                let member = fleet.member_of(host)?;
                member.watermark = member.watermark.max(before.hosts[host].disk.applied);
            }
        }
        Some(fleet)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(COMPLETE_IS_TRUE, |_, fleet: &Fleet| {
                fleet.hosts.iter().all(|host| host.daemon != Daemon::InTouch || host.hidden >= fleet.complete)
            }),
            Property::always(IDENTITY_IS_KEPT, |_, fleet: &Fleet| {
                fleet.have_run_together || fleet.members.len() == 1
            }),
            Property::sometimes("a store and its copy both acknowledge", |_, fleet: &Fleet| {
                fleet.members.iter().filter(|member| member.watermark == REQUESTS).count() == HOSTS
            }),
        ]
    }
}

#[test]
fn copies_hold() {
    let checker = Copies(&[]).checker().spawn_bfs().join();
    checker.assert_properties();
    println!("{} states", checker.unique_state_count());
}

/// Up to 0.5.0, a snapshot of a running host's store could acknowledge removals in the name of the original.
#[test]
fn the_token_alone_lets_a_copy_acknowledge_for_its_original() {
    let token_alone =
        Copies(&[Mistake::IgnoresSession, Mistake::ServesOnWhenDisplaced, Mistake::TrustsWatermark]);
    let path = vec![
        Action::Start(0),
        Action::Snapshot,
        Action::Submit,
        Action::Start(1),
        Action::Apply(1),
        Action::Acknowledge(1),
        Action::Complete,
    ];
    token_alone.checker().spawn_bfs().join().assert_discovery(COMPLETE_IS_TRUE, path);
}

#[test]
fn each_rule_for_copies_is_needed() {
    for (mistake, invariant) in [
        (&[Mistake::IgnoresSession], COMPLETE_IS_TRUE),
        (&[Mistake::ServesOnWhenDisplaced], COMPLETE_IS_TRUE),
        (&[Mistake::TrustsWatermark], COMPLETE_IS_TRUE),
        (&[Mistake::JoinsAsEmpty], COMPLETE_IS_TRUE),
        (&[Mistake::TrustsSession], IDENTITY_IS_KEPT),
    ] {
        let until = HasDiscoveries::AllOf([invariant].into());
        let checker = Copies(mistake).checker().finish_when(until).spawn_bfs().join();
        assert!(checker.discovery(invariant).is_some(), "{mistake:?} does not violate: {invariant}");
    }
}
