//! A supervisor's decisions. [`SupervisorState::step`] makes no system call and reads no clock, so `model.rs` can check it.
//!
//! A daemon that dies is replaced, after a pause that grows with the deaths in a row. If no daemon will start, programs'
//! calls fail. A serving daemon is asked to release the mount only after the new program has passed its self-check.
//!
//! A take-over is on *probation* until its first daemon serves, or with `--probation` until that has served for a time. If the
//! daemon dies meanwhile, the old supervisor gets the mount back.
//!
//! With `--max-wait`, a daemon opens its store before it takes the connection, and releases the connection before it closes
//! the store. If no daemon has the connection for that long, an *interim* daemon serves a stand-in on it.

use std::ffi::OsString;
use std::mem::{replace, take};
use std::time::Duration;

use super::serving::{
    DRIVE_RETRY_PAUSE, StandInConditions, StoreOrStandIn, StoreUnavailableCause, choose_store_or_stand_in,
};
use crate::channels::launch::{DriveOutage, START_FAILURE_CAUSE_PREFIX};

/// The pause before a restart after the second death in a row. Each further death doubles it.
const FIRST_RESTART_PAUSE: Duration = Duration::from_millis(100);
const MAX_RESTART_PAUSE: Duration = Duration::from_secs(10);
/// If a daemon has served for this long, its death counts as the first in a row again.
const UPTIME_TO_RESET_DEATH_COUNT: Duration = Duration::from_secs(60);
/// How long a drive stays unused after its second outage in a row. Later outages double this, as reuse needs a scan.
const FIRST_PAUSE_AFTER_DRIVE_OUTAGE: Duration = Duration::from_secs(5);
const MAX_PAUSE_AFTER_DRIVE_OUTAGE: Duration = Duration::from_secs(600);
/// If a daemon has served for this long, the drive's next outage counts as the first in a row again.
const UPTIME_TO_RESET_OUTAGE_PAUSE: Duration = Duration::from_secs(3600);
/// After this many failed starts in a row, programs' calls fail. The second start uses the supervisor's own executable.
const FAILED_STARTS_BEFORE_CALLS_FAIL: u32 = 2;
/// The extra failed starts that are allowed if the daemon was killed, as for lack of memory, or had a reload's new options.
const MAX_EXCUSED_FAILED_STARTS: u32 = 2;
/// How often a supervisor without a daemon checks whether the mount still exists, or another supervisor is taking it over.
pub(super) const POLL_INTERVAL_WITHOUT_DAEMON: Duration = Duration::from_millis(100);

/// The options of a mount or of a reload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct SupervisedMountOptions {
    /// The daemon's arguments, which begin with `mount STORE MOUNTPOINT`.
    pub(crate) argv: Vec<OsString>,
    pub(crate) watchdog: Option<Duration>,
    pub(crate) max_wait: Option<Duration>,
    pub(crate) probation: Option<Duration>,
    /// The mount has `--serve-without-drive`, and `--require-drive` names a drive.
    pub(crate) may_lack_drive: bool,
}

impl SupervisedMountOptions {
    fn allows_stand_in_for(&self, obstacle: StoreUnavailableCause) -> bool {
        let bounds_wait = self.max_wait.is_some();
        let situation = StandInConditions {
            may_lack_drive: self.may_lack_drive,
            bounds_wait,
            ..StandInConditions::default()
        };
        choose_store_or_stand_in(situation, obstacle) == StoreOrStandIn::StandIn
    }
}

