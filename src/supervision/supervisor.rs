//! `fencefs mount --supervise`: the process beside the daemon that starts it again when it dies.
//!
//! It keeps the FUSE connection open ([`crate::fuse::Connection`]), so the mount outlives the daemon: programs wait, and
//! the next daemon continues. If that is impossible (the daemon is too old for this kernel, or somebody aborted the
//! connection), it replaces the dead mount with a new one. It serves nothing itself and touches no store.
//!
//! This file turns what happens into events, and carries out the actions that [`super::state`] decides on.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::File;
use std::io::Write;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::child::{Child, Report};
use super::give_back::GiveBack;
use super::running_daemon::RunningDaemon;
use super::setup::Setup;
use super::state::{
    Action, ConnectionTurn, DaemonEnd, Event, Exit, Interim, LOOK_PAUSE, Options, PolledFacts, Start,
    SupervisorState,
};
use super::trial;
use super::watchdog::{Expect, Watchdog};
use crate::channels::mailbox::{Answer, Mailbox};
use crate::channels::offer::{Offer, Predecessor};
use crate::channels::pipe::Line;
use crate::channels::stand_in::StandInDir;
use crate::channels::{claim, launch, lock_file, memory, signals, threads};
use crate::error::{Error, Kind, Result};
use crate::fuse::{Connection, Incarnation};
use crate::os::device::Inherited;
use crate::os::mountinfo;
use crate::os::other_process::describe_exit;
use crate::store::StandInCause;
use crate::sync::spawn;

/// How long an interim daemon may take to start, or to release the connection.
const INTERIM_WAIT: Duration = Duration::from_secs(10);

/// What other threads tell the supervisor.
enum Input {
    Stop,
    Asked,
    /// A report about the daemon or interim daemon with this pid.
    Child(u32, Report),
    /// The result of a self-check that began while the daemon with this pid served.
    TrialEnded(Option<u32>, Result<()>),
    Frozen,
}

struct Supervisor<'a> {
    setup: Setup<'a>,
    state: SupervisorState,
    connection: Connection,
    daemon: Option<Child>,
    incarnation: Incarnation,
    last_status: Option<ExitStatus>,
    interim: Option<Child>,
    mailbox: Mailbox,
    offer: Offer,
    stopping: File,
    /// Our claim on the supervisor from which the mount was taken over. That supervisor watches whether the claim lasts.
    predecessor: Option<Predecessor>,
    give_back: GiveBack,
    /// The stand-in that has served last, unless the store has served since. It is kept for the next daemon.
    stand_in: Option<StandInDir>,
    /// The store has served this mount, and its drive has not been away since.
    continues_mount: bool,
    /// The claim on the store, which keeps other mounts from it.
    store_claim: Option<File>,
    watchdog: Arc<Watchdog>,
    tell: Sender<Input>,
    /// When the last [`Action::Wait`] ends. `alarm` is when the last [`Action::SetAlarm`] ends.
    wait_ends_at: Instant,
    alarm: Instant,
    /// When [`Event::Stop`] is repeated.
    next_stop: Option<Instant>,
}

