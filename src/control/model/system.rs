//! (tests) The state of the model: the ledger, the disk, the daemon's memory, each writer's progress, and the history that
//! only the invariants read. All are small plain values, because the checker copies them often.

use crate::scope::Mode;

pub(super) const TENANTS: usize = 2;
/// The number of values in the model: one published in each tenant at the start, and one for each writer.
pub(super) const VALUES: usize = 4;
pub(super) const WRITERS: usize = VALUES - TENANTS;
/// Epoch 0, and one more epoch for each of the up to three requests of a configuration.
pub(super) const EPOCHS: usize = 4;
/// Store 0 is modelled in full. Store 1 only acknowledges.
pub(super) const STORAGES: usize = 2;

/// A generation, or the epoch that it leads to.
pub(super) type Number = u8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Scope {
    Global,
    Tenant(usize),
}

impl Scope {
    pub(super) const ALL: [Scope; 1 + TENANTS] = [Scope::Global, Scope::Tenant(0), Scope::Tenant(1)];

    pub(super) fn includes(self, other: Scope) -> bool {
        self == Scope::Global || self == other
    }

    pub(super) fn has(self, tenant: usize) -> bool {
        self.includes(Scope::Tenant(tenant))
    }
}

/// A generation for each scope. It models both a store's applied removals (`ledger::Applied`) and its acknowledgements.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Marks {
    pub(super) global: Number,
    pub(super) tenants: [Number; TENANTS],
}

impl Marks {
    pub(super) fn of(&self, scope: Scope) -> Number {
        match scope {
            Scope::Global => self.global,
            Scope::Tenant(tenant) => self.tenants[tenant],
        }
    }

    pub(super) fn set(&mut self, scope: Scope, number: Number) {
        match scope {
            Scope::Global => self.global = number,
            Scope::Tenant(tenant) => self.tenants[tenant] = number,
        }
    }

    pub(super) fn advance(&mut self, scope: Scope, number: Number) {
        self.set(scope, number.max(self.of(scope)));
    }

    pub(super) fn epoch_of(&self, tenant: usize) -> Number {
        self.tenants[tenant].max(self.global)
    }

    pub(super) fn covers(&self, scope: Scope, generation: Number) -> bool {
        generation <= self.of(scope).max(self.global)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Request {
    pub(super) caller: usize,
    pub(super) scope: Scope,
    pub(super) mode: Mode,
    pub(super) generation: Number,
    /// (only for the invariants) The values of the scope that were visible when the request was made, and so must go.
    pub(super) doomed: [bool; VALUES],
    /// (only for the invariants) The mode of the attempt with which store 0 acknowledged this request.
    pub(super) reported: Option<Mode>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Pending {
    pub(super) scope: Scope,
    pub(super) generation: Number,
    pub(super) mode: Mode,
}

/// The model's ledger. Its changes are durable at once, and a crash of the daemon loses none of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Ledger {
    pub(super) requests: Vec<Request>,
    /// Highest generation requested of each scope.
    pub(super) floors: Marks,
    /// Highest generation acknowledged, per store.
    pub(super) watermarks: [Marks; STORAGES],
    /// (only for the invariants) The acknowledgements that store 0 has really sent.
    pub(super) sent: Marks,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Place {
    /// The epoch directory is in use, at `t/<tenant>/<epoch>`.
    Live,
    /// The removal of this generation has moved the epoch directory to `.trash/<generation>/<tenant>/<epoch>`.
    Trash(Number),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Record {
    /// The number of the epoch directory that holds the record, whether that directory is live or in the trash.
    pub(super) dir: Number,
    /// The tenant's epoch that the record's writer had learnt before it wrote.
    pub(super) epoch: Number,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Disk {
    pub(super) dirs: [[Option<Place>; EPOCHS]; TENANTS],
    pub(super) records: [Option<Record>; VALUES],
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    /// The daemon is not running.
    #[default]
    Down,
    /// The starting daemon has read the pending removals from the ledger.
    Polled,
    /// The starting daemon has emptied staging and the trash, and has deleted the directories of removed epochs.
    Cleaned,
    /// The daemon serves.
    Up,
}

/// The progress of a writer. Writer `w` writes the value with the number `TENANTS + w`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum Writer {
    #[default]
    Idle,
    /// The writer has learnt its tenant's epoch, for a conditional write, but has not created a file yet.
    Told(Number),
    /// The writer has created its file in `.staging` during epoch `admitted`. It had learnt the epoch `told` beforehand.
    Staged { told: Number, admitted: Number },
    /// The writer holds a lease, which a removal must wait for. Its file is still in `.staging`.
    Leased { told: Number, admitted: Number },
    /// The writer has moved its record into place, but not into the index yet. A removal must still wait for the writer.
    Committed { told: Number },
    /// The writer has published its value, was refused, or has died.
    Done,
}

impl Writer {
    /// The epoch of the writer's file in `.staging`, if it has one.
    pub(super) fn staged(self) -> Option<Number> {
        match self {
            Writer::Staged { admitted, .. } | Writer::Leased { admitted, .. } => Some(admitted),
            _ => None,
        }
    }

    pub(super) fn has_lease(self) -> bool {
        matches!(self, Writer::Leased { .. } | Writer::Committed { .. })
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Fence {
    pub(super) epoch: Number,
    pub(super) closed_towards: Option<Number>,
}

impl Fence {
    pub(super) fn close(&mut self, next: Number) {
        self.closed_towards = self.closed_towards.max(Some(next));
    }

    pub(super) fn is_open(self) -> bool {
        self.closed_towards.is_none()
    }
}

/// The steps of a removal, in the order of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Step {
    Fence,
    Drain,
    Hide,
    Trash,
    Delete,
    Verify,
    Sync,
    Epoch,
    Marker,
    Counters,
    Ack,
    Open,
}

impl Step {
    pub(super) fn name(self) -> &'static str {
        match self {
            Step::Fence => "removal.fence",
            Step::Drain => "removal.drain",
            Step::Hide => "removal.hide",
            Step::Trash => "removal.trash",
            Step::Delete => "removal.delete",
            Step::Verify => "removal.verify",
            Step::Sync => "removal.sync",
            Step::Epoch => "removal.epoch",
            Step::Marker => "removal.marker",
            Step::Counters => "removal.counters",
            Step::Ack => "ledger.ack",
            Step::Open => "removal.open",
        }
    }
}

/// The attempt at a removal that is under way.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Work {
    pub(super) what: Pending,
    /// The next step, as an index into `Protocol::plan`.
    pub(super) at: usize,
}

/// The daemon's memory, which a crash loses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Daemon {
    pub(super) phase: Phase,
    pub(super) fences: [Fence; TENANTS],
    /// The index: for each value, its epoch if it is visible.
    pub(super) names: [Option<Number>; VALUES],
    /// Each tenant's count of records, or `None` if they have not been counted since the start.
    pub(super) usage: [Option<u8>; TENANTS],
    pub(super) work: Option<Work>,
}

/// How many crashes, failed steps and evictions may still happen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct FaultBudget {
    pub(super) crashes: u8,
    pub(super) failures: u8,
    pub(super) evictions: u8,
}

/// A caller of `ledger.submit`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(in crate::control) enum Caller {
    New,
    /// The request is durable, but the caller has no answer yet.
    Recorded,
    /// The ledger's answer was lost, so the caller will submit its request again.
    Unanswered,
    Answered,
}