/// An input to the supervisor's state machine, such as a signal, a daemon's report or the result of an action.
pub(super) enum SupervisorEvent {
    /// A signal asks the supervisor to end. It is repeated after [`SupervisorAction::GiveBack`]. `has_heir` says that another
    /// supervisor is taking the mount over, or may take it back.
    Stop {
        has_heir: bool,
    },
    /// A signal asks for a new daemon.
    Asked,
    /// The result of [`SupervisorAction::ReadMailbox`]: the options of a reload, if one waits.
    MailboxRead(Option<SupervisedMountOptions>),
    /// The result of [`SupervisorAction::TryOut`]: the self-check's error, if any. It is dropped if the daemon ends first.
    TrialEnded(Option<String>),
    /// The daemon has opened its store, and asks for the connection.
    Opened,
    /// The daemon has released the connection, and closes its store.
    Released,
    /// The daemon says why its drive cannot serve.
    Outage(String),
    /// It is time to start a temporary daemon. `is_free`: the connection lives, and no other supervisor claims it.
    Alarm {
        is_free: bool,
    },
    /// The temporary daemon that serves while the store opens is ready. See [`SupervisorEvent::Ready`] for the field.
    InterimReady {
        has_lost_mountpoint: bool,
    },
    InterimEnded,
    /// The daemon can serve. If `has_lost_mountpoint`, the dead mount that it was to replace has been unmounted.
    Ready {
        has_lost_mountpoint: bool,
    },
    /// The daemon has served for the time of `--probation`, or the mount can no longer go back to its old supervisor.
    ProbationOver,
    /// The daemon has been silent for the watchdog's limit.
    Frozen {
        has_let_go: bool,
        waits_for_disk: bool,
    },
    /// The daemon is gone.
    Ended(DaemonEnd),
    /// The supervisor has no daemon, and has checked the mount, other supervisors' claims to it, and the pending reload.
    Polled(PolledMountState),
}

/// How a daemon has ended.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct DaemonEnd {
    /// How long the daemon has served, or `None` if it never did.
    pub(super) served: Option<Duration>,
    /// The daemon has ended cleanly: it has released the mount, or closed the store after an unmount.
    pub(super) is_in_order: bool,
    /// A signal has made the daemon unmount. Programs may still use the connection, but it has no mountpoint any more.
    pub(super) has_unmounted: bool,
    pub(super) was_killed: bool,
    /// Whether `cause` is a sentence of the daemon or the watchdog, and not just an exit status.
    pub(super) is_explained: bool,
    pub(super) cause: String,
}

/// What a supervisor without a daemon finds when it checks the mount, other supervisors' claims and the pending reload.
pub(super) struct PolledMountState {
    /// Another supervisor is taking the mount over, or has taken it and still runs.
    pub(super) is_claimed: bool,
    /// This supervisor has asked its predecessor to take the mount back, and so stays until that has succeeded.
    pub(super) has_recalled: bool,
    /// Another supervisor's daemon has served the mount.
    pub(super) is_taken: bool,
    /// No namespace has the mount any more, and no program has one of its files open.
    pub(super) is_unmounted: bool,
    /// The next daemon gets a new connection, but the dead mount that it would replace has been unmounted.
    pub(super) has_lost_mountpoint: bool,
    /// The command that asked for the last reload is still waiting for its answer.
    pub(super) is_awaited: bool,
    /// The time of the last [`SupervisorAction::Wait`] has passed.
    pub(super) is_due: bool,
}

