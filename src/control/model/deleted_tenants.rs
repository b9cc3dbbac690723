//! (tests) A model that shows that a deleted tenant's rows can be dropped safely (`ledger/baseline.rs` has the rules).
//!
//! One name is made, cleared and deleted on two hosts. Dropping another tenant also raises the baseline, the lowest epoch
//! of unknown names. The first host may return to a snapshot of its disk, which stands for a copy too. A store without a
//! fleet is a fleet of one. The main model has the steps within a removal, so here a removal is applied at once.

use stateright::{Checker, HasDiscoveries, Model, Property};

const HOSTS: usize = 2;

const NEVER_FALLS: &str = "an epoch never falls";
const LEFT_NOTHING: &str = "no host serves a value of a complete removal";
const NO_OTHER_VALUE: &str = "only a removal takes a value, and only once";
const ONE_EPOCH: &str = "hosts that are up to date show the same epoch";
const KEEPS_EPOCH: &str = "a tenant that the fleet knows keeps its epoch until it is cleared";
const OPENS: &str = "the ledger on a disk knows the epoch directory of its tenant";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mistake {
    /// The ledger drops a tenant's last removal without raising the baseline, the lowest epoch of unknown names.
    NoBaseline,
    /// An existing tenant's lowest epoch is not saved, so its epoch rises when the fleet drops other tenants.
    NoOwnBaseline,
    /// When the ledger drops a tenant's last removal, the minimum epoch saved earlier for that tenant wrongly stays.
    OwnBaselineStays,
    /// The ledger drops a tenant's last removal although that request is not complete.
    DropsOpenRequest,
    /// A host forgets which removal it has applied to a tenant that still exists there.
    MarkerOfLiving,
    /// A host forgets a tenant's applied removal before the name's lowest epoch has risen to that generation.
    MarkerBeforeBaseline,
    /// A store that was restored from a snapshot finds no removal in the ledger, and concludes that it has missed none.
    SnapshotTrustsLedger,
    /// Every host, restored or not, clears each tenant whose lowest epoch is above its last applied removal.
    EveryDiskIsASnapshot,
    /// A store that was restored from a snapshot forgets the request that it had noted.
    ForgetsAsked,
    /// Rows are dropped although a host runs an older release, which knows no lowest epochs (the baseline).
    IgnoresOlderHost,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Disk {
    /// The number of the tenant's epoch directory, if the tenant exists.
    directory: Option<u8>,
    /// The highest generation of the fleet when the tenant's value was written.
    value: Option<u8>,
    marker: u8,
    asked: u8,
    /// The highest generation of the fleet's removals that this disk has recorded as seen.
    known: u8,
    /// The lowest epoch that this disk has recorded for the tenant's name.
    baseline: u8,
}

impl Disk {
    fn epoch(&self) -> u8 {
        self.marker.max(self.baseline)
    }

    fn is_fenced(&self) -> bool {
        self.asked > self.marker
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Host {
    disk: Disk,
    /// The generation that this host has acknowledged in the ledger.
    ack: u8,
    has_published: bool,
    /// (only for the invariants) The highest epoch that this host has shown to programs.
    highest_shown_epoch: u8,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct DroppingState {
    hosts: [Host; HOSTS],
    snapshot: Option<Disk>,
    has_returned: bool,
    sequence: u8,
    floor: Option<u8>,
    is_open: bool,
    other_floor: Option<u8>,
    baseline: u8,
    own_baseline: Option<u8>,
    /// Whether any host listed the tenant, or `None` until a pass that forgets deleted tenants has read the hosts' lists.
    round: Option<bool>,
    /// (only for the invariants) The generation of the tenant's latest complete removal.
    complete: u8,
    /// (only for the invariants) For each host, the generation of the tenant's latest removal that was applied there.
    applied: [u8; HOSTS],
    has_lost_value: bool,
    has_moved_epoch: bool,
}

impl DroppingState {
    /// The minimum epoch of a tenant with this name. It is 0 while the ledger still lists the tenant's last removal.
    fn baseline_of_name(&self) -> u8 {
        self.floor.map(|_| 0).or(self.own_baseline).unwrap_or(self.baseline)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Submit,
    SubmitOther,
    Settle,
    ReadLists,
    NameTenant,
    UnnameTenant,
    DropFloor,
    DropOtherFloor,
    Snapshot,
    ReturnToSnapshot,
    Mkdir(usize),
    Rmdir(usize),
    Put(usize),
    Poll(usize),
    Apply(usize),
    Ack(usize),
    DropAck(usize),
    DropMarker(usize),
}

#[derive(Debug, Clone, Copy)]
struct Dropping {
    requests: u8,
    /// How many of the `HOSTS` hosts take part. The others do nothing.
    hosts: usize,
    has_snapshots: bool,
    /// Whether the last host runs a release that does not know that deleted tenants' rows can be dropped.
    has_older_host: bool,
    mistake: Option<Mistake>,
}

impl Dropping {
    fn is(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    fn is_older(&self, host: usize) -> bool {
        self.has_older_host && host + 1 == self.hosts
    }

    fn poll(&self, s: &mut DroppingState, n: usize) {
        let of_name = s.baseline_of_name();
        let host = &mut s.hosts[n];
        let disk = &mut host.disk;
        if !self.is_older(n) {
            let known = if self.is(Mistake::EveryDiskIsASnapshot) { disk.marker } else { disk.known };
            if disk.directory.is_some() && of_name > known && !self.is(Mistake::SnapshotTrustsLedger) {
                disk.asked = of_name;
            }
            disk.known = disk.known.max(s.baseline);
            disk.baseline = disk.baseline.max(of_name);
        }
        if let Some(floor) = s.floor.filter(|floor| *floor > host.ack) {
            disk.asked = floor;
        }
        disk.known = disk.known.max(disk.asked).max(s.other_floor.unwrap_or(0));
        host.has_published = disk.directory.is_some();
    }

    fn raise_baseline(&self, s: &mut DroppingState, floor: u8) {
        if !self.is(Mistake::NoBaseline) {
            s.baseline = s.baseline.max(floor);
        }
        s.round = None;
    }

    fn step_of_fleet(&self, s: &mut DroppingState, action: Action) -> Option<()> {
        let hosts = &s.hosts[..self.hosts];
        let is_named = s.floor.is_some() || s.own_baseline.is_some();
        match action {
            Action::Submit if s.sequence < self.requests => {
                s.sequence += 1;
                s.floor = Some(s.sequence);
                s.is_open = true;
            }
            Action::SubmitOther if s.sequence < self.requests => {
                s.sequence += 1;
                s.other_floor = Some(s.sequence);
            }
            Action::Settle if s.is_open && hosts.iter().all(|host| Some(host.ack) == s.floor) => {
                s.is_open = false;
                s.complete = s.floor?;
            }
            Action::ReadLists if !self.has_older_host || self.is(Mistake::IgnoresOlderHost) => {
                s.round = Some(hosts.iter().any(|host| host.has_published));
            }
            Action::NameTenant if s.round? && !is_named => s.own_baseline = Some(s.baseline),
            Action::UnnameTenant if !s.round? => s.own_baseline = None,
            Action::DropFloor if !s.round? && (!s.is_open || self.is(Mistake::DropsOpenRequest)) => {
                let floor = s.floor.take()?;
                s.is_open = false;
                s.complete = floor;
                if !self.is(Mistake::OwnBaselineStays) {
                    s.own_baseline = None;
                }
                self.raise_baseline(s, floor);
            }
            Action::DropOtherFloor if is_named || !s.round? || self.is(Mistake::NoOwnBaseline) => {
                let is_listed = s.round?;
                let floor =
                    s.other_floor.take().filter(|floor| hosts.iter().all(|h| h.disk.known >= *floor))?;
                let before = s.baseline_of_name();
                self.raise_baseline(s, floor);
                s.has_moved_epoch |= is_listed && s.baseline_of_name() != before;
            }
            Action::Snapshot if self.has_snapshots && !s.has_returned => s.snapshot = Some(hosts[0].disk),
            Action::ReturnToSnapshot => {
                let mut disk = s.snapshot.take()?;
                if self.is(Mistake::ForgetsAsked) {
                    disk.asked = 0;
                }
                s.has_returned = true;
                s.hosts[0] =
                    Host { disk, ack: s.hosts[0].ack.min(disk.marker), highest_shown_epoch: 0, ..s.hosts[0] };
                self.poll(s, 0);
            }
            _ => return None,
        }
        Some(())
    }

    fn step_of_host(&self, s: &mut DroppingState, n: usize, action: Action) -> Option<()> {
        let host = &mut s.hosts[n];
        let disk = &mut host.disk;
        let exists = disk.directory.is_some();
        match action {
            Action::Poll(_) => self.poll(s, n),
            Action::Apply(_) if disk.is_fenced() => {
                // A store that was restored from a snapshot cannot know which tenants were cleared, and may clear more.
                let is_in_doubt = n == 0 && s.has_returned;
                let is_requested = disk.asked <= s.floor.unwrap_or(s.complete);
                let is_due = is_requested && disk.asked > s.applied[n];
                s.has_lost_value |= disk.value.take().is_some() && !is_due && !is_in_doubt;
                s.applied[n] = disk.asked;
                disk.marker = disk.asked;
                disk.directory = disk.directory.map(|_| disk.marker);
            }
            Action::Ack(_) => host.ack = s.floor.filter(|floor| *floor <= disk.marker)?,
            _ if disk.is_fenced() => return None,
            Action::Mkdir(_) if !exists => disk.directory = Some(disk.marker),
            Action::Rmdir(_) if disk.value.is_none() => disk.directory = None,
            Action::Put(_) if exists && disk.value.is_none() => disk.value = Some(s.sequence),
            _ if self.is_older(n) => return None,
            Action::DropAck(_) if s.floor.is_none() => host.ack = 0,
            Action::DropMarker(_) => {
                let is_gone = !exists || self.is(Mistake::MarkerOfLiving);
                let is_reached = disk.marker <= disk.baseline || self.is(Mistake::MarkerBeforeBaseline);
                if is_gone && is_reached {
                    disk.marker = 0;
                    disk.asked = 0;
                }
            }
            _ => return None,
        }
        Some(())
    }

    fn is_up_to_date(&self, s: &DroppingState, n: usize) -> bool {
        let mut polled = s.clone();
        self.poll(&mut polled, n);
        polled == *s && !s.hosts[n].disk.is_fenced()
    }
}

impl Model for Dropping {
    type State = DroppingState;
    type Action = Action;

    fn init_states(&self) -> Vec<DroppingState> {
        vec![DroppingState::default()]
    }

    fn actions(&self, _: &DroppingState, actions: &mut Vec<Action>) {
        use Action::*;
        actions.extend([Submit, SubmitOther, Settle, ReadLists, NameTenant, UnnameTenant]);
        actions.extend([DropFloor, DropOtherFloor, Snapshot, ReturnToSnapshot]);
        for n in 0..self.hosts {
            actions
                .extend([Mkdir, Rmdir, Put, Poll, Apply, Ack, DropAck, DropMarker].map(|action| action(n)));
        }
    }

    fn next_state(&self, before: &DroppingState, action: Action) -> Option<DroppingState> {
        use Action::*;
        let mut s = before.clone();
        match action {
            Mkdir(n) | Rmdir(n) | Put(n) | Poll(n) | Apply(n) | Ack(n) | DropAck(n) | DropMarker(n) => {
                self.step_of_host(&mut s, n, action)?;
            }
            _ => self.step_of_fleet(&mut s, action)?,
        }
        for host in &mut s.hosts {
            host.highest_shown_epoch = host.highest_shown_epoch.max(host.disk.epoch());
        }
        (s != *before).then_some(s)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        type P = Property<Dropping>;
        let mut properties = vec![
            P::always(NEVER_FALLS, |_, s| {
                s.hosts.iter().all(|host| host.disk.epoch() == host.highest_shown_epoch)
            }),
            P::always(LEFT_NOTHING, |_, s| {
                let open = s.hosts.iter().filter(|host| !host.disk.is_fenced());
                open.filter_map(|host| host.disk.value).all(|written| written >= s.complete)
            }),
            P::always(NO_OTHER_VALUE, |_, s| !s.has_lost_value),
            P::always(ONE_EPOCH, |model, s| {
                let expected = s.floor.unwrap_or(s.baseline_of_name()).max(s.complete);
                let mut current = (0..model.hosts).filter(|n| model.is_up_to_date(s, *n));
                current.all(|n| s.hosts[n].disk.epoch() == expected)
            }),
            P::always(KEEPS_EPOCH, |_, s| !s.has_moved_epoch),
            P::always(OPENS, |_, s| s.hosts.iter().all(|host| host.disk.directory <= Some(host.disk.marker))),
        ];
        if !self.has_older_host {
            properties.push(P::sometimes("every row of a cleared tenant can go", |_, s| {
                let has_rows = |host: &Host| host.ack > 0 || host.disk.marker > 0 || host.disk.asked > 0;
                s.complete > 0
                    && s.floor.is_none()
                    && s.own_baseline.is_none()
                    && !s.hosts.iter().any(has_rows)
            }));
        }
        properties
    }
}

const FLEET: Dropping =
    Dropping { requests: 2, hosts: 2, has_snapshots: false, has_older_host: false, mistake: None };
const SNAPSHOTS: Dropping = Dropping { requests: 3, hosts: 1, has_snapshots: true, ..FLEET };
const MIXED: Dropping = Dropping { has_older_host: true, ..FLEET };

#[test]
fn dropping_a_deleted_tenant_keeps_every_invariant() {
    for model in [FLEET, SNAPSHOTS, MIXED] {
        let checker = model.checker().spawn_bfs().join();
        println!("{} states", checker.unique_state_count());
        checker.assert_properties();
    }
}

#[test]
fn each_rule_for_dropping_is_needed() {
    for (model, mistake, invariant) in [
        (SNAPSHOTS, Mistake::NoBaseline, LEFT_NOTHING),
        (FLEET, Mistake::NoOwnBaseline, KEEPS_EPOCH),
        (SNAPSHOTS, Mistake::OwnBaselineStays, LEFT_NOTHING),
        (FLEET, Mistake::EveryDiskIsASnapshot, NO_OTHER_VALUE),
        (FLEET, Mistake::DropsOpenRequest, LEFT_NOTHING),
        (FLEET, Mistake::MarkerOfLiving, OPENS),
        (FLEET, Mistake::MarkerBeforeBaseline, NEVER_FALLS),
        (SNAPSHOTS, Mistake::SnapshotTrustsLedger, LEFT_NOTHING),
        (SNAPSHOTS, Mistake::ForgetsAsked, LEFT_NOTHING),
        (MIXED, Mistake::IgnoresOlderHost, ONE_EPOCH),
    ] {
        let until = HasDiscoveries::AllOf([invariant].into());
        let model = Dropping { mistake: Some(mistake), ..model };
        let checker = model.checker().finish_when(until).spawn_bfs().join();
        assert!(checker.discovery(invariant).is_some(), "{mistake:?} does not violate: {invariant}");
    }
}
