//! (tests) The supervisor's real decisions against a model of everything around it, in every order.
//!
//! Commands ask for reloads and may give up. Daemons fail to start, crash or freeze. Another supervisor takes the mount over or
//! fails to, and an administrator signals or unmounts. Drives fail, interim daemons come and go, and a rollback stops the
//! supervisor while its predecessor still runs.
//!
//! The model checker asserts these rules:
//!
//! - At most one daemon serves the mount at any time.
//! - Each request for a reload gets exactly one answer.
//! - A reload that fails changes nothing.
//! - The mount is never unmounted unless somebody has asked for that, and never in a rollback.
//! - With `--max-wait`, a connection without a daemon gets an interim one, and a stand-in follows a failed
//!   drive.
//! - A daemon that dies on probation is followed by the old supervisor's, if that can be.
//! - The watchdog kills no daemon that waits for the disk or for the connection.
//!
//! A second test checks the model checker itself.
//! It plants faults in the supervisor's behaviour, and fails unless the checker finds each of them.

use std::time::Duration;

use stateright::{Checker, Model, Property};

use super::state::{
    DaemonEnd, DaemonStartPlan, InterimDaemonPhase, PolledMountState, ReloadProgress, SupervisedMountOptions,
    SupervisorAction, SupervisorEvent, SupervisorExitReason, SupervisorState,
};

const ONE_DAEMON: &str = "one daemon serves at a time";
const ONE_ANSWER: &str = "each reload gets one answer";
const NO_CHANGE: &str = "a failed reload changes nothing";
const NO_UNMOUNT: &str = "nothing unmounts or mounts unasked";
const NO_WAIT: &str = "with --max-wait, a connection without a daemon gets an interim one";
const STAND_IN: &str = "a stand-in follows a failed drive";
const GIVE_BACK: &str = "a daemon that dies on probation gives the mount back";
const NO_KILL: &str = "a daemon that waits for the disk or for its turn is not killed";

const RELOADS: u8 = 2;
/// How often a daemon or a new program's self-check may fail in one history. That is enough to give up a connection.
const FAILURES: u8 = 4;
const FEW_FAILURES: u8 = 1;

