//! `fencefs mount --supervise`: the process beside the daemon that starts it again when it dies.
//!
//! It keeps the connection to the kernel ([`crate::fuse::Connection`]), so the mount outlives the daemon: programs wait, and
//! the next daemon takes over where the last one left. Where that cannot be (the daemon is too old for this kernel, or somebody
//! ended the connection) it mounts anew, in the dead mount's place. It serves nothing itself and touches no store.
//!
//! A daemon that dies is followed by another one, the later the more of them have died in a row; while none starts, what
//! programs ask fails. A daemon that serves is asked to make way only for one whose program has shown that it could serve.

use std::ffi::OsString;
use std::io::{BufRead, BufReader};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::iterator::Signals;

use super::args::{self, MountArgs};
use super::background::{Line, Ready, ending};
use super::mailbox::Mailbox;
use super::orphan::{self, Orphan};
use super::sd_notify::Service;
use super::succession::{Offer, Predecessor};
use super::trial::{self, OWN_PROGRAM};
use super::watchdog::{Expect, Watchdog};
use super::{blocked, logging, sd_notify, tenants};
use crate::cli::mountpoint::MountPaths;
use crate::cli::underlay::Underlay;
use crate::cli::{closing, mount, mountinfo, mountpoint, progress};
use crate::error::{Error, Kind, Result};
use crate::fuse::{Connection, ConnectionInfo, HELD_THREADS};
use crate::os::device::Inherited;
use crate::os::process;

/// How long to wait before the start that follows a second death in a row; each further one doubles it.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LAST_PAUSE: Duration = Duration::from_secs(10);
/// A daemon that has served for so long ends a row of deaths.
const SERVED_WELL: Duration = Duration::from_secs(60);
/// So many starts in a row may fail before programs are not left waiting for the next one: the second is of the program that served last.
const PATIENT_STARTS: u32 = 2;
/// So many more may fail if they were killed, as for memory, or had the options of a reload: the next one may well succeed.
const EXCUSED_STARTS: u32 = 2;
/// How often is looked, during a pause, whether the dead mount is still there.
const PAUSE_LOOK: Duration = Duration::from_millis(100);
/// How long the daemon of a mount that is taken up may make no progress in letting go of it and closing the store.
const LETTING_GO_WAIT: Duration = Duration::from_secs(60);
/// How long the kernel must hold the last threads of a daemon, which usually go at once.
const HELD_WAIT: Duration = Duration::from_millis(50);
const END_POLL: Duration = Duration::from_millis(10);

/// What happens to who supervises.
enum Event {
    /// The daemon said something.
    Said(Line),
    /// The daemon is gone.
    Ended(Option<ExitStatus>),
    /// Somebody told us to end.
    Stop,
    /// Somebody told us to have another daemon serve.
    Replace,
    /// Whether the program that is installed now could serve; if not, why.
    Tried(Result<()>),
    /// The daemon has been silent for the time of `--watchdog`.
    Frozen,
}

/// How the service of one daemon ended.
struct End {
    /// `None`: the kernel still holds a thread of it.
    status: Option<ExitStatus>,
    /// Since when it had been live, if it was.
    live_since: Option<Instant>,
    /// Why it was not, in its words.
    refusal: Option<String>,
}

impl End {
    fn cause(&self) -> String {
        let ending = || self.status.map_or_else(|| "it is blocked in the kernel".to_owned(), ending);
        self.refusal.clone().unwrap_or_else(ending)
    }
}

struct Supervisor<'a> {
    args: &'a MountArgs,
    place: MountPaths,
    /// By its path of the start: when the file is replaced, the next daemon is of the new one.
    program: PathBuf,
    daemon_argv: Vec<OsString>,
    mailbox: Mailbox,
    /// The arguments of a reload, for the next daemon. They hold once that serves.
    proposed: Option<Vec<OsString>>,
    /// Why the daemon of a reload did not start. The command hears it once the next daemon serves, or has failed too.
    reload_failure: Option<String>,
    ready: Option<&'a mut Ready>,
    service: Arc<Service>,
    /// Present while a daemon reports progress.
    shown: Option<progress::Progress>,
    tell: Sender<Event>,
    events: Receiver<Event>,
    /// The mount was live at least once.
    announced: bool,
    watchdog: Arc<Watchdog>,
    offer: Offer,
    /// The supervisor from which the mount was taken over, and which watches this claim.
    predecessor: Option<Predecessor>,
    stopping: bool,
    /// Until the first daemon has read what it was to.
    inherited: Option<Inherited>,
    /// The connection whose mount is at the mountpoint, dead or alive.
    placed: Option<u32>,
    /// Deaths in a row.
    deaths: u32,
    /// Starts in a row that came to nothing.
    failed_starts: u32,
    /// How many of them count towards [`EXCUSED_STARTS`].
    excused_starts: u32,
    /// Whether the next daemon was asked for, and does not just replace one that died or failed.
    is_next_requested: bool,
    underlay: Underlay,
    /// How the last daemon has ended, unless it has closed the store.
    left_open: Option<String>,
}

