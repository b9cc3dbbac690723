//! What a supervisor decides. [`State::step`] makes no system call and reads no clock, so `model.rs` can try it in every order.
//!
//! A daemon that dies is followed by another one, the later the more of them have died in a row. While none starts, what programs
//! ask fails. A daemon that serves is asked to make way only for one whose program has shown that it could serve.

use std::ffi::OsString;
use std::mem::{replace, take};
use std::time::Duration;

/// How long to wait before the start that follows a second death in a row; each further one doubles it.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LAST_PAUSE: Duration = Duration::from_secs(10);
/// A daemon that has served for so long ends a row of deaths.
const SERVED_WELL: Duration = Duration::from_secs(60);
/// So many starts in a row may fail before programs are not left waiting for the next one: the second is of the program that served last.
const PATIENT_STARTS: u32 = 2;
/// So many more may fail if they were killed, as for memory, or had the options of a reload: the next one may well succeed.
const EXCUSED_STARTS: u32 = 2;
/// How often a supervisor without a daemon looks at the mount and at its offer.
pub(super) const LOOK_PAUSE: Duration = Duration::from_millis(100);

/// The options of a mount or of a reload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Options {
    /// The daemon's arguments, which begin with `mount STORE MOUNTPOINT`.
    pub(crate) argv: Vec<OsString>,
    pub(crate) watchdog: Option<Duration>,
}

/// What happens to a supervisor.
pub(super) enum Event {
    /// A signal asks for an unmount.
    Stop,
    /// A signal asks for a new daemon.
    Asked,
    /// The result of [`Action::ReadMailbox`]: the options of a reload, if one waits.
    Mail(Option<Options>),
    /// The result of [`Action::TryOut`]: why the installed program could not serve, if so. It is lost if the daemon ends first.
    Tried(Option<String>),
    /// The daemon can serve. If `has_lost_place`, the dead mount that it was to replace has been unmounted.
    Ready { has_lost_place: bool },
    /// The daemon has been silent for the watchdog's limit.
    Frozen { has_let_go: bool, waits_for_disk: bool },
    /// The daemon is gone.
    Ended(End),
    /// The supervisor has no daemon, and has looked around.
    Looked(Look),
}

/// How a daemon has ended.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct End {
    /// How long it has served, if it ever did.
    pub(super) served: Option<Duration>,
    /// It has released the mount, or closed the store after an unmount.
    pub(super) is_in_order: bool,
    pub(super) was_killed: bool,
    /// Whether `cause` is a sentence of the daemon or the watchdog, and not just an exit status.
    pub(super) is_explained: bool,
    pub(super) cause: String,
}

/// What a supervisor without a daemon sees.
pub(super) struct Look {
    /// Another supervisor is taking the mount over, or has taken it and still runs.
    pub(super) is_claimed: bool,
    /// Another supervisor's daemon has served the mount.
    pub(super) is_taken: bool,
    /// No namespace has the mount any more, and no program has one of its files open.
    pub(super) is_unmounted: bool,
    /// The next daemon gets a new connection, but the dead mount that it would replace has been unmounted.
    pub(super) has_lost_place: bool,
    /// The command of the last reload still waits.
    pub(super) is_awaited: bool,
    /// The time of the last [`Action::Wait`] has passed.
    pub(super) is_due: bool,
}

/// What a supervisor must do.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Action {
    Start(Start),
    /// Puts the mount in its place, and tells all who wait that it is served.
    Announce,
    /// Has the watchdog use this limit.
    Watch(Option<Duration>),
    ReadMailbox,
    /// Has the installed program show whether it could serve.
    TryOut(Options),
    /// Asks the daemon to release the mount.
    HandOver,
    /// Reports why the daemon is not asked to release the mount.
    Decline(String),
    /// Answers a reload: with the reason if it has failed.
    Answer(Option<String>),
    /// Tells the daemon, if there is one, and the service manager that the mount is ending.
    Stop,
    /// Kills the daemon, which has done this for too long.
    Kill(&'static str),
    /// Gives the daemon the watchdog's time again.
    Spare,
    /// Keeps the mount that another supervisor has failed to take over.
    Resume,
    /// Ends the connection, which fails all calls that wait. The dead mount keeps its place for the next one.
    Reconnect,
    /// Reports that the daemon has died or did not start, with the cause and the pause before the next one.
    Complain(&'static str, String, Duration),
    Wait(Duration),
    Exit(Exit),
}

/// How to start a daemon.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Start {
    pub(super) options: Options,
    pub(super) applies_tenants: bool,
    /// The installed program has failed to start, so the supervisor's own is used, which has served before.
    pub(super) is_own_program: bool,
}