/// The options of reload `number`, where 0 stands for the original mount. If the mount `has_stand_in` (a stand-in store), a
/// reload takes `--max-wait` away, as a downgrade does.
fn options(number: u8, has_stand_in: bool, has_probation: bool) -> SupervisedMountOptions {
    let max_wait = (has_stand_in && number == 0).then_some(Duration::ZERO);
    let probation = has_probation.then_some(Duration::ZERO);
    SupervisedMountOptions {
        argv: vec![number.to_string().into()],
        watchdog: None,
        max_wait,
        probation,
        may_lack_drive: has_stand_in,
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Daemon {
    options: SupervisedMountOptions,
    serves: bool,
    has_opened: bool,
    has_connection: bool,
    /// The daemon has been asked to release the mount or to unmount.
    is_leaving: bool,
}

/// How far another supervisor is in taking the mount over. It tries at most once in a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Successor {
    Absent,
    /// The successor has claimed the mount, and waits for the old daemon's end.
    Waiting,
    Starting,
    Serving,
    Failed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Mailbox {
    Empty,
    Requested(u8),
    Taken(u8),
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    state: SupervisorState,
    has_stand_in: bool,
    has_probation: bool,
    daemon: Option<Daemon>,
    /// The interim daemon's true state, not the supervisor's view. `Impossible` lasts until the next daemon's start.
    interim: InterimDaemonPhase,
    has_failed_drive: bool,
    /// The connection has been replaced, and no daemon has served the new one.
    is_unseen: bool,
    successor: Successor,
    mailbox: Mailbox,
    /// The number of reloads requested so far. `is_waiting` says whether the last one's command still awaits its answer.
    reloads: u8,
    is_waiting: bool,
    /// The supervisor has taken a request, and has not answered it.
    owes_answer: bool,
    refused: Vec<SupervisedMountOptions>,
    has_signal: bool,
    /// An administrator has sent SIGUSR1 without a request.
    was_signalled: bool,
    has_trial: bool,
    /// The next daemon may apply the tenants file, since the mount is new or a reload's self-check has passed.
    may_apply_tenants: bool,
    failures: u8,
    failed_starts: u8,
    was_live: bool,
    /// The supervisor from which the mount is being taken over still stands by.
    has_predecessor: bool,
    /// The supervisor from which the mount was taken over still runs, and would take the mount back.
    has_heir: bool,
    was_stopped: bool,
    repeats_stop: bool,
    is_unmounted: bool,
    has_exited: bool,
    broken: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Move {
    Reload,
    GiveUp,
    Signal,
    DeliverSignal,
    Stop,
    Unmount,
    Open,
    Ready,
    Release,
    Leave,
    FailDrive,
    WaitForDisk,
    Alarm,
    InterimReady,
    EndInterim,
    EndHeir,
    EndPredecessor,
    PassProbation,
    Die { is_killed: bool },
    Freeze,
    EndTrial { passes: bool },
    Look,
    Succeed(Successor),
}

/// A bug that the test plants in the supervisor, by changing the input or the output of [`SupervisorState::step`].
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    /// The supervisor overlooks a successor's claim.
    IgnoresClaim,
    /// The supervisor forgets a signal that came while a daemon was starting, if that daemon dies.
    ForgetsSignal,
    /// The supervisor answers a reload request twice: when the new daemon fails, and when the next daemon serves.
    AnswersTwice,
    /// The supervisor adopts a reload's options as soon as their daemon is started, before it serves.
    AdoptsEarly,
    /// The supervisor has every daemon apply the tenants file.
    AlwaysAppliesTenants,
    /// The supervisor mistakes a daemon's clean exit for an unmount.
    EndsWithDaemon,
    /// The supervisor does not give the mount back when the first daemon of a take-over fails.
    KeepsFailedTakeOver,
    /// The supervisor ends the probation as soon as the daemon serves.
    TrustsEarly,
    /// The supervisor gives the mount back to a predecessor that has ended.
    IgnoresLostPredecessor,
    /// The supervisor unmounts in a rollback, instead of giving the mount back.
    IgnoresHeir,
    /// The supervisor lets a daemon take the FUSE connection while a stand-in store's daemon still serves it.
    ForgetsInterim,
    /// The supervisor starts no interim daemon while the old daemon closes the store, so calls wait.
    IgnoresRelease,
    /// The supervisor starts a daemon on a drive that hangs.
    ForgetsOutage,
    /// The supervisor kills a daemon that is in a long sync.
    IgnoresDisk,
    /// The supervisor mounts again after an administrator has unmounted the dead mount.
    IgnoresLostPlace,
}

struct Supervision(Option<Fault>);

impl Supervision {
    fn decide(&self, state: &mut SupervisorState, mut event: SupervisorEvent) -> Vec<SupervisorAction> {
        match (self.0, &mut event) {
            (Some(Fault::IgnoresClaim), SupervisorEvent::Polled(look)) => look.is_claimed = false,
            (Some(Fault::ForgetsSignal), SupervisorEvent::Ended(_)) => state.has_pending_signal = false,
            (Some(Fault::AlwaysAppliesTenants), _) => state.is_next_requested = true,
            (Some(Fault::EndsWithDaemon), SupervisorEvent::Ended(end)) => {
                state.is_stopping |= end.is_in_order
            }
            (Some(Fault::KeepsFailedTakeOver), _) => state.is_on_probation = false,
            (Some(Fault::TrustsEarly), SupervisorEvent::Ended(end)) if end.served.is_some() => {
                state.is_on_probation = false
            }
            (Some(Fault::IgnoresLostPredecessor), SupervisorEvent::ProbationOver) => return Vec::new(),
            (Some(Fault::IgnoresHeir), SupervisorEvent::Stop { has_heir }) => *has_heir = false,
            (Some(Fault::ForgetsInterim), SupervisorEvent::Opened) => {
                state.interim = InterimDaemonPhase::None
            }
            (Some(Fault::IgnoresRelease), SupervisorEvent::Released) => return Vec::new(),
            (Some(Fault::ForgetsOutage), SupervisorEvent::Polled(_)) => state.outage = None,
            (Some(Fault::IgnoresDisk), SupervisorEvent::Frozen { waits_for_disk, .. }) => {
                *waits_for_disk = false
            }
            (Some(Fault::IgnoresLostPlace), SupervisorEvent::Ready { has_lost_mountpoint }) => {
                *has_lost_mountpoint = false
            }
            _ => {}
        }
        let is_end = matches!(event, SupervisorEvent::Ended(_));
        let mut actions = state.step(event);
        match (self.0, &state.reload) {
            (Some(Fault::AnswersTwice), ReloadProgress::Failed(why)) if is_end => {
                actions.push(SupervisorAction::Answer(Some(why.clone())))
            }
            (Some(Fault::AdoptsEarly), ReloadProgress::Starting(options)) => state.options = options.clone(),
            _ => {}
        }
        actions
    }

    fn tell(&self, world: &mut World, event: SupervisorEvent) {
        let has_no_way_back =
            world.state.serves_with_unconfirmed_takeover() && (!world.has_predecessor || world.is_claimed());
        let first = has_no_way_back.then_some(SupervisorEvent::ProbationOver);
        let actions: Vec<_> =
            first.into_iter().chain([event]).flat_map(|it| self.decide(&mut world.state, it)).collect();
        for action in actions {
            if let Some(result) = world.carry_out(action) {
                self.tell(world, result);
            }
        }
    }

    fn end_daemon(&self, world: &mut World, is_in_order: bool, was_killed: bool) {
        let serves = world.daemon.take().is_some_and(|daemon| daemon.serves);
        world.has_trial = false;
        world.failures += u8::from(!is_in_order);
        world.failed_starts += u8::from(!serves);
        let must_give_back = world.has_predecessor && !world.is_claimed() && !is_in_order;
        let served = serves.then_some(Duration::ZERO);
        self.tell(
            world,
            SupervisorEvent::Ended(DaemonEnd {
                served,
                is_in_order,
                has_unmounted: false,
                was_killed,
                is_explained: false,
                cause: String::new(),
            }),
        );
        world.require(GIVE_BACK, world.has_exited || !must_give_back);
    }
}

impl World {
    fn new(was_live: bool, has_predecessor: bool, has_stand_in: bool, has_probation: bool) -> World {
        let (state, actions) =
            SupervisorState::begin(options(0, has_stand_in, has_probation), was_live, has_predecessor);
        let mut world = World {
            state,
            has_stand_in,
            has_probation,
            daemon: None,
            interim: InterimDaemonPhase::None,
            has_failed_drive: false,
            is_unseen: false,
            successor: Successor::Absent,
            mailbox: Mailbox::Empty,
            reloads: 0,
            is_waiting: false,
            owes_answer: false,
            refused: Vec::new(),
            has_signal: false,
            was_signalled: false,
            has_trial: false,
            may_apply_tenants: true,
            failures: 0,
            failed_starts: 0,
            was_live,
            has_predecessor,
            has_heir: has_predecessor,
            was_stopped: false,
            repeats_stop: false,
            is_unmounted: false,
            has_exited: false,
            broken: None,
        };
        for action in actions {
            world.carry_out(action);
        }
        world
    }

    fn require(&mut self, rule: &'static str, holds: bool) {
        self.broken = self.broken.or((!holds).then_some(rule));
    }

    fn options(&self, number: u8) -> SupervisedMountOptions {
        options(number, self.has_stand_in, self.has_probation)
    }

    fn has_lost_mountpoint(&self) -> bool {
        self.is_unseen && self.is_unmounted
    }

    /// Whether programs' calls wait although `--max-wait` applies, and no interim daemon is on its way.
    fn leaves_calls_waiting(&self) -> bool {
        let is_covered = self.has_stand_in && self.reloads == 0 && !self.is_unseen;
        let is_ending = self.was_stopped || self.has_exited;
        let is_served = self.daemon.as_ref().is_some_and(|daemon| daemon.has_connection);
        is_covered
            && !is_ending
            && !is_served
            && self.interim == InterimDaemonPhase::None
            && self.failed_starts < 4
    }

    fn is_claimed(&self) -> bool {
        matches!(self.successor, Successor::Waiting | Successor::Starting | Successor::Serving)
    }

    fn is_awaited(&self) -> bool {
        self.is_waiting && self.mailbox == Mailbox::Taken(self.reloads)
    }

    /// Whether a daemon serves and nothing is under way that could still lead to the answer to a reload.
    fn is_at_rest(&self) -> bool {
        let serves = self.daemon.as_ref().is_some_and(|daemon| daemon.serves && !daemon.is_leaving);
        serves && !self.has_signal && !self.has_trial && !self.is_claimed()
    }

    fn carry_out(&mut self, action: SupervisorAction) -> Option<SupervisorEvent> {
        match action {
            SupervisorAction::Start(DaemonStartPlan { options: given, applies_tenants, outage, .. }) => {
                self.require(ONE_DAEMON, self.daemon.is_none() && !self.is_claimed());
                let is_reload = self.is_awaited() && given == self.options(self.reloads);
                self.require(NO_CHANGE, !self.refused.contains(&given));
                self.require(NO_CHANGE, !applies_tenants || self.may_apply_tenants || is_reload);
                self.may_apply_tenants = false;
                let has_failed_drive = std::mem::take(&mut self.has_failed_drive);
                self.require(STAND_IN, outage.is_some() || !has_failed_drive);
                let has_connection = given.max_wait.is_none();
                self.require(ONE_DAEMON, !(has_connection && self.interim.is_running()));
                if has_connection || self.interim == InterimDaemonPhase::Impossible {
                    self.interim = InterimDaemonPhase::None;
                }
                let has_opened = has_connection;
                self.daemon = Some(Daemon {
                    options: given,
                    serves: false,
                    has_opened,
                    has_connection,
                    is_leaving: false,
                });
            }
            SupervisorAction::GiveTurn => {
                self.require(ONE_DAEMON, !self.interim.is_running());
                self.interim = InterimDaemonPhase::None;
                self.daemon.as_mut()?.has_connection = true;
            }
            SupervisorAction::SetAlarm(_) => self.interim = InterimDaemonPhase::Due,
            SupervisorAction::StartInterim(_) => {
                let is_connection_taken = self.daemon.as_ref().is_some_and(|daemon| daemon.has_connection);
                self.require(
                    ONE_DAEMON,
                    !is_connection_taken && !self.is_claimed() && !self.interim.is_running(),
                );
                self.interim = InterimDaemonPhase::Starting;
            }
            SupervisorAction::DismissInterim => self.interim = InterimDaemonPhase::Leaving,
            SupervisorAction::Announce | SupervisorAction::AnnounceInterim => {
                self.require(NO_UNMOUNT, !self.has_lost_mountpoint());
                self.require(NO_UNMOUNT, action == SupervisorAction::Announce || !self.has_predecessor);
                self.was_live = true;
                self.has_predecessor &= self.state.is_on_probation;
                self.is_unseen = false;
            }
            SupervisorAction::Confirm => self.has_predecessor = false,
            SupervisorAction::GiveBack => self.repeats_stop = true,
            SupervisorAction::Kill(_) => self.require(NO_KILL, false),
            SupervisorAction::ReadMailbox => {
                let is_new = self.is_waiting && self.mailbox == Mailbox::Requested(self.reloads);
                if is_new {
                    (self.mailbox, self.owes_answer) = (Mailbox::Taken(self.reloads), true);
                }
                return Some(SupervisorEvent::MailboxRead(is_new.then(|| self.options(self.reloads))));
            }
            SupervisorAction::TryOut(_) => self.has_trial = true,
            SupervisorAction::Answer(refusal) => self.answer(refusal.is_some()),
            SupervisorAction::HandOver => self.daemon.iter_mut().for_each(|daemon| daemon.is_leaving = true),
            SupervisorAction::Stop => {
                let is_asked = self.was_stopped && !self.has_heir && !self.is_claimed();
                self.require(NO_UNMOUNT, is_asked || self.has_lost_mountpoint());
                self.daemon.iter_mut().for_each(|daemon| daemon.is_leaving = true);
            }
            SupervisorAction::Reconnect => {
                let least_failures = if self.has_stand_in { 4 } else { 2 };
                self.require(NO_UNMOUNT, self.failed_starts >= least_failures && !self.has_predecessor);
                self.is_unseen = true;
            }
            SupervisorAction::Exit(exit) => {
                // `Unmounted` and `NotMounted` abort the connection. The other two leave it to another supervisor.
                let is_right = match exit {
                    SupervisorExitReason::Unmounted { unmounts } => {
                        let is_asked = self.is_unmounted || unmounts && self.was_stopped && !self.has_heir;
                        is_asked && !self.is_claimed() && !self.has_predecessor
                    }
                    SupervisorExitReason::NotMounted(_) => !self.was_live,
                    SupervisorExitReason::GivenBack(_) => {
                        self.has_predecessor
                            && !(self.state.serves_with_unconfirmed_takeover() && self.is_claimed())
                    }
                    SupervisorExitReason::TakenOver => self.is_claimed(),
                };
                self.require(NO_UNMOUNT, is_right);
                // A reload command that is still waiting notices the supervisor's exit, which counts as its answer.
                (self.has_exited, self.is_waiting) = (true, false);
            }
            _ => {}
        }
        None
    }

    fn answer(&mut self, is_refusal: bool) {
        let is_owed = std::mem::take(&mut self.owes_answer);
        self.require(ONE_ANSWER, is_owed);
        let Mailbox::Taken(number) = self.mailbox else { return };
        let has_them = self.daemon.as_ref().is_some_and(|daemon| daemon.options == self.options(number));
        self.require(if is_refusal { NO_CHANGE } else { ONE_ANSWER }, has_them != is_refusal);
        self.refused.extend(is_refusal.then(|| self.options(number)));
        (self.mailbox, self.is_waiting) = (Mailbox::Empty, false);
    }
}

impl Model for Supervision {
    type State = World;
    type Action = Move;

    /// A new mount, the mount of a daemon without a supervisor, and a take-over with and without probation.
    fn init_states(&self) -> Vec<World> {
        let starts = [(false, false, false), (true, false, false), (true, true, false), (true, true, true)];
        let worlds = |has_stand_in| {
            starts.map(|(was_live, has_predecessor, has_probation)| {
                World::new(was_live, has_predecessor, has_stand_in, has_probation)
            })
        };
        [worlds(false), worlds(true)].concat()
    }

    fn actions(&self, world: &World, moves: &mut Vec<Move>) {
        if world.has_exited || world.broken.is_some() {
            return;
        }
        // To keep the model small, a mount with a stand-in store gets few failures once a reload or a take-over has begun.
        let has_commands = world.reloads > 0 || world.successor != Successor::Absent;
        if world.has_stand_in && has_commands && world.failures > FEW_FAILURES {
            return;
        }
        // Further failures would come after the probation, and the initial states without a probation cover them.
        if world.has_probation && world.failures > FEW_FAILURES {
            return;
        }
        let daemon = world.daemon.as_ref();
        let may_fail = world.failures < FAILURES;
        let serves = daemon.is_some_and(|daemon| daemon.serves);
        let has_connection = daemon.is_some_and(|daemon| daemon.has_connection);
        let waits_for_turn = daemon.is_some_and(|daemon| daemon.has_opened && !has_connection && !serves);
        let is_leaving = serves && daemon.is_some_and(|it| it.is_leaving || world.is_unmounted);
        let most_reloads = if world.has_stand_in { 1 } else { RELOADS };
        let possible = [
            // A reload command may send its request even after the daemon that it found has died.
            (Move::Reload, world.was_live && !world.is_waiting && world.reloads < most_reloads),
            (Move::GiveUp, world.is_waiting),
            (Move::Signal, !world.was_signalled && !world.has_stand_in),
            (Move::DeliverSignal, world.has_signal),
            (Move::Stop, !world.was_stopped || world.repeats_stop),
            (Move::EndHeir, world.has_heir && !world.has_predecessor),
            (Move::EndPredecessor, world.has_predecessor && world.state.serves_with_unconfirmed_takeover()),
            (Move::PassProbation, world.state.serves_with_unconfirmed_takeover()),
            (Move::Unmount, world.was_live && !world.is_unmounted),
            (Move::Ready, has_connection && !serves),
            (Move::Open, daemon.is_some_and(|daemon| !daemon.has_opened)),
            (Move::Release, is_leaving && has_connection && world.has_stand_in),
            (Move::Leave, is_leaving),
            (Move::FailDrive, daemon.is_some() && may_fail && world.has_stand_in),
            (Move::WaitForDisk, daemon.is_some() && !(serves && has_connection)),
            (Move::Alarm, world.state.interim == InterimDaemonPhase::Due),
            (Move::InterimReady, world.interim == InterimDaemonPhase::Starting),
            (Move::EndInterim, world.interim.is_running()),
            (Move::Die { is_killed: false }, daemon.is_some() && may_fail),
            (Move::Die { is_killed: true }, daemon.is_some() && may_fail),
            (Move::Freeze, daemon.is_some() && may_fail && !waits_for_turn),
            (Move::EndTrial { passes: true }, world.has_trial),
            (Move::EndTrial { passes: false }, world.has_trial && may_fail),
            (Move::Look, daemon.is_none()),
            (
                Move::Succeed(Successor::Waiting),
                world.successor == Successor::Absent && serves && !world.interim.is_running(),
            ),
            (Move::Succeed(Successor::Starting), world.successor == Successor::Waiting && !has_connection),
            (Move::Succeed(Successor::Serving), world.successor == Successor::Starting),
            (
                Move::Succeed(Successor::Failed),
                matches!(world.successor, Successor::Waiting | Successor::Starting),
            ),
        ];
        moves.extend(possible.into_iter().filter_map(|(next, is_possible)| is_possible.then_some(next)));
    }

    fn next_state(&self, last: &World, next: Move) -> Option<World> {
        let mut world = last.clone();
        match next {
            Move::Reload => {
                world.reloads += 1;
                (world.mailbox, world.is_waiting, world.has_signal) =
                    (Mailbox::Requested(world.reloads), true, true);
            }
            Move::GiveUp => world.is_waiting = false,
            Move::Signal => (world.was_signalled, world.has_signal) = (true, true),
            Move::DeliverSignal => {
                world.has_signal = false;
                self.tell(&mut world, SupervisorEvent::Asked);
            }
            Move::Stop => {
                world.was_stopped = true;
                world.repeats_stop = false;
                let has_heir = world.has_heir || world.is_claimed();
                self.tell(&mut world, SupervisorEvent::Stop { has_heir });
            }
            Move::EndHeir => world.has_heir = false,
            Move::EndPredecessor => (world.has_predecessor, world.has_heir) = (false, false),
            Move::PassProbation => self.tell(&mut world, SupervisorEvent::ProbationOver),
            Move::Open => {
                world.daemon.as_mut()?.has_opened = true;
                self.tell(&mut world, SupervisorEvent::Opened);
            }
            Move::Release => {
                world.daemon.as_mut()?.has_connection = false;
                self.tell(&mut world, SupervisorEvent::Released);
            }
            Move::FailDrive => {
                world.has_failed_drive = true;
                self.tell(&mut world, SupervisorEvent::Outage(String::new()));
                self.end_daemon(&mut world, false, true);
            }
            Move::WaitForDisk => {
                let daemon = world.daemon.as_ref()?;
                let waits_for_turn = daemon.has_opened && !daemon.has_connection && !daemon.serves;
                let frozen =
                    SupervisorEvent::Frozen { has_let_go: daemon.serves, waits_for_disk: !waits_for_turn };
                self.tell(&mut world, frozen);
            }
            Move::Alarm => {
                world.interim = InterimDaemonPhase::Impossible;
                let is_free = !world.is_claimed();
                self.tell(&mut world, SupervisorEvent::Alarm { is_free });
            }
            Move::InterimReady => {
                world.interim = InterimDaemonPhase::Serving;
                let has_lost_mountpoint = world.has_lost_mountpoint();
                self.tell(&mut world, SupervisorEvent::InterimReady { has_lost_mountpoint });
            }
            Move::EndInterim => {
                world.interim = if world.interim == InterimDaemonPhase::Starting {
                    InterimDaemonPhase::Impossible
                } else {
                    InterimDaemonPhase::None
                };
                self.tell(&mut world, SupervisorEvent::InterimEnded);
            }
            Move::Unmount => world.is_unmounted = true,
            Move::Ready => {
                (world.daemon.as_mut()?.serves, world.failed_starts) = (true, 0);
                let has_lost_mountpoint = world.has_lost_mountpoint();
                self.tell(&mut world, SupervisorEvent::Ready { has_lost_mountpoint });
            }
            Move::Leave => self.end_daemon(&mut world, true, false),
            Move::Die { is_killed } => self.end_daemon(&mut world, false, is_killed),
            Move::Freeze => {
                let actions = self.decide(
                    &mut world.state,
                    SupervisorEvent::Frozen { has_let_go: false, waits_for_disk: false },
                );
                assert!(matches!(actions[..], [SupervisorAction::Kill(_)]), "{actions:?}");
                self.end_daemon(&mut world, false, true);
            }
            Move::EndTrial { passes } => {
                world.has_trial = false;
                world.failures += u8::from(!passes);
                world.may_apply_tenants |= passes;
                self.tell(&mut world, SupervisorEvent::TrialEnded((!passes).then(String::new)));
            }
            Move::Look => {
                let look = PolledMountState {
                    is_claimed: world.is_claimed(),
                    is_taken: world.successor == Successor::Serving,
                    has_recalled: world.repeats_stop && world.has_heir,
                    is_unmounted: world.is_unmounted && !world.is_unseen,
                    has_lost_mountpoint: world.has_lost_mountpoint(),
                    is_awaited: world.is_awaited(),
                    is_due: true,
                };
                self.tell(&mut world, SupervisorEvent::Polled(look));
            }
            Move::Succeed(successor) => {
                world.successor = successor;
                world
                    .daemon
                    .iter_mut()
                    .for_each(|daemon| daemon.is_leaving |= successor == Successor::Waiting);
            }
        }
        world.require(ONE_ANSWER, !(world.is_waiting && world.is_at_rest()));
        world.require(NO_WAIT, !world.leaves_calls_waiting());
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_DAEMON, |_, world: &World| world.broken != Some(ONE_DAEMON)),
            Property::always(ONE_ANSWER, |_, world: &World| world.broken != Some(ONE_ANSWER)),
            Property::always(NO_CHANGE, |_, world: &World| world.broken != Some(NO_CHANGE)),
            Property::always(NO_UNMOUNT, |_, world: &World| world.broken != Some(NO_UNMOUNT)),
            Property::always(NO_WAIT, |_, world: &World| world.broken != Some(NO_WAIT)),
            Property::always(STAND_IN, |_, world: &World| world.broken != Some(STAND_IN)),
            Property::always(GIVE_BACK, |_, world: &World| world.broken != Some(GIVE_BACK)),
            Property::always(NO_KILL, |_, world: &World| world.broken != Some(NO_KILL)),
            Property::sometimes("a rollback gives the mount back", |_, world: &World| {
                world.has_heir
                    && world.repeats_stop
                    && world.has_exited
                    && world.successor == Successor::Serving
            }),
            Property::sometimes("a reload follows a refused one", |_, world: &World| {
                world.refused == [world.options(1)] && world.state.options == world.options(2)
            }),
            Property::sometimes("the mount is kept after a failed take-over", |_, world: &World| {
                world.successor == Successor::Failed && world.is_at_rest()
            }),
        ]
    }
}