/// Mounts, and keeps the mount alive until somebody unmounts it.
pub(super) fn run(
    args: &MountArgs,
    daemon_argv: &[OsString],
    ready: Option<&mut Ready>,
    inherited: Inherited,
    underlay: Underlay,
) -> Result<()> {
    let service = Arc::new(Service::take());
    logging::start(args)?;
    let orphan = orphan::find(args)?;
    let place = match &orphan {
        Some(orphan) => orphan.place.clone(),
        None => mountpoint::prepare(&args.store, &args.mountpoint)?,
    };
    let signals = Signals::new([SIGTERM, SIGINT, SIGHUP, SIGUSR1])
        .map_err(|e| Error::os("cannot install signal handlers", e))?;
    let (sender, events) = channel();
    listen_to_signals(signals, ready.is_some(), sender.clone())?;
    let daemon_argv = argv_of_daemon(daemon_argv, &place, ready.is_some());
    let placed = place.replaced;
    let watchdog = start_watchdog(&place, args.watchdog(), &service, sender.clone())?;
    let mut supervisor = Supervisor {
        args,
        place,
        program: std::env::current_exe().map_err(|e| Error::os("cannot find the fencefs program", e))?,
        daemon_argv,
        mailbox: Mailbox::new()?,
        proposed: None,
        reload_failure: None,
        ready,
        service,
        shown: None,
        tell: sender,
        events,
        announced: false,
        watchdog,
        offer: Offer::new()?,
        predecessor: None,
        stopping: false,
        inherited: Some(inherited),
        placed,
        deaths: 0,
        failed_starts: 0,
        excused_starts: 0,
        is_next_requested: true,
        underlay,
        left_open: None,
    };
    supervisor.supervise(orphan)
}

fn start_watchdog(
    place: &MountPaths,
    limit: Option<Duration>,
    service: &Arc<Service>,
    tell: Sender<Event>,
) -> Result<Arc<Watchdog>> {
    Watchdog::start(place.mountpoint.clone(), limit, Arc::clone(service), move || {
        drop(tell.send(Event::Frozen))
    })
}

/// The daemon's arguments: the paths as they are from everywhere, and none of what is only the supervisor's.
fn argv_of_daemon(argv: &[OsString], place: &MountPaths, in_background: bool) -> Vec<OsString> {
    let is_supervisors = |arg: &&OsString| {
        ["--supervise", "--take-over", "--seal-mountpoint", "--require-drive="].iter().any(|word| arg == word)
            || arg.as_encoded_bytes().starts_with(b"--watchdog=")
    };
    let mut argv: Vec<OsString> = argv.iter().filter(|arg| !is_supervisors(arg)).cloned().collect();
    argv[1] = place.store.clone().into();
    argv[2] = place.mountpoint.clone().into();
    if !in_background {
        argv.push("--keep-stderr".into());
    }
    argv
}

fn listen_to_signals(mut signals: Signals, in_background: bool, tell: Sender<Event>) -> Result<()> {
    let listen = move || {
        for signal in signals.forever() {
            let event = match signal {
                SIGHUP if in_background => continue,
                SIGUSR1 => Event::Replace,
                _ => Event::Stop,
            };
            if tell.send(event).is_err() {
                return;
            }
        }
    };
    let spawned = std::thread::Builder::new().name("signals".into()).spawn(listen);
    spawned.map(drop).map_err(|e| Error::os("cannot start the signal thread", e))
}

