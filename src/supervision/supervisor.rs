//! `fencefs mount --supervise`: the process beside the daemon that starts it again when it dies.
//!
//! It keeps the FUSE connection open ([`crate::fuse::Connection`]), so the mount outlives the daemon: programs wait, and
//! the next daemon continues. If that is impossible, as when somebody has aborted the connection, it replaces the dead
//! mount with a new one. It serves nothing itself and touches no store.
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

use super::child::{DaemonChild, DaemonReport, KILL_WAIT};
use super::give_back::MountGiveBack;
use super::running_daemon::RunningDaemon;
use super::setup::SupervisorSetup;
use super::state::{
    DaemonConnectionAccess, DaemonEnd, DaemonStartPlan, InterimDaemonPhase, POLL_INTERVAL_WITHOUT_DAEMON,
    PolledMountState, SupervisedMountOptions, SupervisorAction, SupervisorEvent, SupervisorExitReason,
    SupervisorState,
};
use super::trial;
use super::watchdog::{Watchdog, WatchdogExpectation};
use crate::channels::mailbox::{ReloadAnswer, ReloadMailbox};
use crate::channels::offer::{OldSupervisorLock, TakeoverOffer};
use crate::channels::pipe::DaemonMessage;
use crate::channels::stand_in::StandInDir;
use crate::channels::{claim, launch, lock_file, memory, signals, threads};
use crate::error::{Error, Kind, Result};
use crate::fuse::{Connection, Incarnation};
use crate::os::device::Inherited;
use crate::os::mountinfo;
use crate::os::other_process::describe_exit;
use crate::store::StandInCause;
use crate::sync::spawn;

/// How long an interim daemon, which serves until the store is open, may take to start or to release the connection.
const INTERIM_DAEMON_TIMEOUT: Duration = Duration::from_secs(10);

/// What other threads tell the supervisor.
enum SupervisorInput {
    Stop,
    Asked,
    /// A report about the daemon or interim daemon with this pid.
    Child(u32, DaemonReport),
    /// The result of a self-check that began while the daemon with this pid served.
    TrialEnded(Option<u32>, Result<()>),
    Frozen,
}

struct Supervisor<'a> {
    setup: SupervisorSetup<'a>,
    state: SupervisorState,
    connection: Connection,
    daemon: Option<DaemonChild>,
    incarnation: Incarnation,
    last_status: Option<ExitStatus>,
    interim: Option<DaemonChild>,
    mailbox: ReloadMailbox,
    offer: TakeoverOffer,
    stopping: File,
    /// The lock that tells the previous supervisor that we have taken its mount over. That supervisor watches the lock.
    predecessor: Option<OldSupervisorLock>,
    give_back: MountGiveBack,
    /// The directory of the last stand-in (fallback) store, kept for the next daemon. `None` once the real store serves.
    stand_in: Option<StandInDir>,
    /// The store has served this mount, and its drive has not been away since.
    continues_mount: bool,
    /// The lock that keeps other mounts from opening the store, even between two daemons.
    store_claim: Option<File>,
    watchdog: Arc<Watchdog>,
    tell: Sender<SupervisorInput>,
    /// When the last [`SupervisorAction::Wait`] ends. `alarm` is when the last [`SupervisorAction::SetAlarm`] ends.
    wait_ends_at: Instant,
    alarm: Instant,
    /// When [`SupervisorEvent::Stop`] is repeated.
    next_stop: Option<Instant>,
}

