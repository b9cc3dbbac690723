//! (tests) The removal protocol as a model: read it as the specification. [`stateright`] visits every state that a
//! bounded number of requests, writers, crashes, failures and lost answers can lead to, and checks each invariant in
//! each. `mistakes` plants the errors that the protocol exists to prevent and expects each to be caught.
//!
//! # Steps
//!
//! | step | who | what |
//! |---|---|---|
//! | `ledger.submit` | caller | records the request durably, with the next generation. The answer may get lost, and repeating the id makes no new request |
//! | `removal.accept` | caller | closes the fences of the scope's tenants whose epoch is below the generation, which hides their values. Only then is the caller answered |
//! | `ledger.poll` | agent | lists what this store has not acknowledged, one entry for each scope, and changes nothing. The agent may take any entry, so a failed removal does not block the others |
//! | `removal.fence` | agent | closes the same fences as `removal.accept`, if they are still open |
//! | `removal.drain` | agent | waits until no lease is in progress there |
//! | `removal.hide` | agent | names leave the index; counters stay |
//! | `removal.trash` | agent | renames the epoch directories below the generation into `.trash/<generation>`, one at a time |
//! | `removal.delete` | agent | deletes the scope's records and staged values below the generation one at a time, also from the trash of earlier removals |
//! | `removal.verify` | agent | the scope is empty below the generation: live, trash, staging, names. Else the attempt fails |
//! | `removal.sync` | agent | what was deleted and renamed stays so |
//! | `removal.epoch` | agent | makes the new epoch directories |
//! | `removal.marker` | agent | writes the store's durable marker that the removal is applied. It may be durable even after an error |
//! | `removal.counters` | agent | the scope's usage is zero |
//! | `ledger.ack` | agent | acknowledges this request and every earlier one that its scope includes. The answer may get lost |
//! | `removal.open` | agent | after that answer, opens the fences under the new epoch, unless a later removal has closed them |
//! | `stage.create` | writer | creates a file in `.staging` while the fence is open. The writer may have been told its epoch earlier, with its work |
//! | `publish.commit` | writer | three parts, between which others may run: take a lease (refused if the fence is closed or the epoch has passed), rename the file into its epoch directory, add the name to the index |
//!
//! A logical removal skips `removal.delete`, `removal.sync` and the check for remaining records in `removal.verify`. Its
//! usage stays counted until the trash is emptied, in the background or at the next start. An attempt is physical if its
//! acknowledgement would also cover a physical request, of its own scope or of one that it includes.
//!
//! A crash loses the daemon's memory and the staged values. A power loss may also undo every rename, creation and deletion
//! since the last `removal.sync`. A start polls (pending tenants stay closed, and are neither scanned nor counted), empties
//! staging and trash, deletes the epoch directories below the marker, and scans the others under the *marker's* epoch. If
//! the marker already covers a pending request, only the steps after `removal.marker` are run.
//!
//! # Invariants
//!
//! | name | of the RFC |
//! |---|---|
//! | an answered removal is a boundary | "Old-generation writes and completions cannot commit after the clear boundary": what a caller may rely on from the answer on, long before the acknowledgement |
//! | an acknowledged removal left nothing | "Successful ACK means the exact requested scope is physically and internally empty"; for ever after |
//! | no other tenant lost a value | "A tenant request never deletes ... data belonging to another tenant" |
//! | nothing stale is published | "Old-generation writes and completions cannot commit after the clear boundary" |
//! | no ack before the marker; no marker before empty | "Cleanup failure never advances the applied marker, sends an ACK" |
//! | counters never lie | "... resets counters" |
//! | a failed attempt leaves nothing in sight | "Failed cleanup remains visible and retryable": the failure does, not the values |
//! | a request is never lost; an id is one request | "The master retains each request until every targeted stable store identity ACKs"; "Polling is non-destructive and idempotent" |
//! | no ready before the ack | "`ScanMeta` and offload are blocked for a pending scope until cleanup is committed and acknowledged" |
//! | a global request dominates what is earlier, and nothing later | "a global clear fences all scopes and dominates earlier tenant requests" |
//! | logical is never reported physical | "do not report physical cleanup as completed" |
//!
//! Besides, every path ends with every request complete, and a value can be published after a removal.
//!
//! Here each store has an identity of its own. `copies` models the rules that make it so. `fleet` models hosts that
//! differ: in what they can clear, in what they leave, and in when they joined. `deleted_tenants` models how
//! the rows of a deleted tenant go.

mod copies;
mod deleted_tenants;
mod fleet;
mod invariants;
mod mistakes;
mod steps;
mod system;

use std::collections::BTreeSet;

use stateright::{Checker, HasDiscoveries, Model, Property};

use self::mistakes::Mistake;
use self::system::*;
use crate::scope::Mode;