impl Supervisor<'_> {
    fn supervise(&mut self, orphan: Option<Orphan>) -> Result<()> {
        let settings = self.args.mount_settings(mount::is_root());
        let mut connection = match orphan {
            Some(orphan) => self.take_up(orphan)?,
            None => Connection::new(&self.place.store, &settings)?,
        };
        loop {
            let Some(handed) = connection.hand() else {
                if self.announced {
                    log::warn!(
                        "the mount cannot be handed over, so it is replaced by a new one: programs must \
                         reopen their files"
                    );
                }
                connection = Connection::new(&self.place.store, &settings)?;
                continue;
            };
            let end = self.serve(&mut connection, &handed)?;
            if end.live_since.is_none() && self.predecessor.as_ref().is_some_and(|p| !p.is_confirmed()) {
                connection.leave();
                let at = self.place.mountpoint.display();
                let why = format!(
                    "the mount at {at} stays with its supervisor, since the new daemon did not start: {}",
                    end.cause()
                );
                return Err(Error::new(Kind::Invalid, why));
            }
            if self.offer.is_claimed()? || self.offer.is_taken()? {
                if self.stand_by()? {
                    connection.leave();
                    return self.linger();
                }
                // The successor may have used the next daemon number.
                connection.hand();
            }
            self.note_end(&end)?;
            if self.is_over(&connection)? {
                return self.say_how_closed();
            }
            self.judge(&connection, &end)?;
            if self.failed_starts >= PATIENT_STARTS + self.excused_starts && !connection.is_unseen() {
                // Nobody is to wait for a daemon that does not start: what waits fails, and the place stays taken.
                connection = Connection::new(&self.place.store, &settings)?;
            }
            if !self.pause(&connection)? {
                return self.say_how_closed();
            }
        }
    }

    /// Waits while a successor starts its daemon. Returns whether the mount is the successor's now.
    fn stand_by(&mut self) -> Result<bool> {
        loop {
            let is_claimed = self.offer.is_claimed()?;
            if self.offer.is_taken()? || (is_claimed && self.stopping) {
                log::info!("another supervisor has taken the mount over");
                return Ok(true);
            }
            if !is_claimed {
                log::warn!("another supervisor failed to take the mount over, so this one keeps it");
                return Ok(false);
            }
            self.wait_for_stop();
        }
    }

    /// After a take-over. In the foreground, a supervisor with `--take-over` stays until it is stopped or its successor ends: a
    /// container that exits is restarted, and would take the mount back.
    fn linger(&mut self) -> Result<()> {
        while self.args.take_over && self.ready.is_none() && !self.stopping && self.offer.is_claimed()? {
            self.wait_for_stop();
        }
        Ok(())
    }

    /// Waits a moment, and notes a request to stop.
    fn wait_for_stop(&mut self) {
        if let Ok(Event::Stop) = self.events.recv_timeout(PAUSE_LOOK) {
            self.stopping = true;
            self.service.stopping();
        }
    }

    /// Notes how the daemon left the store.
    fn note_end(&mut self, end: &End) -> Result<()> {
        let is_closed = end.status.is_some_and(|status| status.success());
        let is_open = !is_closed && closing::was_left_open(&self.place.store)?;
        self.left_open = is_open.then(|| end.status.map_or_else(|| "it was killed".to_owned(), ending));
        Ok(())
    }

    /// The mount is over: an error where its store was not closed in order.
    fn say_how_closed(&self) -> Result<()> {
        let Some(how) = &self.left_open else { return Ok(()) };
        let (at, store) = (self.place.mountpoint.display(), self.place.store.display());
        let sentence = format!(
            "{at} is unmounted, but its daemon has not closed {store} cleanly ({how}): the next mount scans every record"
        );
        Err(Error::new(Kind::Io(libc::EIO), sentence))
    }

    /// Takes a live mount over: its daemon lets go of it once the installed program has shown that it could serve.
    /// An error: that daemon goes on.
    fn take_up(&mut self, mut orphan: Orphan) -> Result<Connection> {
        let at = self.place.mountpoint.display().to_string();
        let stays = |e: Error| e.context(format!("the mount at {at} is not taken over"));
        orphan.claim().map_err(stays)?;
        trial::ask(self.command(&self.program, None))
            .and_then(|()| self.refuse_mounts_inside(orphan.connection()))
            .map_err(stays)?;
        orphan.dismiss().map_err(stays)?;
        if !orphan.is_gone_unless_stalled(LETTING_GO_WAIT, &mut |phase, count| self.progress(phase, count))? {
            let why = format!(
                "its daemon (process {}) did not release it within {LETTING_GO_WAIT:?} of its last progress",
                orphan.pid
            );
            return Err(stays(Error::new(Kind::Busy, why)));
        }
        // From here on nobody else serves it.
        self.announced = true;
        let is_handed_over = orphan.can_hand_over();
        let (connection, predecessor) = orphan.into_connection()?;
        self.predecessor = predecessor;
        if (is_handed_over && !connection.is_alive()) || !self.has_own_mount()? {
            return Err(stays(Error::new(Kind::NotFound, "it was unmounted meanwhile (mount it again)")));
        }
        log::info!("the mount at {at} is taken over from another supervisor");
        Ok(connection)
    }

    /// Whether the mount is over: somebody unmounted it, or told us to. Its daemon may have died after that. As long as it is in another
    /// namespace, or somebody has a file of it open, it is not.
    fn is_over(&self, connection: &Connection) -> Result<bool> {
        let mounts = mountinfo::read()?;
        let mount = mounts.iter().find(|m| self.is_placed(m));
        if let Some(mount) = mount.filter(|m| self.stopping && m.mountpoint == self.place.mountpoint) {
            // It was told to end before it could answer.
            mountpoint::detach(mount)?;
        }
        Ok(self.stopping || (self.announced && mount.is_none() && !connection.is_alive()))
    }

    /// Whether this is the mount that programs see, or a bind mount of it.
    fn is_placed(&self, mount: &mountinfo::MountEntry) -> bool {
        self.placed.is_some_and(|number| is_of(mount, &self.place.store, number))
    }

    /// Counts a death; an error where the mount was never live.
    fn judge(&mut self, connection: &Connection, end: &End) -> Result<()> {
        let how = end.cause();
        let is_in_order = end.status.map_or_else(|| connection.was_let_go(), |status| status.success());
        let let_go = end.live_since.is_some() && is_in_order;
        if !self.announced {
            let what = if end.refusal.is_some() { String::new() } else { "the daemon died: ".to_owned() };
            return Err(Error::new(Kind::Invalid, format!("{what}{how}")));
        }
        let has_served_well = end.live_since.is_some_and(|since| since.elapsed() >= SERVED_WELL);
        self.deaths = match let_go {
            true => 0,
            false if has_served_well => 1,
            false => self.deaths.saturating_add(1),
        };
        self.failed_starts = if end.live_since.is_some() { 0 } else { self.failed_starts.saturating_add(1) };
        if let_go {
            log::info!("the daemon has released the mount; a new daemon takes it over");
            return Ok(());
        }
        let (what, pause) =
            (if end.live_since.is_some() { "died" } else { "did not start" }, pause_after(self.deaths));
        let when = if pause.is_zero() { "now".to_owned() } else { format!("in {pause:?}") };
        log::error!("the daemon {what} ({how}); a new daemon takes its mount over {when}");
        self.service.status(&format!("The daemon {what} and is started again: {how}"));
        Ok(())
    }

    /// Waits before the next start; false where there is to be none, since the mount is over.
    fn pause(&mut self, connection: &Connection) -> Result<bool> {
        let until = Instant::now() + pause_after(self.deaths);
        loop {
            // While the next mount has no place, the dead one is still at its own.
            if self.is_over(connection)? || (connection.is_unseen() && !self.has_own_mount()?) {
                return Ok(false);
            }
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(true);
            }
            match self.events.recv_timeout(left.min(PAUSE_LOOK)) {
                Ok(Event::Stop) => {
                    self.stopping = true;
                    self.service.stopping();
                    return self.is_over(connection).map(|_| false);
                }
                // Somebody has mended what was wrong.
                Ok(Event::Replace) => return self.read_mailbox().map(|()| true),
                _ => {}
            }
        }
    }

    /// Starts a daemon and stays with it until it is gone. A reload fails if its daemon does not come up.
    fn serve(&mut self, connection: &mut Connection, handed: &ConnectionInfo) -> Result<End> {
        let mut reload = self.proposed.take();
        if reload.is_some() {
            self.is_next_requested = self.mailbox.is_awaited()?;
            reload = reload.filter(|_| self.is_next_requested);
        }
        let end = self.follow(connection, handed, reload.as_deref())?;
        let was_killed = end.status.is_some_and(|status| status.signal() == Some(libc::SIGKILL));
        if end.live_since.is_some() {
            self.excused_starts = 0;
        } else if was_killed || reload.is_some() {
            self.excused_starts = EXCUSED_STARTS.min(self.excused_starts + 1);
        }
        self.answer_failed_reload()?;
        if reload.is_some() && end.live_since.is_none() {
            let why = format!("the new daemon did not start, so the old options stay: {}", end.cause());
            self.reload_failure = Some(why);
        }
        Ok(end)
    }

    fn answer_failed_reload(&mut self) -> Result<()> {
        self.reload_failure.take().map_or(Ok(()), |why| self.mailbox.answer(Some(&why)))
    }

    /// Takes the request of a reload, if the last SIGUSR1 came with one.
    fn read_mailbox(&mut self) -> Result<()> {
        self.answer_failed_reload()?;
        self.proposed = self.mailbox.take()?.or(self.proposed.take());
        Ok(())
    }

    /// Keeps the arguments of a reload whose daemon serves.
    fn adopt(&mut self, argv: &[OsString]) -> Result<()> {
        self.daemon_argv = argv_of_daemon(argv, &self.place, self.ready.is_some());
        let limit =
            argv.iter().find_map(|arg| args::watchdog(arg.to_str()?.strip_prefix("--watchdog=")?).ok()?.0);
        self.watchdog = start_watchdog(&self.place, limit, &self.service, self.tell.clone())?;
        self.mailbox.answer(None)
    }

    /// Runs one daemon, with the arguments of `reload` if given, and handles events until it is gone.
    fn follow(
        &mut self,
        connection: &mut Connection,
        handed: &ConnectionInfo,
        reload: Option<&[OsString]>,
    ) -> Result<End> {
        let (pid, process) = match self.start(connection, handed, reload) {
            // Its file may be missing for a moment, while it is replaced.
            Err(e) if self.announced => {
                return Ok(End { status: None, live_since: None, refusal: Some(e.to_string()) });
            }
            started => started?,
        };
        let (mut live_since, mut refusal, mut replace, mut is_trying) = (None, None, false, false);
        if self.announced {
            self.watchdog.expect(Expect::Progress { failed_starts: self.failed_starts });
        }
        if self.stopping {
            send(&process, Signal::TERM);
        }
        loop {
            match self.events.recv().expect("one sender is our own") {
                Event::Said(Line::Progress { phase, count }) => self.progress(&phase, count),
                Event::Said(Line::Answer(answer)) => connection.note_answer(answer),
                Event::Said(Line::Failed(sentence)) => refusal = Some(sentence),
                Event::Said(Line::Ready) => {
                    live_since = Some(Instant::now());
                    if connection.is_unseen() {
                        if self.announced && !self.has_own_mount()? {
                            // Somebody unmounted what was dead.
                            self.stopping = true;
                            send(&process, Signal::TERM);
                            continue;
                        }
                        connection.attach(&self.place.mountpoint, self.placed)?;
                        self.placed = Some(connection.number());
                    }
                    reload.map_or(Ok(()), |argv| self.adopt(argv))?;
                    self.watchdog.expect(Expect::Answers);
                    self.predecessor.as_mut().map_or(Ok(()), Predecessor::confirm)?;
                    self.live()?;
                    self.answer_failed_reload()?;
                    if std::mem::take(&mut replace) {
                        is_trying = true;
                        self.read_mailbox()?;
                        self.try_out()?;
                    }
                }
                Event::Stop => {
                    self.stopping = true;
                    self.service.stopping();
                    send(&process, Signal::TERM);
                }
                Event::Replace if live_since.is_some() => {
                    self.read_mailbox()?;
                    // Whoever asks twice is answered once.
                    if !std::mem::replace(&mut is_trying, true) {
                        self.try_out()?;
                    }
                }
                // It was to follow one that has died since.
                Event::Tried(_) if live_since.is_none() => {}
                Event::Tried(found) => {
                    is_trying = false;
                    match found.and_then(|()| self.refuse_mounts_inside(connection.number())) {
                        Ok(()) => {
                            self.is_next_requested = true;
                            send(&process, Signal::USR1);
                        }
                        Err(e) => self.keeps_serving(&e)?,
                    }
                }
                // One that is starting does not listen yet, and may be of a program that was replaced since.
                Event::Replace => replace = true,
                Event::Frozen if self.watchdog.is_frozen() => {
                    let opens_or_closes = live_since.is_none() || connection.was_let_go();
                    if opens_or_closes && blocked::on_disk(pid) {
                        self.watchdog.note_progress();
                        continue;
                    }
                    let what = if opens_or_closes { "made no progress" } else { "not answered" };
                    let why =
                        format!("the daemon has {what} for {:.0?} and is killed", self.watchdog.silence());
                    log::error!("{why}");
                    refusal = refusal.or(live_since.is_none().then_some(why));
                    self.watchdog.expect(Expect::Nothing);
                    send(&process, Signal::KILL);
                }
                Event::Frozen => {}
                Event::Ended(status) => {
                    self.watchdog.expect(Expect::Nothing);
                    return Ok(End { status, live_since, refusal });
                }
            }
        }
    }

    /// Whether the mount that is to be replaced is there; an error where another one covers it.
    fn has_own_mount(&self) -> Result<bool> {
        let mounts = mountinfo::read()?;
        match mountinfo::topmost(&mounts, &self.place.mountpoint) {
            None => Ok(false),
            // Another one of the same store has come since ours was unmounted.
            Some(mount) if mount.is_fencefs() && mount.source == self.place.store => {
                Ok(self.is_placed(mount))
            }
            Some(other) => {
                let (at, what) = (self.place.mountpoint.display(), &other.fstype);
                let why = format!(
                    "the mount at {at} cannot be recreated: a filesystem of type {what} was mounted over it"
                );
                Err(Error::new(Kind::Busy, why))
            }
        }
    }

    /// An error where something is mounted on a directory of the mount, wherever that is mounted: the kernel would detach it when it looks
    /// that directory up again. What covers the mount is not on one.
    fn refuse_mounts_inside(&self, connection: u32) -> Result<()> {
        let mounts = mountinfo::read()?;
        let is_inside = |inner: &&mountinfo::MountEntry| {
            let mut outer = mounts.iter().filter(|m| is_of(m, &self.place.store, connection));
            outer.any(|outer| inner.parent == outer.id && inner.mountpoint != outer.mountpoint)
        };
        let Some(inside) = mounts.iter().find(is_inside) else { return Ok(()) };
        let why = format!("something is mounted inside it, at {}", inside.mountpoint.display());
        Err(Error::new(Kind::Busy, why))
    }

    fn keeps_serving(&mut self, why: &Error) -> Result<()> {
        log::error!("the mount is not handed on: {why}");
        self.service.status(&format!("Serving {}; not handed on: {why}", self.place.mountpoint.display()));
        self.proposed = None;
        self.mailbox.answer(Some(&format!("the old daemon goes on: {why}")))
    }

    /// Has the program that is installed now show whether it could serve. [`Event::Tried`] tells.
    fn try_out(&self) -> Result<()> {
        let command = self.command(&self.program, self.proposed.as_deref());
        let (program, tell) = (self.program.clone(), self.tell.clone());
        let spawned = std::thread::Builder::new().name("trial".into()).spawn(move || {
            let found = trial::ask(command)
                .map_err(|e| e.context(format!("{} could not serve it", program.display())));
            drop(tell.send(Event::Tried(found)));
        });
        spawned.map(drop).map_err(|e| Error::os("cannot start a thread", e))
    }

    /// A program with the daemon's arguments or those of a reload, which says on a pipe how it goes.
    fn command(&self, program: &Path, reload: Option<&[OsString]>) -> Command {
        let reload = reload.map(|argv| argv_of_daemon(argv, &self.place, self.ready.is_some()));
        let mut command = Command::new(program);
        command
            .arg0(&self.program)
            .args(reload.as_ref().unwrap_or(&self.daemon_argv))
            .env_remove(sd_notify::SOCKET)
            .env_remove(sd_notify::WATCHDOG)
            .stdout(Stdio::piped());
        command
    }

    /// Starts a daemon, and returns its ID and a pidfd.
    fn start(
        &mut self,
        connection: &Connection,
        handed: &ConnectionInfo,
        reload: Option<&[OsString]>,
    ) -> Result<(u32, OwnedFd)> {
        let is_requested = std::mem::take(&mut self.is_next_requested);
        // Where the installed one does not start, the one that this is has served before.
        let program = if reload.is_some() || self.failed_starts.is_multiple_of(2) {
            &self.program
        } else {
            Path::new(OWN_PROGRAM)
        };
        let failed = |e| Error::os(format!("cannot start {}", program.display()), e);
        let device = connection.device().try_clone_to_owned().map_err(failed)?;
        let mut child = self
            .command(program, reload)
            .arg(format!("--handed={handed}"))
            .env(tenants::APPLIES, is_requested.to_string())
            .stdin(Stdio::from(device))
            .spawn()
            .map_err(failed)?;
        // It cannot be reaped before the thread below begins.
        let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty());
        let process = (child.id(), process.map_err(|e| failed(e.into()))?);
        let (sender, stdout) = (self.tell.clone(), child.stdout.take().expect("stdout is piped"));
        let listen = move || {
            for line in BufReader::new(stdout).lines().map_while(|line| line.ok()) {
                if let Some(line) = Line::parse(&line) {
                    drop(sender.send(Event::Said(line)));
                }
            }
            let ended = end_of(&mut child);
            let is_held = matches!(ended, Ok(None));
            match ended {
                Ok(status) => drop(sender.send(Event::Ended(status))),
                Err(e) => log::error!("cannot wait for the daemon: {e}"),
            }
            if is_held && let Err(e) = child.wait() {
                log::debug!("cannot wait for the last thread of a daemon: {e}");
            }
        };
        let spawned = std::thread::Builder::new().name("daemon".into()).spawn(listen);
        spawned.map_err(|e| Error::os("cannot start a thread", e))?;
        Ok(process)
    }

    fn progress(&mut self, phase: &str, count: u64) {
        self.watchdog.note_progress();
        self.service.progress(phase, count);
        match &mut self.ready {
            Some(ready) => ready.progress(phase, count),
            None => self.shown.get_or_insert_with(progress::Progress::new).update(phase, count),
        }
    }

    /// The mount answers: whoever waits for that is told, once.
    fn live(&mut self) -> Result<()> {
        self.shown = None;
        self.underlay.commit();
        self.service.ready(&self.place.mountpoint);
        self.inherited.take().into_iter().for_each(Inherited::close);
        if std::mem::replace(&mut self.announced, true) {
            log::info!("the mount is served again");
        }
        match &mut self.ready {
            Some(ready) if ready.is_waiting() => ready.live(logging::open_file(self.args)?),
            _ => Ok(()),
        }
    }
}