/// Mounts with the arguments `argv`, or takes the mount of `running` over. Keeps it alive until somebody unmounts it.
pub(crate) fn run(
    setup: SupervisorSetup<'_>,
    argv: &[OsString],
    running: Option<RunningDaemon>,
) -> Result<()> {
    let (tell, inputs) = channel();
    forward_signals(tell.clone(), setup.in_background)?;
    let options = (setup.options_of)(argv);
    let watchdog = start_watchdog(&setup, options.watchdog, tell.clone())?;
    let mailbox = ReloadMailbox::new()?;
    let offer = TakeoverOffer::new()?;
    let stopping = memory::create_memfd(memory::STOP_NOTICE_MEMFD, &[])?;
    let _no_limit = memory::create_memfd(memory::UNLIMITED_RESTARTS_MEMFD, &[])?;
    let _files = memory::create_memfd(memory::CONFIG_FILES_MEMFD, &[])?;
    let _counts = memory::create_memfd(memory::COUNTS_MEMFD, &[])?;
    let _ended = memory::create_memfd(memory::ENDED_RECORDS_MEMFD, &[])?;
    let running_pid = running.as_ref().map(|running| running.process.pid);
    let stand_in = running_pid.and_then(StandInDir::of_process);
    let _outline =
        match running_pid.and_then(|pid| memory::open_memfd_of_process(pid, memory::STORE_OUTLINE_MEMFD)) {
            Some(inherited) => inherited,
            None => memory::create_memfd(memory::STORE_OUTLINE_MEMFD, &[])?,
        };
    let on_progress = &mut |phase: &str, count| setup.audience.progress(phase, count);
    let (connection, predecessor) = match running {
        Some(running) => {
            running.take_over(setup.daemon_command(&options), options.max_wait.is_some(), on_progress)?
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
        give_back: MountGiveBack::default(),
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
        // If this supervisor fails or panics during its trial period, the old supervisor takes the mount back.
        supervisor
            .connection
            .set_kept_by_other_supervisor(supervisor.state.serves_with_unconfirmed_takeover());
        let event = match todo.pop_front() {
            Some(SupervisorAction::Exit(exit)) => return supervisor.exit(exit, &inputs),
            Some(action) => supervisor.carry_out(action)?,
            None => supervisor.next_event(&inputs)?,
        };
        let Some(event) = event else { continue };
        if supervisor.cannot_return_to_old_supervisor()? {
            todo.extend(supervisor.state.step(SupervisorEvent::ProbationOver));
        }
        todo.extend(supervisor.state.step(event));
    }
}

fn forward_signals(tell: Sender<SupervisorInput>, in_background: bool) -> Result<()> {
    let mut caught = signals::catch_stop_signals_and(&[signals::HAND_OVER])?;
    spawn("signals", move || {
        for signal in signals::iter_caught_signals(&mut caught, in_background) {
            drop(tell.send(if signal == signals::HAND_OVER {
                SupervisorInput::Asked
            } else {
                SupervisorInput::Stop
            }));
        }
    })
}

fn start_watchdog(
    setup: &SupervisorSetup<'_>,
    limit: Option<Duration>,
    tell: Sender<SupervisorInput>,
) -> Result<Arc<Watchdog>> {
    let on_frozen = move || drop(tell.send(SupervisorInput::Frozen));
    Watchdog::start(setup.place.mountpoint.clone(), limit, Arc::clone(&setup.service), on_frozen)
}

fn pid_of(child: Option<&DaemonChild>) -> Option<u32> {
    child.map(|child| child.process.pid)
}

/// The deadlines that a supervisor's main loop waits for.
enum SupervisorDeadline {
    Look,
    Alarm,
    Stop,
    Probation,
    Daemon,
    Interim,
}

impl Supervisor<'_> {
    /// Waits for an input or a timer, and returns it as an event. Returns `None` if the state machine need not hear of it.
    fn next_event(&mut self, inputs: &Receiver<SupervisorInput>) -> Result<Option<SupervisorEvent>> {
        fail::fail_point!("supervisor.on_probation", self.state.serves_with_unconfirmed_takeover(), |_| Err(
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

    fn next_timer(&self) -> Option<(Instant, SupervisorDeadline)> {
        let next_look = self.wait_ends_at.min(Instant::now() + POLL_INTERVAL_WITHOUT_DAEMON);
        let timers = [
            ((!self.state.has_daemon()).then_some(next_look), SupervisorDeadline::Look),
            (
                (self.state.interim == InterimDaemonPhase::Due).then_some(self.alarm),
                SupervisorDeadline::Alarm,
            ),
            (self.next_stop, SupervisorDeadline::Stop),
            (self.end_of_probation(), SupervisorDeadline::Probation),
            (self.daemon.as_ref().and_then(|daemon| daemon.deadline), SupervisorDeadline::Daemon),
            (self.interim.as_ref().and_then(|interim| interim.deadline), SupervisorDeadline::Interim),
        ];
        timers.into_iter().filter_map(|(at, timer)| Some((at?, timer))).min_by_key(|(at, _)| *at)
    }

    fn end_of_probation(&self) -> Option<Instant> {
        let length = self.state.options.probation?;
        let live_since = self.daemon.as_ref()?.live_since?;
        (self.state.serves_with_unconfirmed_takeover() && !self.state.is_stopping)
            .then(|| live_since + length)
    }

    /// Whether a takeover still on trial cannot be undone: the old supervisor has ended, or a third claims the mount.
    fn cannot_return_to_old_supervisor(&self) -> Result<bool> {
        let is_alone = || self.predecessor.as_ref().is_none_or(|it| it.process.has_ended(Duration::ZERO));
        Ok(self.state.serves_with_unconfirmed_takeover() && (is_alone() || self.is_claimed_by_successor()?))
    }

    fn on_timer(&mut self, timer: &SupervisorDeadline) -> Result<Option<SupervisorEvent>> {
        Ok(Some(match (timer, &mut self.interim) {
            (SupervisorDeadline::Look, _) => SupervisorEvent::Polled(self.poll_mount_state()?),
            (SupervisorDeadline::Alarm, _) => {
                let is_ours = self.connection.is_alive() && !self.offer.has_successor_served()?;
                SupervisorEvent::Alarm { is_free: is_ours && self.offer.try_lock_against_takeover()? }
            }
            (SupervisorDeadline::Stop, _) => self.build_stop_event()?,
            (SupervisorDeadline::Probation, _) => SupervisorEvent::ProbationOver,
            (SupervisorDeadline::Daemon, _) => self.note_daemon_end(None, None)?,
            (SupervisorDeadline::Interim, Some(interim)) if !interim.is_killed => {
                interim.kill(format!("it has not answered for {INTERIM_DAEMON_TIMEOUT:?}"), Some(KILL_WAIT));
                return Ok(None);
            }
            (SupervisorDeadline::Interim, _) => self.note_interim_daemon_end(None)?,
        }))
    }

    fn on_input(&mut self, input: SupervisorInput) -> Result<Option<SupervisorEvent>> {
        let daemon = pid_of(self.daemon.as_ref());
        Ok(Some(match input {
            SupervisorInput::Child(pid, report) if Some(pid) == daemon => {
                return self.on_daemon_report(report);
            }
            SupervisorInput::Child(pid, report) if Some(pid) == pid_of(self.interim.as_ref()) => {
                return self.on_interim_daemon_report(report);
            }
            SupervisorInput::Asked => SupervisorEvent::Asked,
            SupervisorInput::Stop => self.build_stop_event()?,
            SupervisorInput::TrialEnded(during, found) if during == daemon => {
                let found = found.and_then(|()| self.setup.place.refuse_mounts_inside());
                SupervisorEvent::TrialEnded(found.err().map(|e| e.to_string()))
            }
            SupervisorInput::Frozen if self.watchdog.is_frozen() => {
                let waits_for_disk = daemon.is_some_and(threads::any_waits_for_disk);
                SupervisorEvent::Frozen { has_let_go: self.connection.was_let_go(), waits_for_disk }
            }
            SupervisorInput::Child(..) | SupervisorInput::TrialEnded(..) | SupervisorInput::Frozen => {
                return Ok(None);
            }
        }))
    }

    fn on_daemon_report(&mut self, report: DaemonReport) -> Result<Option<SupervisorEvent>> {
        let Some(daemon) = &mut self.daemon else { return Ok(None) };
        match report {
            DaemonReport::WroteLine(DaemonMessage::Progress { phase, count }) => {
                self.watchdog.note_progress();
                self.setup.audience.progress(&phase, count);
            }
            DaemonReport::WroteLine(DaemonMessage::Answer(answer)) => self.connection.note_answer(answer),
            DaemonReport::WroteLine(DaemonMessage::Failed(sentence)) => daemon.refusal = Some(sentence),
            DaemonReport::WroteLine(DaemonMessage::Opened) => return Ok(Some(SupervisorEvent::Opened)),
            DaemonReport::WroteLine(DaemonMessage::Ready) => {
                daemon.live_since = Some(Instant::now());
                self.stand_in = StandInDir::of_process(daemon.process.pid);
                self.continues_mount = self.stand_in.is_none();
                return Ok(Some(SupervisorEvent::Ready { has_lost_mountpoint: self.has_lost_mountpoint()? }));
            }
            DaemonReport::WroteLine(DaemonMessage::Released) => {
                self.watchdog.set_expectation(WatchdogExpectation::Progress { failed_starts: 0 });
                return Ok(Some(SupervisorEvent::Released));
            }
            DaemonReport::WroteLine(DaemonMessage::StandIn(name)) => {
                daemon.stand_in_cause = StandInCause::from_name(&name);
                if daemon.live_since.is_some() && !self.state.is_stopping {
                    self.setup.service.set_stand_in_cause(daemon.stand_in_cause);
                    self.setup.service.status(&format!("Serving {}", self.setup.place.mountpoint.display()));
                }
            }
            DaemonReport::WroteLine(DaemonMessage::Outage(cause)) => {
                return Ok(Some(SupervisorEvent::Outage(cause)));
            }
            DaemonReport::Ended(status) => return self.note_daemon_end(status, None).map(Some),
        }
        Ok(None)
    }

    fn on_interim_daemon_report(&mut self, report: DaemonReport) -> Result<Option<SupervisorEvent>> {
        let Some(interim) = &mut self.interim else { return Ok(None) };
        match report {
            DaemonReport::WroteLine(DaemonMessage::Answer(answer)) => self.connection.note_answer(answer),
            DaemonReport::WroteLine(DaemonMessage::Failed(sentence)) => interim.refusal = Some(sentence),
            DaemonReport::WroteLine(DaemonMessage::Ready) if !interim.is_killed => {
                interim.deadline = None;
                self.stand_in = StandInDir::of_process(interim.process.pid);
                return Ok(Some(SupervisorEvent::InterimReady {
                    has_lost_mountpoint: self.has_lost_mountpoint()?,
                }));
            }
            DaemonReport::WroteLine(_) => {}
            DaemonReport::Ended(status) => {
                return self
                    .note_interim_daemon_end(status.filter(|status| !status.success()).map(describe_exit))
                    .map(Some);
            }
        }
        Ok(None)
    }

    fn build_stop_event(&mut self) -> Result<SupervisorEvent> {
        self.next_stop = None;
        let may_return =
            self.predecessor.as_ref().is_some_and(|it| self.give_back.may_old_supervisor_take_mount_back(it));
        Ok(SupervisorEvent::Stop { has_heir: may_return || self.is_claimed_by_successor()? })
    }

    /// Whether another supervisor has the take-over lock. While our temporary (interim) daemon runs, we hold it ourselves.
    fn is_claimed_by_successor(&self) -> Result<bool> {
        Ok(self.interim.is_none() && self.offer.is_locked_by_successor()?)
    }

    /// Notes the daemon's end, and returns the event for it. `failure` is set if its process could not be started.
    fn note_daemon_end(
        &mut self,
        status: Option<ExitStatus>,
        failure: Option<String>,
    ) -> Result<SupervisorEvent> {
        self.watchdog.set_expectation(WatchdogExpectation::Nothing);
        self.last_status = status;
        let daemon = self.daemon.take();
        let served = daemon.as_ref().and_then(|daemon| daemon.live_since).map(|since| since.elapsed());
        let refusal = daemon.and_then(|daemon| daemon.refusal).or(failure);
        let has_let_go = self.state.turn != DaemonConnectionAccess::Granted || self.connection.was_let_go();
        let is_in_order = status.map_or(has_let_go, |status| status.success());
        let place = &self.setup.place;
        let is_in_place = mountinfo::read()?
            .iter()
            .any(|m| place.is_mount_to_replace(m) && m.mountpoint == place.mountpoint);
        Ok(SupervisorEvent::Ended(DaemonEnd {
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

    fn note_interim_daemon_end(&mut self, failure: Option<String>) -> Result<SupervisorEvent> {
        if let Some(why) = self.interim.take().and_then(|interim| interim.refusal).or(failure) {
            log::error!("the stand-in's daemon has failed, so calls may wait for the store: {why}");
        }
        self.offer.unlock_for_takeover()?;
        Ok(SupervisorEvent::InterimEnded)
    }

    fn poll_mount_state(&self) -> Result<PolledMountState> {
        let is_listed = mountinfo::read()?.iter().any(|mount| self.setup.place.is_mount_to_replace(mount));
        Ok(PolledMountState {
            // A new supervisor confirms its take-over before it unlocks its claim, so the claim is read first.
            is_claimed: self.is_claimed_by_successor()?,
            has_recalled: self.give_back.has_asked_old_supervisor_to_take_over(),
            is_taken: self.offer.has_successor_served()?,
            is_unmounted: !is_listed && !self.connection.is_alive(),
            has_lost_mountpoint: !self.state.is_stopping && self.has_lost_mountpoint()?,
            is_awaited: self.mailbox.is_requester_waiting()?,
            is_due: Instant::now() >= self.wait_ends_at,
        })
    }

    fn has_lost_mountpoint(&self) -> Result<bool> {
        Ok(self.state.has_served
            && self.connection.is_unseen()
            && !self.setup.place.is_mount_to_replace_present()?)
    }

    /// Carries out an action of the state machine. Returns the event that results from it, if there is one at once.
    fn carry_out(&mut self, action: SupervisorAction) -> Result<Option<SupervisorEvent>> {
        match action {
            SupervisorAction::Start(start) => return self.start_daemon(&start),
            SupervisorAction::GiveTurn => self.send_fuse_connection_info_to_daemon(),
            SupervisorAction::SetAlarm(wait) => self.alarm = Instant::now() + wait,
            SupervisorAction::StartInterim(start) => return self.start_interim_daemon(start),
            SupervisorAction::AnnounceInterim => {
                self.attach_mount()?;
                self.setup.service.set_stand_in_cause(Some(StandInCause::Opening));
                self.setup.audience.live(&self.setup.place.mountpoint)?;
            }
            SupervisorAction::DismissInterim => self.ask_stand_in_daemon_to_release_mount(),
            SupervisorAction::Announce => self.attach_and_report_mount_live()?,
            SupervisorAction::Confirm => self.confirm_takeover_to_predecessor()?,
            SupervisorAction::Watch(limit) if limit == self.watchdog.timeout() => {}
            SupervisorAction::Watch(limit) => match start_watchdog(&self.setup, limit, self.tell.clone()) {
                Ok(watchdog) => self.watchdog = watchdog,
                Err(e) => log::error!("the watchdog keeps its old limit: {e}"),
            },
            SupervisorAction::ReadMailbox => {
                return Ok(Some(SupervisorEvent::MailboxRead(
                    self.mailbox.take_request()?.as_deref().map(self.setup.options_of),
                )));
            }
            SupervisorAction::TryOut(options) => {
                return Ok(self
                    .start_program_self_check(&options)
                    .err()
                    .map(|e| SupervisorEvent::TrialEnded(Some(e.to_string()))));
            }
            SupervisorAction::HandOver => self.signal_daemon(signals::HAND_OVER),
            SupervisorAction::Decline(why) => {
                log::error!("the mount is not handed on: {why}");
                let at = self.setup.place.mountpoint.display();
                self.setup.service.status(&format!("Serving {at}; not handed on: {why}"));
            }
            SupervisorAction::Answer(refusal) => {
                self.mailbox.post_answer(&refusal.map_or(ReloadAnswer::Applied, ReloadAnswer::Refused))?
            }
            SupervisorAction::Stop => {
                self.store_claim = None;
                self.setup.service.stopping();
                self.stopping.write_all(b"1").map_err(|e| Error::os("cannot tell the daemon to stop", e))?;
                self.signal_daemon(signals::UNMOUNT_SIGNAL);
            }
            SupervisorAction::GiveBack => {
                self.next_stop = Some(Instant::now() + 2 * POLL_INTERVAL_WITHOUT_DAEMON);
                if let Some(predecessor) = &self.predecessor
                    && !self.is_claimed_by_successor()?
                {
                    self.give_back.ask_predecessor_to_take_over(predecessor)?;
                }
            }
            SupervisorAction::LetDriveGo(cause) => {
                // The interim daemon, which serves while the store opens, writes to the drive too.
                if let Some(interim) = &mut self.interim {
                    interim.kill(cause.clone(), Some(KILL_WAIT));
                }
                self.kill_daemon(
                    format!("the daemon is ended to release its drive: {cause}"),
                    Some(KILL_WAIT),
                )
            }
            SupervisorAction::Kill(what) => {
                let why = format!(
                    "the daemon has {what} for {:.0?} and is killed",
                    self.watchdog.silence_duration()
                );
                self.kill_daemon(why, self.state.options.may_lack_drive.then_some(KILL_WAIT));
            }
            SupervisorAction::RestartWatchdog => self.watchdog.note_progress(),
            SupervisorAction::Resume => {
                log::warn!("another supervisor failed to take the mount over, so this one keeps it");
                // Skip one daemon sequence number, since the failed supervisor may have given it to its own daemon.
                self.connection.hand();
            }
            SupervisorAction::Reconnect if !self.connection.is_unseen() => self.replace_fuse_connection()?,
            SupervisorAction::ReportDeath(what, how, pause) => {
                let when = if pause.is_zero() { "now".to_owned() } else { format!("in {pause:?}") };
                log::error!("the daemon {what} ({how}); a new daemon takes its mount over {when}");
                self.setup.service.status(&format!("The daemon {what} and is started again: {how}"));
            }
            SupervisorAction::Wait(pause) => self.wait_ends_at = Instant::now() + pause,
            SupervisorAction::Reconnect | SupervisorAction::Exit(_) => {}
        }
        Ok(None)
    }

    fn replace_fuse_connection(&mut self) -> Result<()> {
        self.store_claim = None;
        Connection::new(&self.setup.place.store, &self.setup.settings).map(|new| self.connection = new)
    }

    fn start_daemon(&mut self, start: &DaemonStartPlan) -> Result<Option<SupervisorEvent>> {
        if self.state.has_served && self.state.deaths == 0 {
            log::info!("the daemon has released the mount; a new daemon takes it over");
        }
        let waits_for_turn = start.options.max_wait.is_some();
        let handed = loop {
            let handed = if waits_for_turn {
                self.connection.info_for_daemon_after_interim()
            } else {
                self.connection.hand()
            };
            if let Some(handed) = handed {
                break handed;
            }
            let cost = "programs must reopen their files";
            log::warn!("the mount cannot be handed over, so it is replaced by a new one: {cost}");
            self.replace_fuse_connection()?;
        };
        self.incarnation = handed.incarnation;
        let mut command = self.setup.planned_daemon_command(start);
        command.arg(format!("{}{handed}", launch::INHERITED_CONNECTION_OPTION));
        command.envs(
            waits_for_turn
                .then(|| (launch::OPEN_BEFORE_CONNECTION_VARIABLE, self.continues_mount.to_string())),
        );
        command.envs(
            start
                .outage
                .as_ref()
                .map(|outage| (launch::DRIVE_OUTAGE_VARIABLE, outage.to_environment_value())),
        );
        match self.start_child(command, start) {
            Ok(daemon) => self.daemon = Some(daemon),
            // The program's file may be missing for a moment, while it is replaced.
            Err(e) => return self.note_daemon_end(None, Some(e.to_string())).map(Some),
        }
        if self.state.has_served {
            self.watchdog
                .set_expectation(WatchdogExpectation::Progress { failed_starts: self.state.failed_starts });
        }
        Ok(None)
    }

    fn start_interim_daemon(&mut self, mut start: DaemonStartPlan) -> Result<Option<SupervisorEvent>> {
        if self.state.is_on_probation {
            // Kubernetes deletes the old pod as soon as the new one serves metrics.
            start.options.argv.retain(|word| !word.as_encoded_bytes().starts_with(b"--metrics-listen="));
        }
        let mut command = self.setup.planned_daemon_command(&start);
        command.arg(format!(
            "{}{}",
            launch::TEMPORARY_DAEMON_OPTION,
            self.connection.info_for_interim_daemon()
        ));
        match self.start_child(command, &start) {
            Ok(interim) => {
                self.interim.insert(interim).deadline = Some(Instant::now() + INTERIM_DAEMON_TIMEOUT)
            }
            Err(e) => return self.note_interim_daemon_end(Some(e.to_string())).map(Some),
        }
        Ok(None)
    }

    fn start_child(&self, mut command: Command, start: &DaemonStartPlan) -> Result<DaemonChild> {
        command.env(launch::APPLIES_TENANTS_VARIABLE, start.applies_tenants.to_string());
        let tell = self.tell.clone();
        let tell = move |pid, report| drop(tell.send(SupervisorInput::Child(pid, report)));
        DaemonChild::start(command, self.connection.device(), tell)
    }

    fn ask_stand_in_daemon_to_release_mount(&mut self) {
        if let Some(interim) = self.interim.as_mut().filter(|interim| !interim.is_killed) {
            interim.deadline = Some(Instant::now() + INTERIM_DAEMON_TIMEOUT);
            interim.signal(signals::HAND_OVER);
        }
    }

    fn send_fuse_connection_info_to_daemon(&self) {
        self.watchdog.note_progress();
        if let Some(daemon) = &self.daemon {
            daemon.send_line(&self.connection.info_for(self.incarnation).to_string());
        }
    }

    fn kill_daemon(&mut self, why: String, max_wait: Option<Duration>) {
        log::error!("{why}");
        self.watchdog.set_expectation(WatchdogExpectation::Nothing);
        if let Some(daemon) = &mut self.daemon {
            daemon.kill(why, max_wait);
        }
    }

    /// Attaches the mount at its mountpoint. Returns whether this mount, or one that it replaces, was there before.
    fn attach_mount(&mut self) -> Result<bool> {
        let place = &mut self.setup.place;
        self.connection.attach(&place.mountpoint, place.replaced)?;
        Ok(place.replaced.replace(self.connection.number()).is_some())
    }

    fn attach_and_report_mount_live(&mut self) -> Result<()> {
        let is_again = self.attach_mount()?;
        let has_store = self.stand_in.is_none();
        self.store_claim = has_store
            .then(|| claim::advertise_store_in_use(self.connection.number(), &self.setup.place.store))
            .transpose()?;
        // A newer daemon may name a cause that this version lacks.
        let cause =
            self.daemon.as_ref().and_then(|daemon| daemon.stand_in_cause).unwrap_or(StandInCause::Drive);
        self.setup.service.set_stand_in_cause((!has_store).then_some(cause));
        self.watchdog.set_expectation(WatchdogExpectation::Answers);
        if !self.state.is_on_probation {
            self.confirm_takeover_to_predecessor()?;
        }
        self.setup.inherited.take().into_iter().for_each(Inherited::close);
        if is_again {
            log::info!("the mount is served again");
        }
        self.setup.audience.live(&self.setup.place.mountpoint)
    }

    fn confirm_takeover_to_predecessor(&self) -> Result<()> {
        self.predecessor.as_ref().map_or(Ok(()), OldSupervisorLock::confirm_takeover)
    }

    fn start_program_self_check(&self, options: &SupervisedMountOptions) -> Result<()> {
        let mut command = self.setup.daemon_command(options);
        let tell = self.tell.clone();
        let what = format!("{} could not serve it", self.setup.program.display());
        let during = pid_of(self.daemon.as_ref());
        let tried = move || {
            SupervisorInput::TrialEnded(
                during,
                trial::run_self_check(&mut command).map_err(|e| e.context(what)),
            )
        };
        spawn("trial", move || drop(tell.send(tried())))
    }

    fn signal_daemon(&self, signal: Signal) {
        if let Some(daemon) = &self.daemon {
            daemon.signal(signal);
        }
    }

    fn exit(mut self, exit: SupervisorExitReason, inputs: &Receiver<SupervisorInput>) -> Result<()> {
        self.store_claim = None;
        if let Some(interim) = &self.interim {
            // The temporary daemon hands over its waiting requests only if the old supervisor keeps the mount.
            if matches!(exit, SupervisorExitReason::GivenBack(_)) {
                interim.signal(signals::HAND_OVER);
                interim.process.has_ended(INTERIM_DAEMON_TIMEOUT);
            }
            interim.signal(Signal::KILL);
        }
        let place = &self.setup.place;
        let at = place.mountpoint.display();
        let store = place.store.display();
        match exit {
            SupervisorExitReason::NotMounted(why) => Err(Error::new(Kind::Invalid, why)),
            SupervisorExitReason::GivenBack(how) => {
                self.connection.close_without_abort();
                let what = match (self.state.serves_with_unconfirmed_takeover(), self.state.is_stopping) {
                    (true, true) => return Ok(()),
                    (true, false) => {
                        "goes back to its last supervisor, since the new daemon died on probation"
                    }
                    (false, _) => "stays with its supervisor, since the new daemon did not start",
                };
                Err(Error::new(Kind::Invalid, format!("the mount at {at} {what}: {how}")))
            }
            SupervisorExitReason::TakenOver => {
                log::info!("another supervisor has taken the mount over");
                self.connection.close_without_abort();
                let is_ending = self.state.is_stopping || self.state.is_giving_back;
                if self.setup.lingers && !is_ending {
                    idle_while_successor_runs(&self.setup, &self.offer, inputs)
                } else {
                    Ok(())
                }
            }
            SupervisorExitReason::Unmounted { unmounts } => {
                // Unmount here if the mount is still there: the daemon may have been stopped before it could unmount.
                let own = mountinfo::read()?.into_iter().find(|mount| place.is_mount_to_replace(mount));
                own.filter(|mount| unmounts && mount.mountpoint == place.mountpoint)
                    .map_or(Ok(()), |m| m.detach())?;
                let status = self.last_status;
                if status.is_some_and(|status| status.success())
                    || !lock_file::was_closed_uncleanly(&place.store)?
                {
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

/// Idles until a stop, or until the next supervisor ends. If that supervisor gives the mount back, executes `mount` again.
fn idle_while_successor_runs(
    setup: &SupervisorSetup<'_>,
    offer: &TakeoverOffer,
    inputs: &Receiver<SupervisorInput>,
) -> Result<()> {
    while offer.is_locked_by_successor()? {
        if let Ok(SupervisorInput::Stop) = inputs.recv_timeout(POLL_INTERVAL_WITHOUT_DAEMON) {
            setup.service.stopping();
            return Ok(());
        }
    }
    if !offer.is_successor_returning_mount()? {
        return Ok(());
    }
    let mut words = std::env::args_os();
    // The words may have relative paths. If they have none, the directory need not exist any more.
    drop(std::env::set_current_dir(&setup.started_in));
    let failure = Command::new(&setup.program).arg0(words.next().unwrap_or_default()).args(words).exec();
    Err(Error::os("cannot take the mount back", failure))
}