/// What a supervisor must do.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum SupervisorAction {
    Start(DaemonStartPlan),
    /// Lets the daemon take the connection.
    GiveTurn,
    SetAlarm(Duration),
    StartInterim(DaemonStartPlan),
    /// Attaches the mount at its mountpoint and reports it live, while an interim daemon serves until the store is open.
    AnnounceInterim,
    /// Asks the interim daemon, which has served while the store was opened, to release the connection.
    DismissInterim,
    /// Attaches the mount at its mountpoint, and reports to the mount command and the service manager that it is live.
    Announce,
    /// Tells the old supervisor that the take-over has succeeded.
    Confirm,
    /// Sets how long the daemon may be unresponsive before the watchdog fires.
    Watch(Option<Duration>),
    ReadMailbox,
    /// Runs the installed program's self-check with these options, to see whether it could serve the mount.
    TryOut(SupervisedMountOptions),
    /// Asks the daemon to release the mount.
    HandOver,
    /// Reports why the daemon is not asked to release the mount.
    Decline(String),
    /// Answers a reload, with `None` for success and otherwise with the reason for its failure.
    Answer(Option<String>),
    /// Tells the daemon, if there is one, and the service manager that the mount is ending.
    Stop,
    /// Keeps serving, asks the previous supervisor to take the mount back, and schedules another `SupervisorEvent::Stop`.
    GiveBack,
    /// Kills the daemon to release a drive that has this fault. The daemon could not close the store on such a drive.
    LetDriveGo(String),
    /// Kills a frozen daemon. The text completes the log message "the daemon has ...", as in "not answered".
    Kill(&'static str),
    /// Restarts the watchdog's timer instead of killing the daemon.
    RestartWatchdog,
    /// Keeps the mount that another supervisor has failed to take over.
    Resume,
    /// Replaces the FUSE connection, which fails all waiting calls. The dead mount stays until the new one replaces it.
    Reconnect,
    /// Reports that the daemon has died or did not start, with the cause and the pause before the next one.
    ReportDeath(&'static str, String, Duration),
    Wait(Duration),
    /// Ends the interim daemon, if there is one, and then the supervisor.
    Exit(SupervisorExitReason),
}

/// How to start a daemon.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct DaemonStartPlan {
    pub(super) options: SupervisedMountOptions,
    pub(super) applies_tenants: bool,
    /// The installed program has failed to start, so the supervisor's own is used, which has served before.
    pub(super) is_own_program: bool,
    /// Set if the drive has failed, so that the daemon is to serve a stand-in store without touching the drive.
    pub(super) outage: Option<DriveOutage>,
}

/// Why a supervisor ends.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum SupervisorExitReason {
    /// The mount has been unmounted, or must be now because of a signal.
    Unmounted {
        unmounts: bool,
    },
    /// The first daemon did not start.
    NotMounted(String),
    /// The first daemon of a take-over did not outlast its probation, so the old supervisor keeps the mount.
    GivenBack(String),
    TakenOver,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) enum DaemonPhase {
    #[default]
    Starting,
    Serving,
    /// The daemon is gone, and the next poll of the mount's state decides what follows.
    Ended(DaemonEnd),
    /// The daemon is gone, and another supervisor is starting its own.
    StandingBy(DaemonEnd),
    /// The next daemon is not due yet.
    Pausing,
}

/// Whether the daemon lacks the FUSE connection, has asked for it, or has it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum DaemonConnectionAccess {
    #[default]
    Without,
    Asked,
    Granted,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) enum InterimDaemonPhase {
    #[default]
    None,
    /// The interim daemon starts when the time of [`SupervisorAction::SetAlarm`] has passed.
    Due,
    Starting,
    Serving,
    Leaving,
    /// The interim daemon, which was to serve until the store is open, could not start. So calls wait for the store.
    Impossible,
}

impl InterimDaemonPhase {
    pub(super) fn is_running(self) -> bool {
        matches!(
            self,
            InterimDaemonPhase::Starting | InterimDaemonPhase::Serving | InterimDaemonPhase::Leaving
        )
    }
}

/// The progress of a reload that has not been answered yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) enum ReloadProgress {
    #[default]
    None,
    /// The next daemon gets these options.
    Proposed(SupervisedMountOptions),
    /// The daemon that is starting has these options. They come into force once it serves.
    Starting(SupervisedMountOptions),
    /// The reload's daemon did not start. The command gets this reason once the next daemon serves, or has failed too.
    Failed(String),
}