/// How long to wait after so many deaths in a row: after the first not at all.
fn pause_after(deaths: u32) -> Duration {
    match deaths.checked_sub(2) {
        None => Duration::ZERO,
        Some(more) => FIRST_PAUSE.saturating_mul(1 << more.min(16)).min(LAST_PAUSE),
    }
}

/// Whether this is the mount of a store through a connection. The number alone may be another mount's by now: the kernel gives it
/// again once the mount is gone.
fn is_of(mount: &mountinfo::MountEntry, store: &Path, connection: u32) -> bool {
    mount.is_fencefs() && mount.device == (0, connection) && mount.source == store
}

/// How a daemon has ended whose descriptors are closed. `None` where nothing is left of it but threads which the kernel holds for
/// programs that wait for an answer: those go once the next daemon has given it.
fn end_of(daemon: &mut Child) -> std::io::Result<Option<ExitStatus>> {
    let mut held_since = None;
    loop {
        if let Some(status) = daemon.try_wait()? {
            return Ok(Some(status));
        }
        if !process::is_held(daemon.id(), HELD_THREADS) {
            held_since = None;
        } else if held_since.get_or_insert_with(Instant::now).elapsed() >= HELD_WAIT {
            return Ok(None);
        }
        std::thread::sleep(END_POLL);
    }
}

/// A daemon that is gone meanwhile needs no signal.
fn send(process: &OwnedFd, signal: Signal) {
    if let Err(e) = pidfd_send_signal(process.as_fd(), signal) {
        log::debug!("cannot signal the daemon: {e}");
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

    #[test]
    fn a_number_that_was_given_again_is_another_mounts() {
        let line =
            |store: &str| format!("36 35 0:98 / /mnt/a rw,nosuid shared:1 - fuse.fencefs {store} rw\n");
        let is_ours = |store| {
            let mounts = mountinfo::parse(line(store).as_bytes());
            assert_eq!(mounts.len(), 1);
            is_of(&mounts[0], Path::new("/srv/a"), 98)
        };
        assert!(is_ours("/srv/a"));
        assert!(!is_ours("/srv/b"));
    }
}