/// Why a supervisor ends.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Exit {
    /// The mount has been unmounted, or must be now because of a signal.
    Over {
        unmounts: bool,
    },
    /// The first daemon did not start.
    NotMounted(String),
    /// The first daemon of a take-over did not start, so the old supervisor keeps the mount.
    GivenBack(String),
    TakenOver,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    #[default]
    Starting,
    Serving,
    /// The daemon is gone, and the next look decides what follows.
    Ended(End),
    /// The daemon is gone, and another supervisor is starting its own.
    StandingBy(End),
    /// The next daemon is not due yet.
    Pausing,
}

/// How far a reload is that has no answer yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) enum Reload {
    #[default]
    None,
    /// The next daemon gets these options.
    Proposed(Options),
    /// The daemon that is starting has these options. They hold once it serves.
    Starting(Options),
    /// Its daemon did not start. The command hears why once the next daemon serves, or has failed too.
    Failed(String),
}

/// All that a supervisor remembers for its decisions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) phase: Phase,
    /// The options in force.
    pub(super) options: Options,
    pub(super) reload: Reload,
    /// The mount has been live at least once.
    pub(super) has_served: bool,
    /// The mount is being taken over, and its old supervisor resumes unless the first daemon starts.
    pub(super) is_on_probation: bool,
    pub(super) is_stopping: bool,
    /// A signal has asked for a new daemon, and the mailbox has not been read since.
    pub(super) is_asked: bool,
    pub(super) is_trying: bool,
    /// The next daemon was asked for, and does not just replace one that died or failed.
    pub(super) is_next_requested: bool,
    /// Deaths in a row.
    pub(super) deaths: u32,
    /// Starts in a row that came to nothing.
    pub(super) failed_starts: u32,
    /// How many of those count towards [`EXCUSED_STARTS`].
    pub(super) excused_starts: u32,
}

impl State {
    /// The first state and action. `has_served` says that the mount is taken over from a daemon that has released it.
    pub(super) fn begin(options: Options, has_served: bool, is_on_probation: bool) -> (State, Action) {
        let mut state =
            State { options, has_served, is_on_probation, is_next_requested: true, ..State::default() };
        let start = state.start(false);
        (state, start)
    }

    pub(super) fn has_daemon(&self) -> bool {
        matches!(self.phase, Phase::Starting | Phase::Serving)
    }

    /// Advances the state by one event, and returns the actions in their order.
    pub(super) fn step(&mut self, event: Event) -> Vec<Action> {
        self.is_stopping |= matches!(event, Event::Stop | Event::Ready { has_lost_place: true });
        self.is_asked |= matches!(event, Event::Asked);
        let mut actions = match event {
            Event::Stop | Event::Ready { has_lost_place: true } => vec![Action::Stop],
            Event::Asked => Vec::new(),
            Event::Mail(options) => self.take_request(options),
            Event::Tried(refusal) => self.end_trial(refusal),
            Event::Ready { .. } => self.serve(),
            Event::Frozen { has_let_go, waits_for_disk } => match self.phase {
                Phase::Serving if !has_let_go => vec![Action::Kill("not answered")],
                _ if waits_for_disk => vec![Action::Spare],
                _ => vec![Action::Kill("made no progress")],
            },
            Event::Ended(end) => self.lose_daemon(end),
            Event::Looked(look) => self.go_on(&look),
        };
        // A daemon that is starting does not listen yet, and may be of a program that has been replaced since.
        if matches!(self.phase, Phase::Serving | Phase::Pausing) && take(&mut self.is_asked) {
            actions.extend(self.answer_failure().into_iter().chain([Action::ReadMailbox]));
        }
        actions
    }

    fn take_request(&mut self, options: Option<Options>) -> Vec<Action> {
        self.reload = options.map_or(take(&mut self.reload), Reload::Proposed);
        match &self.reload {
            // The signal says that somebody has mended what was wrong.
            _ if self.phase == Phase::Pausing => vec![Action::Wait(Duration::ZERO)],
            // Requests that come during a trial share its result.
            _ if replace(&mut self.is_trying, true) => Vec::new(),
            Reload::Proposed(options) => vec![Action::TryOut(options.clone())],
            _ => vec![Action::TryOut(self.options.clone())],
        }
    }

    fn end_trial(&mut self, refusal: Option<String>) -> Vec<Action> {
        self.is_trying = false;
        let Some(why) = refusal else {
            self.is_next_requested = true;
            return vec![Action::HandOver];
        };
        let answer = Action::Answer(Some(format!("the old daemon goes on: {why}")));
        let answer = (take(&mut self.reload) != Reload::None).then_some(answer);
        [Action::Decline(why)].into_iter().chain(answer).collect()
    }