/// History that only the invariants read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(in crate::control) struct History {
    /// For each tenant, the highest generation whose removal has closed it since the daemon started.
    pub(super) fenced_for: [Number; TENANTS],
    /// The generation that each tenant had pending when the daemon started.
    pub(super) pending_at_start: [Number; TENANTS],
    /// Whether a value has vanished that no removal covers and nobody evicted.
    pub(super) has_lost_value: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct System {
    pub(super) callers: Vec<Caller>,
    pub(super) ledger: Ledger,
    /// The last removal of each scope that the store has applied. It is durable at once, in the store's own file.
    pub(super) marker: Marks,
    pub(super) disk: Disk,
    /// The disk as of the last sync, to which a power loss reverts.
    pub(super) synced: Disk,
    pub(super) daemon: Daemon,
    pub(super) writers: [Writer; WRITERS],
    pub(super) faults: FaultBudget,
    pub(super) history: History,
}

impl Disk {
    /// The initial disk, on which each tenant has the directory of epoch 0 with one record.
    pub(super) fn fresh() -> Disk {
        let mut disk = Disk::default();
        for tenant in 0..TENANTS {
            disk.dirs[tenant][0] = Some(Place::Live);
            disk.records[tenant] = Some(Record { dir: 0, epoch: 0 });
        }
        disk
    }

    pub(super) fn dir(&self, tenant: usize, epoch: Number) -> Option<Place> {
        self.dirs[tenant][usize::from(epoch)]
    }

    pub(super) fn make_dir(&mut self, tenant: usize, epoch: Number) {
        self.dirs[tenant][usize::from(epoch)].get_or_insert(Place::Live);
    }

    /// The tenant and epoch of the scope's first epoch directory that is below `below`, and whose place satisfies `at`.
    pub(super) fn first_dir(
        &self,
        scope: Scope,
        below: Number,
        at: impl Fn(Place) -> bool,
    ) -> Option<(usize, Number)> {
        (0..TENANTS).filter(|&tenant| scope.has(tenant)).find_map(|tenant| {
            let mut epochs = (0..below).map(|epoch| (tenant, epoch));
            epochs.find(|&(_, epoch)| self.dir(tenant, epoch).is_some_and(&at))
        })
    }

    /// Removes an epoch directory with all that is in it.
    pub(super) fn remove_dir(&mut self, owners: &[usize; VALUES], (tenant, epoch): (usize, Number)) {
        self.dirs[tenant][usize::from(epoch)] = None;
        for (record, &owner) in self.records.iter_mut().zip(owners) {
            if owner == tenant && record.is_some_and(|r| r.dir == epoch) {
                *record = None;
            }
        }
    }

    pub(super) fn count(&self, owners: &[usize; VALUES], tenant: usize) -> u8 {
        let of_tenant = self.records.iter().zip(owners).filter(|&(r, &owner)| owner == tenant && r.is_some());
        of_tenant.count() as u8
    }
}