/// All that a supervisor remembers for its decisions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct SupervisorState {
    pub(super) phase: DaemonPhase,
    pub(super) turn: DaemonConnectionAccess,
    pub(super) interim: InterimDaemonPhase,
    /// The drive's outage, if any. While this is set, the next daemon serves a stand-in store.
    pub(super) outage: Option<DriveOutage>,
    /// The options in force.
    pub(super) options: SupervisedMountOptions,
    pub(super) reload: ReloadProgress,
    /// The mount has been live at least once.
    pub(super) has_served: bool,
    /// The mount is being taken over, and its old supervisor resumes if this one exits.
    pub(super) is_on_probation: bool,
    pub(super) is_stopping: bool,
    /// The supervisor was told to stop, and exits as soon as another supervisor has the mount.
    pub(super) is_giving_back: bool,
    /// A signal has asked for a new daemon, and the mailbox has not been read since.
    pub(super) has_pending_signal: bool,
    pub(super) is_trying: bool,
    /// Whether the next daemon starts on request, as for a reload, rather than to replace one that died or failed.
    pub(super) is_next_requested: bool,
    /// How long the drive will stay unused after its next outage.
    pub(super) outage_pause: Duration,
    /// The number of daemons in a row that have died or failed to start.
    pub(super) deaths: u32,
    /// The number of daemons in a row that have ended before they served.
    pub(super) failed_starts: u32,
    /// The failed starts that were killed or had a reload's new options, up to [`MAX_EXCUSED_FAILED_STARTS`].
    pub(super) excused_starts: u32,
}

impl SupervisorState {
    /// Returns the initial state and actions. `has_served` says that the mount is taken over from an earlier daemon.
    pub(super) fn begin(
        options: SupervisedMountOptions,
        has_served: bool,
        is_on_probation: bool,
    ) -> (SupervisorState, Vec<SupervisorAction>) {
        let mut state = SupervisorState {
            options,
            has_served,
            is_on_probation,
            is_next_requested: true,
            ..SupervisorState::default()
        };
        let mut actions = vec![state.start_daemon()];
        actions.extend(state.advance_connection_transfer());
        (state, actions)
    }

    pub(super) fn has_daemon(&self) -> bool {
        matches!(self.phase, DaemonPhase::Starting | DaemonPhase::Serving)
    }

    /// Whether a daemon serves, but its take-over is not confirmed yet.
    pub(super) fn serves_with_unconfirmed_takeover(&self) -> bool {
        self.is_on_probation && self.phase == DaemonPhase::Serving
    }

    /// Advances the state by one event, and returns the actions in their order.
    pub(super) fn step(&mut self, event: SupervisorEvent) -> Vec<SupervisorAction> {
        self.has_pending_signal |= matches!(event, SupervisorEvent::Asked);
        let mut actions = match event {
            SupervisorEvent::Stop { has_heir } => self.on_stop_signal(has_heir),
            SupervisorEvent::Ready { has_lost_mountpoint: true } => self.on_stop_signal(false),
            SupervisorEvent::Opened => {
                self.turn = DaemonConnectionAccess::Asked;
                Vec::new()
            }
            SupervisorEvent::Released => {
                self.turn = DaemonConnectionAccess::Without;
                Vec::new()
            }
            SupervisorEvent::Outage(cause) => self.on_drive_outage(cause),
            SupervisorEvent::Alarm { is_free } => self.start_interim_daemon(is_free),
            SupervisorEvent::InterimReady { has_lost_mountpoint } => {
                self.on_interim_daemon_ready(has_lost_mountpoint)
            }
            SupervisorEvent::InterimEnded => {
                self.interim = if self.interim == InterimDaemonPhase::Starting {
                    InterimDaemonPhase::Impossible
                } else {
                    InterimDaemonPhase::None
                };
                Vec::new()
            }
            SupervisorEvent::Asked => Vec::new(),
            SupervisorEvent::MailboxRead(options) => self.on_new_daemon_request(options),
            SupervisorEvent::TrialEnded(refusal) => self.on_self_check_ended(refusal),
            // A stop came during the probation, so the daemon has already been asked to release the mount.
            SupervisorEvent::Ready { .. } if self.is_on_probation && self.is_stopping => Vec::new(),
            SupervisorEvent::Ready { .. } => self.on_daemon_ready(),
            SupervisorEvent::ProbationOver => self.end_probation(),
            SupervisorEvent::Frozen { has_let_go, waits_for_disk } => match self.phase {
                DaemonPhase::Serving if self.turn == DaemonConnectionAccess::Granted && !has_let_go => {
                    vec![SupervisorAction::Kill("not answered")]
                }
                _ if waits_for_disk || self.turn == DaemonConnectionAccess::Asked => {
                    vec![SupervisorAction::RestartWatchdog]
                }
                _ => vec![SupervisorAction::Kill("made no progress")],
            },
            SupervisorEvent::Ended(end) => self.on_daemon_ended(end),
            SupervisorEvent::Polled(look) => self.decide_without_daemon(&look),
        };
        // Defer a reload request while a daemon starts: it handles no signal yet, and its binary may have been replaced.
        if matches!(self.phase, DaemonPhase::Serving | DaemonPhase::Pausing)
            && take(&mut self.has_pending_signal)
        {
            actions.extend(self.answer_failed_reload().into_iter().chain([SupervisorAction::ReadMailbox]));
        }
        actions.extend(self.advance_connection_transfer());
        actions
    }