    fn serve(&mut self) -> Vec<Action> {
        (self.phase, self.has_served, self.is_on_probation) = (Phase::Serving, true, false);
        (self.failed_starts, self.excused_starts) = (0, 0);
        match take(&mut self.reload) {
            Reload::Starting(options) => {
                self.options = options;
                vec![Action::Watch(self.options.watchdog), Action::Announce, Action::Answer(None)]
            }
            Reload::Failed(why) => vec![Action::Announce, Action::Answer(Some(why))],
            _ => vec![Action::Announce],
        }
    }

    fn lose_daemon(&mut self, end: End) -> Vec<Action> {
        if self.is_on_probation {
            return vec![Action::Exit(Exit::GivenBack(end.cause))];
        }
        let (answer, is_reload) = (self.answer_failure(), matches!(self.reload, Reload::Starting(_)));
        if is_reload {
            let why = format!("the new daemon did not start, so the old options stay: {}", end.cause);
            self.reload = Reload::Failed(why);
        }
        if end.served.is_none() {
            self.failed_starts = self.failed_starts.saturating_add(1);
            self.excused_starts =
                EXCUSED_STARTS.min(self.excused_starts + u32::from(end.was_killed || is_reload));
        }
        (self.phase, self.is_trying) = (Phase::Ended(end), false);
        answer.into_iter().chain([Action::Wait(Duration::ZERO)]).collect()
    }

    fn answer_failure(&mut self) -> Option<Action> {
        let Reload::Failed(why) = self.reload.clone() else { return None };
        self.reload = Reload::None;
        Some(Action::Answer(Some(why)))
    }

    fn go_on(&mut self, look: &Look) -> Vec<Action> {
        let is_over = self.is_stopping || self.has_served && look.is_unmounted;
        let is_taken = look.is_taken || look.is_claimed && self.is_stopping;
        vec![match self.phase.clone() {
            Phase::Ended(_) | Phase::StandingBy(_) if is_taken => Action::Exit(Exit::TakenOver),
            Phase::Ended(end) | Phase::StandingBy(end) if look.is_claimed => {
                self.phase = Phase::StandingBy(end);
                Action::Wait(LOOK_PAUSE)
            }
            Phase::StandingBy(end) => {
                self.phase = Phase::Ended(end);
                Action::Resume
            }
            _ if is_over || look.has_lost_place => Action::Exit(Exit::Over { unmounts: self.is_stopping }),
            Phase::Ended(end) if !self.has_served => {
                let what = if end.is_explained { "" } else { "the daemon died: " };
                Action::Exit(Exit::NotMounted(format!("{what}{}", end.cause)))
            }
            Phase::Ended(end) => return self.pause(end),
            _ if look.is_due => self.start(look.is_awaited),
            _ => return Vec::new(),
        }]
    }

    fn pause(&mut self, end: End) -> Vec<Action> {
        self.phase = Phase::Pausing;
        self.deaths = match end.served {
            Some(_) if end.is_in_order => 0,
            Some(served) if served >= SERVED_WELL => 1,
            _ => self.deaths.saturating_add(1),
        };
        let (pause, what) = (pause_after(self.deaths), end.served.map_or("did not start", |_| "died"));
        let complaint = (self.deaths > 0).then_some(Action::Complain(what, end.cause, pause));
        // No program is left waiting for a daemon that does not start.
        let reconnect =
            (self.failed_starts >= PATIENT_STARTS + self.excused_starts).then_some(Action::Reconnect);
        complaint.into_iter().chain(reconnect).chain([Action::Wait(pause)]).collect()
    }

    /// A reload whose command no longer waits is void.
    fn start(&mut self, is_awaited: bool) -> Action {
        self.phase = Phase::Starting;
        let (options, is_own_program) = (self.options.clone(), !self.failed_starts.is_multiple_of(2));
        let usual = Start { options, applies_tenants: take(&mut self.is_next_requested), is_own_program };
        let Reload::Proposed(options) = self.reload.clone() else { return Action::Start(usual) };
        self.reload = if is_awaited { Reload::Starting(options.clone()) } else { Reload::None };
        let of_reload = Start { options, applies_tenants: true, is_own_program: false };
        Action::Start(if is_awaited { of_reload } else { Start { applies_tenants: false, ..usual } })
    }
}

/// How long to wait after so many deaths in a row: after the first not at all.
fn pause_after(deaths: u32) -> Duration {
    match deaths.checked_sub(2) {
        None => Duration::ZERO,
        Some(more) => FIRST_PAUSE.saturating_mul(1 << more.min(16)).min(LAST_PAUSE),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_end() {
        let pauses = [0, 1, 2, 3, 4, 7, 8, 100, u32::MAX].map(|deaths| pause_after(deaths).as_millis());
        assert_eq!(pauses, [0, 0, 100, 200, 400, 3200, 6400, 10_000, 10_000]);
    }
}
