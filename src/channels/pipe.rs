//! The pipe on a daemon's stdout, through which it tells its parent how its start goes.
//!
//! The daemon writes these lines: `progress PHASE COUNT` any number of times, `answer BYTES` if it is supervised, then
//! `ready` or `error: SENTENCE`. Before `ready` it has left the terminal, the session and every standard stream of its
//! parent. More lines of progress follow while it hands the mount over or closes the store.
//!
//! A supervisor's pipe is a socket. With `--max-wait` the daemon says `opened` before its `answer`, and reads one line that
//! describes the FUSE connection. It says `released` once it has let go of that. `outage: SENTENCE` asks the supervisor for
//! a stand-in store. A daemon that serves one says `stand-in CAUSE` before `ready` and whenever the cause changes.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use rustix::process::{Signal, set_parent_process_death_signal};

use super::signals;
use crate::error::{Error, Kind, Result};
use crate::printable::escape_and_join_lines;

/// The daemon's end of the pipe, through which it reports to its parent: the supervisor or the mount command.
pub(crate) struct ParentPipe {
    /// A supervisor takes the closing of the pipe for the daemon's exit, so the pipe stays open.
    pipe: File,
    /// True until the parent has been told that the mount is live.
    is_waiting: AtomicBool,
}

impl ParentPipe {
    /// Takes the pipe off stdout, so that nothing else writes to it and no child inherits it. Call it on the main thread.
    /// Until the mount is live, the daemon gets SIGTERM when its parent dies. Otherwise it might wait for long with the
    /// store locked, and nobody would know of it.
    pub(crate) fn take_from_stdout() -> Result<Self> {
        set_signal_on_parent_death(Some(signals::UNMOUNT_SIGNAL))?;
        let failed = |e| Error::os("cannot open the pipe to the mount command", e);
        let pipe = std::io::stdout().as_fd().try_clone_to_owned().map_err(failed)?;
        rustix::stdio::dup2_stdout(dev_null()?).map_err(|e| failed(e.into()))?;
        Ok(ParentPipe { pipe: pipe.into(), is_waiting: true.into() })
    }

    /// Whether the parent is still waiting to hear that the mount is live.
    pub(crate) fn is_parent_awaiting_mount(&self) -> bool {
        self.is_waiting.load(Ordering::Relaxed)
    }

    /// Writes a line in one piece, since several threads use the pipe.
    fn write_line(&self, line: &str) -> std::io::Result<()> {
        (&self.pipe).write_all(format!("{}\n", escape_and_join_lines(line)).as_bytes())
    }

    /// Reports the progress of a long step. A failed write is ignored, since the final `ready` notices a dead parent.
    pub(crate) fn report_progress(&self, phase: &str, count: u64) {
        drop(self.write_line(&format!("progress {phase} {count}")));
    }

    /// Sends the supervisor this daemon's reply to FUSE_INIT, which the connection's next daemon must keep to.
    pub(crate) fn report_init_reply(&self, answer: &[u8]) {
        drop(self.write_line(&format!("answer {}", STANDARD_NO_PAD.encode(answer))));
    }

    /// Tells the supervisor that the store is open, and waits for its reply, a line that describes the FUSE connection.
    pub(crate) fn wait_for_connection(&self) -> Result<String> {
        let failed = |e| Error::os("cannot ask the supervisor for the FUSE connection", e);
        self.write_line("opened").map_err(failed)?;
        let line = BufReader::new(&self.pipe).lines().next();
        line.unwrap_or_else(|| Err(std::io::ErrorKind::UnexpectedEof.into())).map_err(failed)
    }

    /// Says that another daemon may serve the connection, while this one closes the store.
    pub(crate) fn report_connection_released(&self) {
        drop(self.write_line("released"));
    }

    /// Says why the drive cannot serve. The supervisor then kills this daemon.
    pub(crate) fn report_drive_outage(&self, cause: &str) {
        drop(self.write_line(&format!("outage: {cause}")));
    }

    /// Tells the parent why this daemon serves a stand-in store instead of the real one.
    pub(crate) fn report_stand_in_cause(&self, cause: &str) {
        drop(self.write_line(&format!("stand-in {cause}")));
    }

    /// Detaches from the terminal, and reports that the mount is live. Fails if the parent has exited.
    pub(crate) fn detach_and_report_live(&self, log_file: Option<&File>) -> Result<()> {
        let failed = |e: rustix::io::Errno| Error::os("cannot detach from the terminal", e);
        rustix::stdio::dup2_stderr(log_file.unwrap_or(&dev_null()?)).map_err(failed)?;
        rustix::process::setsid().map_err(failed)?;
        self.report_live_without_detaching()
    }