    fn on_stop_signal(&mut self, has_heir: bool) -> Vec<SupervisorAction> {
        if self.is_on_probation {
            self.is_stopping = true;
            // The hand-over signal ends a daemon that does not serve yet. Unlike SIGTERM, it never makes a daemon unmount.
            return vec![SupervisorAction::HandOver];
        }
        if has_heir && !self.is_stopping {
            self.is_giving_back = true;
            return vec![SupervisorAction::GiveBack];
        }
        self.is_stopping = true;
        vec![SupervisorAction::Stop]
    }

    fn end_probation(&mut self) -> Vec<SupervisorAction> {
        self.is_on_probation = false;
        // After probation, exiting no longer returns the mount to the old supervisor, so restart a stop in progress.
        let stop = if take(&mut self.is_stopping) { self.on_stop_signal(true) } else { Vec::new() };
        [SupervisorAction::Confirm].into_iter().chain(stop).collect()
    }

    fn on_drive_outage(&mut self, cause: String) -> Vec<SupervisorAction> {
        self.outage = Some(DriveOutage { cause: cause.clone(), pause: Duration::ZERO });
        vec![SupervisorAction::LetDriveGo(cause)]
    }

    /// The options of the daemon that is starting, or else of the next one.
    fn next_daemon_options(&self) -> &SupervisedMountOptions {
        match &self.reload {
            ReloadProgress::Proposed(options) | ReloadProgress::Starting(options) => options,
            _ => &self.options,
        }
    }

    /// Takes the next step in passing the FUSE connection between the store's daemon and the temporary interim daemon.
    fn advance_connection_transfer(&mut self) -> Option<SupervisorAction> {
        let is_unserved = self.turn == DaemonConnectionAccess::Without
            && !self.is_stopping
            && !self.has_given_up_on_connection();
        let needs_interim =
            is_unserved && self.next_daemon_options().allows_stand_in_for(StoreUnavailableCause::Opening);
        match (self.interim, needs_interim) {
            (InterimDaemonPhase::None, true) => {
                self.interim = InterimDaemonPhase::Due;
                return self.next_daemon_options().max_wait.map(SupervisorAction::SetAlarm);
            }
            (InterimDaemonPhase::Serving, false) => {
                self.interim = InterimDaemonPhase::Leaving;
                return Some(SupervisorAction::DismissInterim);
            }
            (InterimDaemonPhase::Due | InterimDaemonPhase::Impossible, false) => {
                self.interim = InterimDaemonPhase::None
            }
            _ => {}
        }
        if self.turn != DaemonConnectionAccess::Asked || self.interim.is_running() || self.is_stopping {
            return None;
        }
        self.turn = DaemonConnectionAccess::Granted;
        Some(SupervisorAction::GiveTurn)
    }