/// Mounts with the arguments `argv`, or takes the mount of `running` over. Keeps it alive until somebody unmounts it.
pub(crate) fn run(setup: Setup<'_>, argv: &[OsString], running: Option<RunningDaemon>) -> Result<()> {
    let (tell, inputs) = channel();
    forward_signals(tell.clone(), setup.in_background)?;
    let options = (setup.options_of)(argv);
    let watchdog = start_watchdog(&setup, options.watchdog, tell.clone())?;
    let mailbox = Mailbox::new()?;
    let offer = Offer::new()?;
    let stopping = memory::keep(memory::STOPPING, &[])?;
    let _no_limit = memory::keep(memory::NO_LIMIT, &[])?;
    let _files = memory::keep(memory::FILES, &[])?;
    let running_pid = running.as_ref().map(|running| running.process.pid);
    let stand_in = running_pid.and_then(StandInDir::of_process);
    let _outline = match running_pid.and_then(|pid| memory::find(pid, memory::OUTLINE)) {
        Some(inherited) => inherited,
        None => memory::keep(memory::OUTLINE, &[])?,
    };
    let on_progress = &mut |phase: &str, count| setup.audience.progress(phase, count);
    let (connection, predecessor) = match running {
        Some(running) => {
            running.take_over(setup.command(&options, false), options.max_wait.is_some(), on_progress)?
        }
        None => (Connection::new(&setup.place.store, &setup.settings)?, None),
    };
    let (state, first_actions) =
        SupervisorState::begin(options, running_pid.is_some(), predecessor.is_some());
    let mut supervisor = Supervisor {
        continues_mount: setup.place.replaced.is_some() && stand_in.is_none(),
        setup,
        state,
        connection,
        daemon: None,
        incarnation: Incarnation::default(),
        last_status: None,
        interim: None,
        mailbox,
        offer,
        stopping,
        predecessor,
        give_back: GiveBack::default(),
        stand_in,
        store_claim: None,
        watchdog,
        tell,
        wait_ends_at: Instant::now(),
        alarm: Instant::now(),
        next_stop: None,
    };
    let mut todo = VecDeque::from(first_actions);
    loop {
        // After an error or a panic on probation, the old supervisor serves again.
        supervisor.connection.set_shared(supervisor.state.serves_on_probation());
        let event = match todo.pop_front() {
            Some(Action::Exit(exit)) => return supervisor.exit(exit, &inputs),
            Some(action) => supervisor.carry_out(action)?,
            None => supervisor.next_event(&inputs)?,
        };
        let Some(event) = event else { continue };
        if supervisor.has_no_way_back()? {
            todo.extend(supervisor.state.step(Event::ProbationOver));
        }
        todo.extend(supervisor.state.step(event));
    }
}

fn forward_signals(tell: Sender<Input>, in_background: bool) -> Result<()> {
    let mut caught = signals::catch(&[signals::HAND_OVER])?;
    spawn("signals", move || {
        for signal in signals::received(&mut caught, in_background) {
            drop(tell.send(if signal == signals::HAND_OVER { Input::Asked } else { Input::Stop }));
        }
    })
}

fn start_watchdog(setup: &Setup<'_>, limit: Option<Duration>, tell: Sender<Input>) -> Result<Arc<Watchdog>> {
    let on_frozen = move || drop(tell.send(Input::Frozen));
    Watchdog::start(setup.place.mountpoint.clone(), limit, Arc::clone(&setup.service), on_frozen)
}

fn pid_of(child: Option<&Child>) -> Option<u32> {
    child.map(|child| child.process.pid)
}

/// The deadlines that a supervisor's main loop waits for.
enum Timer {
    Look,
    Alarm,
    Stop,
    Probation,
    Daemon,
    Interim,
}