/// One configuration of the model: its callers and writers, and how many faults may happen.
#[derive(Debug, Clone)]
struct Protocol {
    /// The scope and mode that each caller asks to remove. Each caller asks once, and they ask in any order.
    callers: Vec<(Scope, Mode)>,
    /// The tenant of each value.
    owners: [usize; VALUES],
    /// For each writer, whether it takes part.
    writes: [bool; WRITERS],
    /// Whether a writer learns its tenant's epoch in advance, and creates its file later, as in a conditional write.
    conditional: [bool; WRITERS],
    faults: FaultBudget,
    /// Whether a crash may be a power loss, which undoes all changes that were not synced.
    power_loss: bool,
    /// Whether the model may lose the ledger's replies to the submission and to the acknowledgement of a removal.
    lost_answers: bool,
    /// Whether the model has a second store, which must also acknowledge each removal.
    peer: bool,
    mistake: Option<Mistake>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// A caller records its removal request in the ledger (`ledger.submit`).
    Submit {
        caller: usize,
        answered: bool,
    },
    /// The daemon hides the scope's values (`removal.accept`), after which this caller gets its answer.
    Answer(usize),
    /// The other store applies and acknowledges this pending removal.
    PeerAcks(Pending),
    /// The removal agent polls the ledger (`ledger.poll`), and chooses this pending removal to work on.
    Poll(Pending),
    /// The next step of the running removal succeeds.
    Step(Step),
    /// The next step of the running removal fails before it has changed anything.
    Fails(Step),
    /// Recording the removal as applied (`removal.marker`) reports an error, although the record is durable.
    MarkerUncertain,
    /// `ledger.ack` is recorded, and the answer is lost.
    AckUnanswered,
    /// A writer's next step.
    Write(usize),
    Evict(usize),
    /// Deletes a value that a logical removal has left in the trash.
    Collect(usize),
    Crash,
    PowerLoss,
    /// The next step of a start.
    Recover(Phase),
}

impl Protocol {
    fn new(callers: &[(Scope, Mode)]) -> Protocol {
        Protocol {
            callers: callers.to_vec(),
            owners: [0, 1, 0, 1],
            writes: [false; WRITERS],
            conditional: [false; WRITERS],
            faults: FaultBudget::default(),
            power_loss: false,
            lost_answers: false,
            peer: false,
            mistake: None,
        }
    }

    fn is(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }
}

impl Model for Protocol {
    type State = System;
    type Action = Action;

    fn init_states(&self) -> Vec<System> {
        let mut daemon = Daemon { phase: Phase::Up, usage: [Some(1); TENANTS], ..Daemon::default() };
        daemon.names[..TENANTS].fill(Some(0));
        vec![System {
            callers: vec![Caller::New; self.callers.len()],
            ledger: Ledger::default(),
            marker: Marks::default(),
            disk: Disk::fresh(),
            synced: Disk::fresh(),
            daemon,
            writers: Default::default(),
            faults: self.faults,
            history: History::default(),
        }]
    }

    fn actions(&self, s: &System, actions: &mut Vec<Action>) {
        self.possible(s, actions);
    }

    fn next_state(&self, s: &System, action: Action) -> Option<System> {
        self.after(s, action)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        self.all_properties()
    }
}

/// Formats a path through the model, with one step on each line.
fn format_path(actions: Vec<Action>) -> String {
    let line = |action: Action| match action {
        Action::Step(step) => step.name().to_owned(),
        Action::Fails(step) => format!("{} fails", step.name()),
        other => format!("{other:?}"),
    };
    actions.into_iter().map(|action| format!("\n  {}", line(action))).collect()
}

/// Asserts that all properties hold. Fewer than `least` states would mean that the model no longer explores enough.
fn assert_holds(protocol: Protocol, least: usize) {
    let properties = protocol.all_properties();
    let checker = protocol.checker().spawn_bfs().join();
    let states = checker.unique_state_count();
    let mut found = checker.discoveries();
    for property in properties {
        match (property.expectation.discovery_is_failure(), found.remove(property.name)) {
            (true, Some(path)) => panic!("violated: {}{}", property.name, format_path(path.into_actions())),
            (false, None) => panic!("impossible: {}", property.name),
            _ => {}
        }
    }
    println!("{states} states");
    assert!(states >= least, "only {states} states");
}

/// Asserts that the model with `mistake` planted violates `invariant`.
fn breaks(mut protocol: Protocol, mistake: Mistake, invariant: &'static str) {
    protocol.mistake = Some(mistake);
    let until = HasDiscoveries::AllOf(BTreeSet::from([invariant]));
    let checker = protocol.checker().finish_when(until).spawn_bfs().join();
    let states = checker.unique_state_count();
    let Some(path) = checker.discovery(invariant) else {
        panic!("{mistake:?} got through {states} states without violating: {invariant}");
    };
    println!("{states} states; {mistake:?} violates: {invariant}{}", format_path(path.into_actions()));
}