    fn start_interim_daemon(&mut self, is_free: bool) -> Vec<SupervisorAction> {
        if !is_free {
            self.interim = InterimDaemonPhase::Impossible;
            return Vec::new();
        }
        self.interim = InterimDaemonPhase::Starting;
        // A reload's new tenants file takes effect only in the real store's daemon, so the temporary one must not apply it.
        let start = DaemonStartPlan {
            options: self.next_daemon_options().clone(),
            applies_tenants: !self.has_served,
            is_own_program: self.should_use_supervisors_binary(),
            outage: None,
        };
        vec![SupervisorAction::StartInterim(start)]
    }

    fn on_interim_daemon_ready(&mut self, has_lost_mountpoint: bool) -> Vec<SupervisorAction> {
        self.interim = InterimDaemonPhase::Serving;
        if has_lost_mountpoint {
            return self.on_stop_signal(false);
        }
        // In a take-over, do not announce readiness before the store is open, so that the old supervisor stays.
        if self.is_on_probation || self.is_stopping {
            return Vec::new();
        }
        self.has_served = true;
        vec![SupervisorAction::AnnounceInterim]
    }

    /// Whether so many starts have failed in a row that programs should no longer wait for the store.
    fn has_too_many_failed_starts(&self) -> bool {
        self.failed_starts >= FAILED_STARTS_BEFORE_CALLS_FAIL + self.excused_starts
    }

    /// Whether enough daemon starts have failed to end the FUSE connection. If allowed, two with a stand-in come first.
    fn has_given_up_on_connection(&self) -> bool {
        let of_stand_ins = if self.options.allows_stand_in_for(StoreUnavailableCause::Refused) {
            FAILED_STARTS_BEFORE_CALLS_FAIL
        } else {
            0
        };
        self.failed_starts >= FAILED_STARTS_BEFORE_CALLS_FAIL + self.excused_starts + of_stand_ins
    }

    fn should_use_supervisors_binary(&self) -> bool {
        !self.failed_starts.is_multiple_of(2)
    }

    fn on_new_daemon_request(&mut self, options: Option<SupervisedMountOptions>) -> Vec<SupervisorAction> {
        self.reload = options.map_or(take(&mut self.reload), ReloadProgress::Proposed);
        match &self.reload {
            // A signal during the pause ends the pause, since it suggests that somebody has mended the fault.
            _ if self.phase == DaemonPhase::Pausing => vec![SupervisorAction::Wait(Duration::ZERO)],
            // Requests that come during the new program's self-check share its result.
            _ if replace(&mut self.is_trying, true) => Vec::new(),
            ReloadProgress::Proposed(options) => vec![SupervisorAction::TryOut(options.clone())],
            _ => vec![SupervisorAction::TryOut(self.options.clone())],
        }
    }

    fn on_self_check_ended(&mut self, refusal: Option<String>) -> Vec<SupervisorAction> {
        self.is_trying = false;
        let Some(why) = refusal else {
            self.is_next_requested = true;
            return vec![SupervisorAction::HandOver];
        };
        let answer = SupervisorAction::Answer(Some(format!("the old daemon goes on: {why}")));
        let answer = (take(&mut self.reload) != ReloadProgress::None).then_some(answer);
        [SupervisorAction::Decline(why)].into_iter().chain(answer).collect()
    }

    fn on_daemon_ready(&mut self) -> Vec<SupervisorAction> {
        (self.phase, self.has_served) = (DaemonPhase::Serving, true);
        self.is_on_probation &= self.options.probation.is_some();
        (self.failed_starts, self.excused_starts) = (0, 0);
        match take(&mut self.reload) {
            ReloadProgress::Starting(options) => {
                self.options = options;
                vec![
                    SupervisorAction::Watch(self.options.watchdog),
                    SupervisorAction::Announce,
                    SupervisorAction::Answer(None),
                ]
            }
            ReloadProgress::Failed(why) => {
                vec![SupervisorAction::Announce, SupervisorAction::Answer(Some(why))]
            }
            _ => vec![SupervisorAction::Announce],
        }
    }