    /// Reports that the mount is live, without leaving the session or redirecting stderr.
    pub(crate) fn report_live_without_detaching(&self) -> Result<()> {
        self.is_waiting.store(false, Ordering::Relaxed);
        set_signal_on_parent_death(None)?;
        let what = "cannot report that the mount is ready, because the mount command has exited";
        self.write_line("ready").map_err(|e| Error::new(Kind::NotFound, format!("{what}: {e}")))
    }

    /// Reports the error for which the mount has failed.
    pub(crate) fn report_failure(&self, error: &Error) {
        if let Err(e) = self.write_line(&format!("error: {error}")) {
            log::error!("{error} (cannot report this to the mount command: {e})");
        }
    }
}

fn set_signal_on_parent_death(signal: Option<Signal>) -> Result<()> {
    set_parent_process_death_signal(signal)
        .map_err(|e| Error::os("cannot set the daemon's parent-death signal", e))
}

/// A line that a daemon has written to the pipe, parsed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DaemonMessage {
    Progress { phase: String, count: u64 },
    Answer(Vec<u8>),
    Opened,
    Ready,
    Released,
    Outage(String),
    StandIn(String),
    Failed(String),
}

impl DaemonMessage {
    /// Returns `None` for a line that this version does not understand.
    fn parse(line: &str) -> Option<DaemonMessage> {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        match word {
            "ready" => Some(DaemonMessage::Ready),
            "opened" => Some(DaemonMessage::Opened),
            "released" => Some(DaemonMessage::Released),
            "outage:" => Some(DaemonMessage::Outage(rest.to_owned())),
            "stand-in" => Some(DaemonMessage::StandIn(rest.to_owned())),
            "error:" => Some(DaemonMessage::Failed(rest.to_owned())),
            "answer" => STANDARD_NO_PAD.decode(rest).ok().map(DaemonMessage::Answer),
            "progress" => {
                let (phase, count) = rest.rsplit_once(' ')?;
                Some(DaemonMessage::Progress { phase: phase.to_owned(), count: count.parse().ok()? })
            }
            _ => None,
        }
    }
}

/// Reads a daemon's lines until it closes the pipe.
pub(crate) fn read_daemon_messages(pipe: impl Read) -> impl Iterator<Item = DaemonMessage> {
    BufReader::new(pipe).lines().map_while(|line| line.ok()).filter_map(|line| DaemonMessage::parse(&line))
}

/// Reads until the daemon reports success or an error, and passes its progress to `tell`. Returns `None` if it exits first.
pub(crate) fn read_start_outcome(pipe: impl Read, mut tell: impl FnMut(&str, u64)) -> Option<Result<()>> {
    for line in read_daemon_messages(pipe) {
        match line {
            DaemonMessage::Ready => return Some(Ok(())),
            DaemonMessage::Failed(sentence) => return Some(Err(Error::new(Kind::Invalid, sentence))),
            DaemonMessage::Progress { phase, count } => tell(&phase, count),
            DaemonMessage::Answer(_)
            | DaemonMessage::Opened
            | DaemonMessage::Released
            | DaemonMessage::Outage(_)
            | DaemonMessage::StandIn(_) => {}
        }
    }
    None
}

pub(crate) fn dev_null() -> Result<File> {
    File::options()
        .read(true)
        .write(true)
        .open("/dev/null")
        .map_err(|e| Error::os("cannot open /dev/null", e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_daemon_is_heard() {
        let heard =
            |said: &str| read_start_outcome(said.as_bytes(), |_, _| {}).map(|r| r.map_err(|e| e.to_string()));
        assert_eq!(heard("progress scan 1\nready\n"), Some(Ok(())));
        assert_eq!(heard("progress scan 1\nprogress x\nnoise\n"), None);
        assert_eq!(heard("error: cannot open store /s: no\n"), Some(Err("cannot open store /s: no".into())));
        assert_eq!(DaemonMessage::parse("answer AAH/"), Some(DaemonMessage::Answer(vec![0, 1, 255])));
        let progress = DaemonMessage::Progress { phase: "a b".into(), count: 3 };
        assert_eq!(DaemonMessage::parse("progress a b 3"), Some(progress));
    }
}