const A: Scope = Scope::Tenant(0);
const B: Scope = Scope::Tenant(1);
const PHYSICAL: Mode = Mode::Physical;
const LOGICAL: Mode = Mode::Logical;

fn one_tenant() -> Protocol {
    let faults = FaultBudget { crashes: 1, failures: 1, evictions: 1 };
    let writers =
        Protocol { writes: [true, true], conditional: [true, false], ..Protocol::new(&[(A, PHYSICAL)]) };
    Protocol { faults, ..writers }
}

fn tenant_and_global() -> Protocol {
    let faults = FaultBudget { crashes: 1, ..FaultBudget::default() };
    let callers = [(A, PHYSICAL), (Scope::Global, PHYSICAL)];
    Protocol { writes: [true, false], faults, power_loss: true, ..Protocol::new(&callers) }
}

fn writers_and_failure() -> Protocol {
    let faults = FaultBudget { failures: 1, ..FaultBudget::default() };
    let callers = [(A, PHYSICAL), (Scope::Global, PHYSICAL)];
    Protocol { writes: [true, true], conditional: [true, false], faults, ..Protocol::new(&callers) }
}

fn two_tenants() -> Protocol {
    let faults = FaultBudget { crashes: 1, failures: 0, evictions: 1 };
    let callers = [(A, PHYSICAL), (B, PHYSICAL)];
    Protocol {
        writes: [true, false],
        conditional: [true; 2],
        faults,
        power_loss: true,
        ..Protocol::new(&callers)
    }
}

fn logical_tenant_and_global() -> Protocol {
    let callers = [(A, LOGICAL), (Scope::Global, PHYSICAL)];
    Protocol { callers: callers.to_vec(), ..tenant_and_global() }
}

fn tenant_and_logical_global() -> Protocol {
    let callers = [(A, PHYSICAL), (Scope::Global, LOGICAL)];
    let faults = FaultBudget { crashes: 1, failures: 1, evictions: 0 };
    Protocol { callers: callers.to_vec(), faults, ..tenant_and_global() }
}

fn tenant_both_ways() -> Protocol {
    let faults = FaultBudget { crashes: 1, failures: 1, evictions: 0 };
    Protocol { faults, power_loss: true, ..Protocol::new(&[(A, PHYSICAL), (A, LOGICAL)]) }
}

fn three_removals() -> Protocol {
    let faults = FaultBudget { crashes: 1, ..FaultBudget::default() };
    Protocol {
        faults,
        power_loss: true,
        ..Protocol::new(&[(A, PHYSICAL), (B, PHYSICAL), (Scope::Global, PHYSICAL)])
    }
}

fn tenant_both_ways_and_global() -> Protocol {
    let faults = FaultBudget { crashes: 1, ..FaultBudget::default() };
    Protocol { faults, ..Protocol::new(&[(A, PHYSICAL), (A, LOGICAL), (Scope::Global, PHYSICAL)]) }
}

fn two_crashes_and_lost_answers() -> Protocol {
    let faults = FaultBudget { crashes: 2, ..FaultBudget::default() };
    let callers = [(A, PHYSICAL), (Scope::Global, PHYSICAL)];
    Protocol { faults, power_loss: true, lost_answers: true, ..Protocol::new(&callers) }
}

fn two_storages() -> Protocol {
    let faults = FaultBudget { crashes: 1, ..FaultBudget::default() };
    Protocol { peer: true, faults, ..two_crashes_and_lost_answers() }
}

#[test]
fn one_tenant_holds() {
    assert_holds(one_tenant(), 5_000);
}

#[test]
fn tenant_and_global_hold() {
    assert_holds(tenant_and_global(), 10_000);
}

#[test]
fn writers_and_a_failure_hold() {
    assert_holds(writers_and_failure(), 40_000);
}

#[test]
fn two_tenants_hold() {
    assert_holds(two_tenants(), 50_000);
}

#[test]
fn a_logical_tenant_and_a_physical_global_hold() {
    assert_holds(logical_tenant_and_global(), 10_000);
}

#[test]
fn a_physical_tenant_and_a_logical_global_hold() {
    assert_holds(tenant_and_logical_global(), 50_000);
}

#[test]
fn one_tenant_both_ways_holds() {
    assert_holds(tenant_both_ways(), 1_000);
}

#[test]
fn three_removals_hold() {
    assert_holds(three_removals(), 40_000);
}

#[test]
fn a_tenant_both_ways_and_a_global_hold() {
    assert_holds(tenant_both_ways_and_global(), 10_000);
}

#[test]
fn two_crashes_and_lost_answers_hold() {
    assert_holds(two_crashes_and_lost_answers(), 30_000);
}

#[test]
fn two_storages_hold() {
    assert_holds(two_storages(), 30_000);
}