    fn on_daemon_ended(&mut self, end: DaemonEnd) -> Vec<SupervisorAction> {
        self.turn = DaemonConnectionAccess::Without;
        // A daemon that leaves in order, as for a reload or an unmount, has not failed its probation.
        let has_passed = self.serves_with_unconfirmed_takeover() && end.is_in_order && !self.is_stopping;
        let confirmation = if has_passed { self.end_probation() } else { Vec::new() };
        self.is_stopping |= end.has_unmounted;
        if self.is_on_probation {
            return vec![SupervisorAction::Exit(SupervisorExitReason::GivenBack(end.cause))];
        }
        let answer = self.answer_failed_reload();
        let is_reload = matches!(self.reload, ReloadProgress::Starting(_));
        if is_reload {
            let why = format!("the new daemon did not start, so the old options stay: {}", end.cause);
            self.reload = ReloadProgress::Failed(why);
        }
        if end.served.is_none() {
            self.failed_starts = self.failed_starts.saturating_add(1);
            self.excused_starts =
                MAX_EXCUSED_FAILED_STARTS.min(self.excused_starts + u32::from(end.was_killed || is_reload));
        }
        (self.phase, self.is_trying) = (DaemonPhase::Ended(end), false);
        confirmation.into_iter().chain(answer).chain([SupervisorAction::Wait(Duration::ZERO)]).collect()
    }

    fn answer_failed_reload(&mut self) -> Option<SupervisorAction> {
        let ReloadProgress::Failed(why) = self.reload.clone() else { return None };
        self.reload = ReloadProgress::None;
        Some(SupervisorAction::Answer(Some(why)))
    }

    fn decide_without_daemon(&mut self, look: &PolledMountState) -> Vec<SupervisorAction> {
        // The interim daemon may be answering FUSE_INIT, and the next daemon must be told of that reply.
        if self.interim == InterimDaemonPhase::Starting {
            return vec![SupervisorAction::Wait(POLL_INTERVAL_WITHOUT_DAEMON)];
        }
        let is_over = self.is_stopping || self.has_served && look.is_unmounted;
        let is_taken = look.is_taken
            || look.is_claimed && (self.is_stopping || self.is_giving_back && !look.has_recalled);
        vec![match self.phase.clone() {
            DaemonPhase::Ended(_) | DaemonPhase::StandingBy(_) if is_taken => {
                SupervisorAction::Exit(SupervisorExitReason::TakenOver)
            }
            DaemonPhase::Ended(end) | DaemonPhase::StandingBy(end) if look.is_claimed => {
                self.phase = DaemonPhase::StandingBy(end);
                SupervisorAction::Wait(POLL_INTERVAL_WITHOUT_DAEMON)
            }
            DaemonPhase::StandingBy(end) => {
                self.phase = DaemonPhase::Ended(end);
                SupervisorAction::Resume
            }
            _ if is_over || look.has_lost_mountpoint => {
                SupervisorAction::Exit(SupervisorExitReason::Unmounted { unmounts: self.is_stopping })
            }
            DaemonPhase::Ended(end) if !self.has_served && self.outage.is_none() => {
                let what = if end.is_explained { "" } else { "the daemon died: " };
                SupervisorAction::Exit(SupervisorExitReason::NotMounted(format!("{what}{}", end.cause)))
            }
            DaemonPhase::Ended(end) => return self.begin_restart_pause(end),
            _ if look.is_due => self.start_daemon_unless_stand_in_serves(look.is_awaited),
            _ => return Vec::new(),
        }]
    }