impl Supervisor<'_> {
    /// Waits for an input or a timer, and returns it as an event. Returns `None` if the state machine need not hear of it.
    fn next_event(&mut self, inputs: &Receiver<Input>) -> Result<Option<Event>> {
        fail::fail_point!("supervisor.on_probation", self.state.serves_on_probation(), |_| Err(
            Error::no_key()
        ));
        let timer = self.next_timer();
        let wait =
            timer.as_ref().map_or(Duration::MAX, |(at, _)| at.saturating_duration_since(Instant::now()));
        match (inputs.recv_timeout(wait), timer) {
            (Ok(input), _) => self.on_input(input),
            (Err(_), Some((_, timer))) => self.on_timer(&timer),
            (Err(_), None) => Ok(None),
        }
    }

    fn next_timer(&self) -> Option<(Instant, Timer)> {
        let next_look = self.wait_ends_at.min(Instant::now() + LOOK_PAUSE);
        let timers = [
            ((!self.state.has_daemon()).then_some(next_look), Timer::Look),
            ((self.state.interim == Interim::Due).then_some(self.alarm), Timer::Alarm),
            (self.next_stop, Timer::Stop),
            (self.end_of_probation(), Timer::Probation),
            (self.daemon.as_ref().and_then(|daemon| daemon.deadline), Timer::Daemon),
            (self.interim.as_ref().and_then(|interim| interim.deadline), Timer::Interim),
        ];
        timers.into_iter().filter_map(|(at, timer)| Some((at?, timer))).min_by_key(|(at, _)| *at)
    }

    fn end_of_probation(&self) -> Option<Instant> {
        let length = self.state.options.probation?;
        let live_since = self.daemon.as_ref()?.live_since?;
        (self.state.serves_on_probation() && !self.state.is_stopping).then(|| live_since + length)
    }

    /// Whether a mount on probation cannot be given back, since its old supervisor has ended or a third one claims it.
    fn has_no_way_back(&self) -> Result<bool> {
        let is_alone = || self.predecessor.as_ref().is_none_or(|it| it.process.has_ended(Duration::ZERO));
        Ok(self.state.serves_on_probation() && (is_alone() || self.is_claimed()?))
    }

    fn on_timer(&mut self, timer: &Timer) -> Result<Option<Event>> {
        Ok(Some(match (timer, &mut self.interim) {
            (Timer::Look, _) => Event::Polled(self.poll_facts()?),
            (Timer::Alarm, _) => {
                let is_ours = self.connection.is_alive() && !self.offer.is_taken()?;
                Event::Alarm { is_free: is_ours && self.offer.withhold()? }
            }
            (Timer::Stop, _) => self.stop_event()?,
            (Timer::Probation, _) => Event::ProbationOver,
            (Timer::Daemon, _) => self.end_daemon(None, None)?,
            (Timer::Interim, Some(interim)) if !interim.is_killed => {
                interim.kill(format!("it has not answered for {INTERIM_WAIT:?}"), true);
                return Ok(None);
            }
            (Timer::Interim, _) => self.end_interim(None)?,
        }))
    }

    fn on_input(&mut self, input: Input) -> Result<Option<Event>> {
        let daemon = pid_of(self.daemon.as_ref());
        Ok(Some(match input {
            Input::Child(pid, report) if Some(pid) == daemon => return self.on_daemon_report(report),
            Input::Child(pid, report) if Some(pid) == pid_of(self.interim.as_ref()) => {
                return self.on_interim_report(report);
            }
            Input::Asked => Event::Asked,
            Input::Stop => self.stop_event()?,
            Input::TrialEnded(during, found) if during == daemon => {
                let found = found.and_then(|()| self.setup.place.refuse_mounts_inside());
                Event::TrialEnded(found.err().map(|e| e.to_string()))
            }
            Input::Frozen if self.watchdog.is_frozen() => {
                let waits_for_disk = daemon.is_some_and(threads::any_waits_for_disk);
                Event::Frozen { has_let_go: self.connection.was_let_go(), waits_for_disk }
            }
            Input::Child(..) | Input::TrialEnded(..) | Input::Frozen => return Ok(None),
        }))
    }

    fn on_daemon_report(&mut self, report: Report) -> Result<Option<Event>> {
        let Some(daemon) = &mut self.daemon else { return Ok(None) };
        match report {
            Report::WroteLine(Line::Progress { phase, count }) => {
                self.watchdog.note_progress();
                self.setup.audience.progress(&phase, count);
            }
            Report::WroteLine(Line::Answer(answer)) => self.connection.note_answer(answer),
            Report::WroteLine(Line::Failed(sentence)) => daemon.refusal = Some(sentence),
            Report::WroteLine(Line::Opened) => return Ok(Some(Event::Opened)),
            Report::WroteLine(Line::Ready) => {
                daemon.live_since = Some(Instant::now());
                self.stand_in = StandInDir::of_process(daemon.process.pid);
                self.continues_mount = self.stand_in.is_none();
                return Ok(Some(Event::Ready { has_lost_mountpoint: self.has_lost_mountpoint()? }));
            }
            Report::WroteLine(Line::Released) => {
                self.watchdog.expect(Expect::Progress { failed_starts: 0 });
                return Ok(Some(Event::Released));
            }
            Report::WroteLine(Line::StandIn(name)) => {
                daemon.stand_in_cause = StandInCause::named(&name);
                if daemon.live_since.is_some() && !self.state.is_stopping {
                    self.setup.service.note_stand_in(daemon.stand_in_cause);
                    self.setup.service.status(&format!("Serving {}", self.setup.place.mountpoint.display()));
                }
            }
            Report::WroteLine(Line::Outage(cause)) => return Ok(Some(Event::Outage(cause))),
            Report::Ended(status) => return self.end_daemon(status, None).map(Some),
        }
        Ok(None)
    }

    fn on_interim_report(&mut self, report: Report) -> Result<Option<Event>> {
        let Some(interim) = &mut self.interim else { return Ok(None) };
        match report {
            Report::WroteLine(Line::Answer(answer)) => self.connection.note_answer(answer),
            Report::WroteLine(Line::Failed(sentence)) => interim.refusal = Some(sentence),
            Report::WroteLine(Line::Ready) if !interim.is_killed => {
                interim.deadline = None;
                self.stand_in = StandInDir::of_process(interim.process.pid);
                return Ok(Some(Event::InterimReady { has_lost_mountpoint: self.has_lost_mountpoint()? }));
            }
            Report::WroteLine(_) => {}
            Report::Ended(status) => {
                return self
                    .end_interim(status.filter(|status| !status.success()).map(describe_exit))
                    .map(Some);
            }
        }
        Ok(None)
    }

    fn stop_event(&mut self) -> Result<Event> {
        self.next_stop = None;
        let may_return = self.predecessor.as_ref().is_some_and(|it| self.give_back.may_still_claim(it));
        Ok(Event::Stop { has_heir: may_return || self.is_claimed()? })
    }

    /// Whether a successor claims the mount. None can while an interim daemon runs, since we then lock the offer ourselves.
    fn is_claimed(&self) -> Result<bool> {
        Ok(self.interim.is_none() && self.offer.is_claimed()?)
    }

    /// Notes the daemon's end, and returns the event for it. `failure` is set if its process could not be started.
    fn end_daemon(&mut self, status: Option<ExitStatus>, failure: Option<String>) -> Result<Event> {
        self.watchdog.expect(Expect::Nothing);
        self.last_status = status;
        let daemon = self.daemon.take();
        let served = daemon.as_ref().and_then(|daemon| daemon.live_since).map(|since| since.elapsed());
        let refusal = daemon.and_then(|daemon| daemon.refusal).or(failure);
        let has_let_go = self.state.turn != ConnectionTurn::Granted || self.connection.was_let_go();
        let is_in_order = status.map_or(has_let_go, |status| status.success());
        let place = &self.setup.place;
        let is_in_place =
            mountinfo::read()?.iter().any(|m| place.is_replaced(m) && m.mountpoint == place.mountpoint);
        Ok(Event::Ended(DaemonEnd {
            served,
            is_in_order,
            has_unmounted: served.is_some()
                && is_in_order
                && !has_let_go
                && !is_in_place
                && self.connection.is_alive(),
            was_killed: status.is_some_and(|status| status.signal() == Some(libc::SIGKILL)),
            is_explained: refusal.is_some(),
            cause: refusal
                .or(status.map(describe_exit))
                .unwrap_or_else(|| "it is blocked in the kernel".to_owned()),
        }))
    }

    fn end_interim(&mut self, failure: Option<String>) -> Result<Event> {
        if let Some(why) = self.interim.take().and_then(|interim| interim.refusal).or(failure) {
            log::error!("the stand-in's daemon has failed, so calls may wait for the store: {why}");
        }
        self.offer.renew()?;
        Ok(Event::InterimEnded)
    }

    fn poll_facts(&self) -> Result<PolledFacts> {
        let is_listed = mountinfo::read()?.iter().any(|mount| self.setup.place.is_replaced(mount));
        Ok(PolledFacts {
            // A successor confirms before it releases its claim, so the claim is read first.
            is_claimed: self.is_claimed()?,
            has_recalled: self.give_back.has_recalled(),
            is_taken: self.offer.is_taken()?,
            is_unmounted: !is_listed && !self.connection.is_alive(),
            has_lost_mountpoint: !self.state.is_stopping && self.has_lost_mountpoint()?,
            is_awaited: self.mailbox.is_awaited()?,
            is_due: Instant::now() >= self.wait_ends_at,
        })
    }

    fn has_lost_mountpoint(&self) -> Result<bool> {
        Ok(self.state.has_served && self.connection.is_unseen() && !self.setup.place.has_own_mount()?)
    }

    /// Carries out an action of the state machine. Returns the event that results from it, if there is one at once.
    fn carry_out(&mut self, action: Action) -> Result<Option<Event>> {
        match action {
            Action::Start(start) => return self.start(&start),
            Action::GiveTurn => self.give_turn(),
            Action::SetAlarm(wait) => self.alarm = Instant::now() + wait,
            Action::StartInterim(start) => return self.start_interim(start),
            Action::AnnounceInterim => {
                self.attach()?;
                self.setup.service.note_stand_in(Some(StandInCause::Opening));
                self.setup.audience.live(&self.setup.place.mountpoint)?;
            }
            Action::DismissInterim => self.dismiss_interim(),
            Action::Announce => self.announce()?,
            Action::Confirm => self.confirm()?,
            Action::Watch(limit) if limit == self.watchdog.limit() => {}
            Action::Watch(limit) => match start_watchdog(&self.setup, limit, self.tell.clone()) {
                Ok(watchdog) => self.watchdog = watchdog,
                Err(e) => log::error!("the watchdog keeps its old limit: {e}"),
            },
            Action::ReadMailbox => {
                return Ok(Some(Event::MailboxRead(
                    self.mailbox.take()?.as_deref().map(self.setup.options_of),
                )));
            }
            Action::TryOut(options) => {
                return Ok(self.try_out(&options).err().map(|e| Event::TrialEnded(Some(e.to_string()))));
            }
            Action::HandOver => self.signal(signals::HAND_OVER),
            Action::Decline(why) => {
                log::error!("the mount is not handed on: {why}");
                let at = self.setup.place.mountpoint.display();
                self.setup.service.status(&format!("Serving {at}; not handed on: {why}"));
            }
            Action::Answer(refusal) => {
                self.mailbox.answer(&refusal.map_or(Answer::Applied, Answer::Refused))?
            }
            Action::Stop => {
                self.store_claim = None;
                self.setup.service.stopping();
                self.stopping.write_all(b"1").map_err(|e| Error::os("cannot tell the daemon to stop", e))?;
                self.signal(signals::STOP);
            }
            Action::GiveBack => {
                self.next_stop = Some(Instant::now() + 2 * LOOK_PAUSE);
                if let Some(predecessor) = &self.predecessor
                    && !self.is_claimed()?
                {
                    self.give_back.recall(predecessor)?;
                }
            }
            Action::LetDriveGo(cause) => {
                // The interim daemon writes to the drive too.
                if let Some(interim) = &mut self.interim {
                    interim.kill(cause.clone(), true);
                }
                self.kill(format!("the daemon is ended to release its drive: {cause}"), true)
            }
            Action::Kill(what) => {
                let why = format!("the daemon has {what} for {:.0?} and is killed", self.watchdog.silence());
                self.kill(why, self.state.options.may_lack_drive);
            }
            Action::RestartWatchdog => self.watchdog.note_progress(),
            Action::Resume => {
                log::warn!("another supervisor failed to take the mount over, so this one keeps it");
                // Skip one incarnation number, since the failed successor may have given it to its own daemon.
                self.connection.hand();
            }
            Action::Reconnect if !self.connection.is_unseen() => self.reconnect()?,
            Action::ReportDeath(what, how, pause) => {
                let when = if pause.is_zero() { "now".to_owned() } else { format!("in {pause:?}") };
                log::error!("the daemon {what} ({how}); a new daemon takes its mount over {when}");
                self.setup.service.status(&format!("The daemon {what} and is started again: {how}"));
            }
            Action::Wait(pause) => self.wait_ends_at = Instant::now() + pause,
            Action::Reconnect | Action::Exit(_) => {}
        }
        Ok(None)
    }

    fn reconnect(&mut self) -> Result<()> {
        self.store_claim = None;
        Connection::new(&self.setup.place.store, &self.setup.settings).map(|new| self.connection = new)
    }

    fn start(&mut self, start: &Start) -> Result<Option<Event>> {
        if self.state.has_served && self.state.deaths == 0 {
            log::info!("the daemon has released the mount; a new daemon takes it over");
        }
        let waits_for_turn = start.options.max_wait.is_some();
        let handed = loop {
            let handed =
                if waits_for_turn { self.connection.hand_after_interim() } else { self.connection.hand() };
            if let Some(handed) = handed {
                break handed;
            }
            let cost = "programs must reopen their files";
            log::warn!("the mount cannot be handed over, so it is replaced by a new one: {cost}");
            self.reconnect()?;
        };
        self.incarnation = handed.incarnation;
        let mut command = self.setup.command(&start.options, start.is_own_program);
        command.arg(format!("{}{handed}", launch::HANDED));
        command.envs(waits_for_turn.then(|| (launch::WAITS_FOR_TURN, self.continues_mount.to_string())));
        command.envs(start.outage.as_ref().map(|outage| (launch::OUTAGE, outage.to_variable())));
        match self.start_child(command, start) {
            Ok(daemon) => self.daemon = Some(daemon),
            // The program's file may be missing for a moment, while it is replaced.
            Err(e) => return self.end_daemon(None, Some(e.to_string())).map(Some),
        }
        if self.state.has_served {
            self.watchdog.expect(Expect::Progress { failed_starts: self.state.failed_starts });
        }
        Ok(None)
    }

    fn start_interim(&mut self, mut start: Start) -> Result<Option<Event>> {
        if self.state.is_on_probation {
            // Kubernetes deletes the old pod as soon as the new one serves metrics.
            start.options.argv.retain(|word| !word.as_encoded_bytes().starts_with(b"--metrics-listen="));
        }
        let mut command = self.setup.command(&start.options, start.is_own_program);
        command.arg(format!("{}{}", launch::INTERIM, self.connection.hand_to_interim()));
        match self.start_child(command, &start) {
            Ok(interim) => self.interim.insert(interim).deadline = Some(Instant::now() + INTERIM_WAIT),
            Err(e) => return self.end_interim(Some(e.to_string())).map(Some),
        }
        Ok(None)
    }

    fn start_child(&self, mut command: Command, start: &Start) -> Result<Child> {
        command.env(launch::APPLIES_TENANTS, start.applies_tenants.to_string());
        let tell = self.tell.clone();
        let tell = move |pid, report| drop(tell.send(Input::Child(pid, report)));
        Child::start(command, self.connection.device(), tell)
    }

    fn dismiss_interim(&mut self) {
        if let Some(interim) = self.interim.as_mut().filter(|interim| !interim.is_killed) {
            interim.deadline = Some(Instant::now() + INTERIM_WAIT);
            interim.signal(signals::HAND_OVER);
        }
    }

    fn give_turn(&self) {
        self.watchdog.note_progress();
        if let Some(daemon) = &self.daemon {
            daemon.say(&self.connection.info_for(self.incarnation).to_string());
        }
    }

    fn kill(&mut self, why: String, may_be_stuck: bool) {
        log::error!("{why}");
        self.watchdog.expect(Expect::Nothing);
        if let Some(daemon) = &mut self.daemon {
            daemon.kill(why, may_be_stuck);
        }
    }

    /// Attaches the mount at its mountpoint. Returns whether this mount, or one that it replaces, was there before.
    fn attach(&mut self) -> Result<bool> {
        let place = &mut self.setup.place;
        self.connection.attach(&place.mountpoint, place.replaced)?;
        Ok(place.replaced.replace(self.connection.number()).is_some())
    }

    fn announce(&mut self) -> Result<()> {
        let is_again = self.attach()?;
        let has_store = self.stand_in.is_none();
        self.store_claim = has_store.then(|| claim::make(self.connection.number())).transpose()?;
        // A daemon up to version 0.7 names no cause.
        let cause =
            self.daemon.as_ref().and_then(|daemon| daemon.stand_in_cause).unwrap_or(StandInCause::Drive);
        self.setup.service.note_stand_in((!has_store).then_some(cause));
        self.watchdog.expect(Expect::Answers);
        if !self.state.is_on_probation {
            self.confirm()?;
        }
        self.setup.inherited.take().into_iter().for_each(Inherited::close);
        if is_again {
            log::info!("the mount is served again");
        }
        self.setup.audience.live(&self.setup.place.mountpoint)
    }

    fn confirm(&self) -> Result<()> {
        self.predecessor.as_ref().map_or(Ok(()), Predecessor::confirm)
    }

    fn try_out(&self, options: &Options) -> Result<()> {
        let mut command = self.setup.command(options, false);
        let tell = self.tell.clone();
        let what = format!("{} could not serve it", self.setup.program.display());
        let during = pid_of(self.daemon.as_ref());
        let tried = move || Input::TrialEnded(during, trial::run(&mut command).map_err(|e| e.context(what)));
        spawn("trial", move || drop(tell.send(tried())))
    }

    fn signal(&self, signal: Signal) {
        if let Some(daemon) = &self.daemon {
            daemon.signal(signal);
        }
    }

    fn exit(mut self, exit: Exit, inputs: &Receiver<Input>) -> Result<()> {
        self.store_claim = None;
        if let Some(interim) = &self.interim {
            // The interim daemon must pass on its waiting requests only if the mount lives on under the old supervisor.
            if matches!(exit, Exit::GivenBack(_)) {
                interim.signal(signals::HAND_OVER);
                interim.process.has_ended(INTERIM_WAIT);
            }
            interim.signal(Signal::KILL);
        }
        let place = &self.setup.place;
        let at = place.mountpoint.display();
        let store = place.store.display();
        match exit {
            Exit::NotMounted(why) => Err(Error::new(Kind::Invalid, why)),
            Exit::GivenBack(how) => {
                self.connection.leave();
                let what = match (self.state.serves_on_probation(), self.state.is_stopping) {
                    (true, true) => return Ok(()),
                    (true, false) => {
                        "goes back to its last supervisor, since the new daemon died on probation"
                    }
                    (false, _) => "stays with its supervisor, since the new daemon did not start",
                };
                Err(Error::new(Kind::Invalid, format!("the mount at {at} {what}: {how}")))
            }
            Exit::TakenOver => {
                log::info!("another supervisor has taken the mount over");
                self.connection.leave();
                let is_ending = self.state.is_stopping || self.state.is_giving_back;
                if self.setup.lingers && !is_ending {
                    linger(&self.setup, &self.offer, inputs)
                } else {
                    Ok(())
                }
            }
            Exit::Unmounted { unmounts } => {
                // The daemon may have been told to end before it could unmount.
                let own = mountinfo::read()?.into_iter().find(|mount| place.is_replaced(mount));
                own.filter(|mount| unmounts && mount.mountpoint == place.mountpoint)
                    .map_or(Ok(()), |m| m.detach())?;
                let status = self.last_status;
                if status.is_some_and(|status| status.success()) || !lock_file::was_left_open(&place.store)? {
                    return Ok(());
                }
                let how = status.map_or_else(|| "it was killed".to_owned(), describe_exit);
                let sentence = format!(
                    "{at} is unmounted, but its daemon has not closed {store} cleanly ({how}): the next mount scans every record"
                );
                Err(Error::new(Kind::Io(libc::EIO), sentence))
            }
        }
    }
}

/// Idles until this process is stopped or the successor ends. If that gives the mount back, executes `mount` again.
fn linger(setup: &Setup<'_>, offer: &Offer, inputs: &Receiver<Input>) -> Result<()> {
    while offer.is_claimed()? {
        if let Ok(Input::Stop) = inputs.recv_timeout(LOOK_PAUSE) {
            setup.service.stopping();
            return Ok(());
        }
    }
    if !offer.is_recalled()? {
        return Ok(());
    }
    let mut words = std::env::args_os();
    let failure = Command::new(&setup.program).arg0(words.next().unwrap_or_default()).args(words).exec();
    Err(Error::os("cannot take the mount back", failure))
}