#[test]
fn the_supervisor_keeps_its_rules_in_every_order() {
    let checker = Supervision(None).checker().spawn_bfs().join();
    eprintln!("{} states", checker.unique_state_count());
    checker.assert_properties();
}

#[test]
fn planted_faults_are_found() {
    for (fault, rule) in [
        (Fault::IgnoresClaim, ONE_DAEMON),
        (Fault::ForgetsSignal, ONE_ANSWER),
        (Fault::AnswersTwice, ONE_ANSWER),
        (Fault::AdoptsEarly, NO_CHANGE),
        (Fault::AlwaysAppliesTenants, NO_CHANGE),
        (Fault::EndsWithDaemon, NO_UNMOUNT),
        (Fault::KeepsFailedTakeOver, NO_UNMOUNT),
        (Fault::TrustsEarly, GIVE_BACK),
        (Fault::IgnoresLostPredecessor, NO_UNMOUNT),
        (Fault::IgnoresHeir, NO_UNMOUNT),
        (Fault::ForgetsInterim, ONE_DAEMON),
        (Fault::IgnoresRelease, NO_WAIT),
        (Fault::ForgetsOutage, STAND_IN),
        (Fault::IgnoresDisk, NO_KILL),
        (Fault::IgnoresLostPlace, NO_UNMOUNT),
    ] {
        let found = stateright::HasDiscoveries::AnyOf([rule].into());
        let checker = Supervision(Some(fault)).checker().finish_when(found).spawn_bfs().join();
        assert!(checker.discovery(rule).is_some(), "{fault:?} does not break the rule: {rule}");
    }
}