    fn begin_restart_pause(&mut self, end: DaemonEnd) -> Vec<SupervisorAction> {
        self.phase = DaemonPhase::Pausing;
        self.deaths = match end.served {
            Some(_) if end.is_in_order || self.outage.is_some() => 0,
            Some(served) if served >= UPTIME_TO_RESET_DEATH_COUNT => 1,
            _ => self.deaths.saturating_add(1),
        };
        if end.served >= Some(UPTIME_TO_RESET_OUTAGE_PAUSE) {
            self.outage_pause = Duration::ZERO;
        }
        if let Some(outage) = &mut self.outage {
            outage.pause = self.outage_pause;
            self.outage_pause =
                (2 * outage.pause).clamp(FIRST_PAUSE_AFTER_DRIVE_OUTAGE, MAX_PAUSE_AFTER_DRIVE_OUTAGE);
        }
        let pause = restart_pause_after(self.deaths);
        let what = end.served.map_or("did not start", |_| "died");
        if self.has_too_many_failed_starts() {
            let cause = format!("{START_FAILURE_CAUSE_PREFIX}{}", end.cause);
            self.outage.get_or_insert(DriveOutage { cause, pause: DRIVE_RETRY_PAUSE });
        }
        let complaint = (self.deaths > 0).then_some(SupervisorAction::ReportDeath(what, end.cause, pause));
        let reconnect = self.has_given_up_on_connection().then_some(SupervisorAction::Reconnect);
        complaint.into_iter().chain(reconnect).chain([SupervisorAction::Wait(pause)]).collect()
    }

    /// Starts the next daemon, unless that would take the connection from an interim daemon.
    fn start_daemon_unless_stand_in_serves(&mut self, is_awaited: bool) -> SupervisorAction {
        // Cancel a proposed reload if the command that asked for it has stopped waiting for the answer.
        if matches!(self.reload, ReloadProgress::Proposed(_)) && !is_awaited {
            self.reload = ReloadProgress::None;
            self.is_next_requested = false;
        }
        if self.interim.is_running() && self.next_daemon_options().max_wait.is_none() {
            return SupervisorAction::Wait(POLL_INTERVAL_WITHOUT_DAEMON);
        }
        self.start_daemon()
    }

    fn start_daemon(&mut self) -> SupervisorAction {
        let options = self.next_daemon_options().clone();
        let is_reload = matches!(self.reload, ReloadProgress::Proposed(_));
        if is_reload {
            self.reload = ReloadProgress::Starting(options.clone());
        }
        self.phase = DaemonPhase::Starting;
        self.turn = if options.max_wait.is_some() {
            DaemonConnectionAccess::Without
        } else {
            DaemonConnectionAccess::Granted
        };
        if self.interim == InterimDaemonPhase::Impossible {
            self.interim = InterimDaemonPhase::None;
        }
        SupervisorAction::Start(DaemonStartPlan {
            applies_tenants: take(&mut self.is_next_requested) || is_reload,
            is_own_program: self.should_use_supervisors_binary() && !is_reload,
            outage: self.outage.take().filter(|_| options.allows_stand_in_for(StoreUnavailableCause::Drive)),
            options,
        })
    }
}

/// The pause before a restart after this many deaths in a row. There is none after the first death.
fn restart_pause_after(deaths: u32) -> Duration {
    match deaths.checked_sub(2) {
        None => Duration::ZERO,
        Some(more) => FIRST_RESTART_PAUSE.saturating_mul(1 << more.min(16)).min(MAX_RESTART_PAUSE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_outages_back_off_until_the_drive_has_been_steady() {
        let mut state = SupervisorState::default();
        let pauses = [9, 9, 9, 9, 9, 9, 9, 9, 9, 9, 3600, 9].map(|seconds| {
            state.on_drive_outage(String::new());
            state.begin_restart_pause(DaemonEnd {
                served: Some(Duration::from_secs(seconds)),
                is_in_order: false,
                has_unmounted: false,
                was_killed: true,
                is_explained: true,
                cause: String::new(),
            });
            state.outage.take().unwrap().pause.as_secs()
        });
        assert_eq!(pauses, [0, 5, 10, 20, 40, 80, 160, 320, 600, 600, 0, 5]);
    }

    #[test]
    fn pauses_grow_and_end() {
        let pauses =
            [0, 1, 2, 3, 4, 7, 8, 100, u32::MAX].map(|deaths| restart_pause_after(deaths).as_millis());
        assert_eq!(pauses, [0, 0, 100, 200, 400, 3200, 6400, 10_000, 10_000]);
    }
}
