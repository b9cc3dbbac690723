//! Starts a daemon as the supervisor's child, reads the lines that it writes, and notices when it ends.

use std::io::Write;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{self, Command, ExitStatus};
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::channels::pipe::{self, DaemonMessage};
use crate::channels::threads;
use crate::error::{Error, Kind, Result};
use crate::os::other_process::OtherProcess;
use crate::store::StandInCause;
use crate::sync::spawn;

/// How long a dead daemon's last threads must stay blocked before it counts as gone. They usually end at once.
const BLOCKED_THREADS_WAIT: Duration = Duration::from_millis(50);
/// How long a killed daemon gets to end, if its drive may hang.
pub(super) const KILL_WAIT: Duration = Duration::from_secs(1);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What the listening thread tells the supervisor about a daemon: a line from its pipe, or its end.
pub(super) enum DaemonReport {
    WroteLine(DaemonMessage),
    /// The daemon is gone. It has no exit status yet if one of its threads is still blocked in the kernel.
    Ended(Option<ExitStatus>),
}

/// A child process of the supervisor: the store's daemon, or the interim daemon that serves while the store opens.
pub(super) struct DaemonChild {
    pub(super) process: OtherProcess,
    socket: UnixStream,
    pub(super) live_since: Option<Instant>,
    /// Why the daemon serves a stand-in store in place of the real one, if it has reported that.
    pub(super) stand_in_cause: Option<StandInCause>,
    /// The error with which the daemon's start has failed, or the reason for which the supervisor has killed it.
    pub(super) refusal: Option<String>,
    /// When the daemon is to be killed. After the kill, this is when it counts as gone even if it has not exited.
    pub(super) deadline: Option<Instant>,
    pub(super) is_killed: bool,
}

impl DaemonChild {
    /// Starts a daemon with the connection `device` on its stdin, and a thread that passes its ID and its reports to `tell`.
    pub(super) fn start(
        mut command: Command,
        device: BorrowedFd<'_>,
        tell: impl Fn(u32, DaemonReport) + Send + 'static,
    ) -> Result<DaemonChild> {
        let what = format!("cannot start {}", command.get_program().display());
        let failed = |e| Error::os(what.clone(), e);
        let (socket, stdout) = UnixStream::pair().map_err(failed)?;
        let heard = socket.try_clone().map_err(failed)?;
        // Start the listening thread first, so that a limit on tasks cannot leave a daemon whose pipe nobody reads.
        let (send, started) = channel();
        spawn("daemon", move || {
            started.into_iter().for_each(|child| forward_lines_and_exit(child, &heard, &tell))
        })?;
        command.stdin(device.try_clone_to_owned().map_err(failed)?).stdout(OwnedFd::from(stdout));
        let child = command.spawn().map_err(failed)?;
        // The pid cannot have been reused: only the thread spawned above reaps the child, and it gets the child only below.
        let process = OtherProcess::open(child.id());
        let process =
            process.ok_or_else(|| Error::new(Kind::NotFound, format!("{what}: it has no pidfd")))?;
        drop(send.send(child));
        Ok(DaemonChild {
            process,
            socket,
            live_since: None,
            stand_in_cause: None,
            refusal: None,
            deadline: None,
            is_killed: false,
        })
    }

    /// Sends a line to the daemon. A failed write is ignored, since the listening thread reports the daemon's death.
    pub(super) fn send_line(&self, line: &str) {
        drop((&self.socket).write_all(format!("{line}\n").as_bytes()));
    }

    pub(super) fn signal(&self, signal: Signal) {
        if let Err(e) = self.process.signal(signal) {
            log::debug!("{e}");
        }
    }

    /// Kills the daemon. After `max_wait` it counts as gone even if it has not exited, since it may be stuck on a drive.
    pub(super) fn kill(&mut self, why: String, max_wait: Option<Duration>) {
        self.refusal.get_or_insert(why);
        self.is_killed = true;
        self.deadline = max_wait.map(|wait| Instant::now() + wait);
        self.signal(Signal::KILL);
    }
}

fn forward_lines_and_exit(mut child: process::Child, heard: &UnixStream, tell: &impl Fn(u32, DaemonReport)) {
    let pid = child.id();
    for line in pipe::read_daemon_messages(heard) {
        tell(pid, DaemonReport::WroteLine(line));
    }
    let told = wait_for_exit_status(&mut child).map(|status| tell(pid, DaemonReport::Ended(status)));
    if let Err(e) = told.and_then(|()| child.wait()) {
        log::error!("cannot wait for the daemon: {e}");
    }
}

/// Waits for the exit status of a daemon that has closed its pipe. Returns `None` if only threads are left that are blocked
/// in the kernel behind unanswered FUSE requests. Those threads end once the next daemon answers the requests.
fn wait_for_exit_status(daemon: &mut process::Child) -> std::io::Result<Option<ExitStatus>> {
    let mut blocked_since = None;
    loop {
        if let Some(status) = daemon.try_wait()? {
            return Ok(Some(status));
        }
        if !threads::is_dead_but_for_blocked_threads(daemon.id()) {
            blocked_since = None;
        } else if blocked_since.get_or_insert_with(Instant::now).elapsed() >= BLOCKED_THREADS_WAIT {
            return Ok(None);
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
}
