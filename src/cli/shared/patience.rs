//! Time limits for a command's calls on a mount. Once the daemon has read a FUSE request, the caller stays blocked in the
//! kernel until the reply, whatever signal comes. So a helper process, the *relay*, does all reads and writes of a mount's
//! files, and the command can exit without it.
//!
//! No daemon answers while it scans, loads or saves its store. A command shows that work, and waits while it advances.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use serde::de::DeserializeOwned;

use super::progress::Progress;
use crate::error::{Error, Kind, Result};
use crate::os::other_process::OWN_PROGRAM;
use crate::printable::shell_word;

/// How long the daemon may take to answer, for commands that have no limit of their own.
pub(in crate::cli) const DAEMON_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a command that waits for long work looks whether that advances.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long the helper process gets to exit, and so to release the mount, once its command has closed its stdin.
const HELPER_EXIT_TIMEOUT: Duration = Duration::from_secs(1);
const SCAN_OR_HAND_OVER_TEXT: &str = "the store's scan or hand-over";

/// What the `fencefs relay` helper process does on a command's behalf.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(in crate::cli) enum HelperProcessTask {
    /// Forwards command lines to the mount's control file, and returns the replies.
    Control,
    /// Reads the mount's file `.fencefs/status`.
    Status,
    /// Reads the mount's file `.fencefs/requests`.
    Requests,
    /// Reads the mount's file `.fencefs/fleet`.
    Fleet,
    /// Asks for the attributes, past the kernel's cache.
    Look,
    /// Checks whether the path is a store's directory, rather than a mountpoint.
    Store,
    /// Pins files.
    Pin,
    /// Unpins files.
    Unpin,
    /// Pins files for a limited time. The first argument is that time in seconds.
    Retain,
    /// Finds pinned files.
    ListPins,
    /// Makes a path canonical.
    Resolve,
    /// Measures a store's filesystem.
    Disk,
    /// Tests what a user may do in a directory.
    Rights,
    /// Reads from a store's lock file how far its daemon's start or stop is.
    Progress,
}

/// The helper process's answer. The outer error means that none came. The inner one is that of the helper's system call.
type HelperProcessAnswer<T> = Result<io::Result<T>>;

/// A command's handle on its `fencefs relay` helper process, which makes the calls on the mount that may hang.
pub(in crate::cli) struct MountCallHelperProcess {
    process: Child,
    words: Receiver<String>,
    /// An answer did not come in time. It may still come, and would then be mistaken for the answer to the next request.
    has_overdue_answer: bool,
    /// Whether progress in opening or closing the store restarts a timeout.
    pub(super) awaits_store: bool,
}

/// Follows the progress in opening or closing a mount's store, through a second helper process, as the disk may hang.
#[derive(Default)]
struct StoreOpenCloseWatcher {
    relay: Option<MountCallHelperProcess>,
    /// The phase and progress count of the store's opening or closing, if that was seen to advance and has not ended.
    last: Option<(String, u64)>,
    progress_line: Option<Progress>,
}

impl StoreOpenCloseWatcher {
    /// Whether the work has advanced since the last call.
    fn poll_has_advanced(&mut self, place: &Path) -> bool {
        if self.relay.is_none() {
            self.relay = MountCallHelperProcess::start(HelperProcessTask::Progress, [place]).ok();
        }
        let Some(relay) = &mut self.relay else { return false };
        let Some(word) = relay.send_line("").ok().and_then(|()| relay.words.try_iter().last()) else {
            return false;
        };
        self.last = word.strip_prefix("reply ").and_then(|note| serde_json::from_str(note).ok());
        true
    }

    fn show_progress(&mut self) {
        if let Some((phase, count)) = &self.last {
            let work = format!("waiting for {SCAN_OR_HAND_OVER_TEXT}; {phase}");
            self.progress_line.get_or_insert_with(Progress::new).update(&work, *count);
        }
    }

    /// The error for a wait that has timed out while the store was being opened or closed. `None` if no such work was seen.
    fn timeout_error_with_progress(&self, limit: Duration, place: &Path) -> Option<Error> {
        let (phase, count) = self.last.as_ref()?;
        let sentence = format!(
            "{}: the daemon did not answer within {limit:?}, because it is in {SCAN_OR_HAND_OVER_TEXT} \
             ({phase}: {count} so far); if that count stays the same, check the disk",
            place.display()
        );
        Some(Error::new(Kind::NoAnswer, sentence))
    }
}

/// Whether a wait has ended because the daemon is opening or closing its store.
pub(in crate::cli) fn is_store_open_or_close_timeout(error: &Error) -> bool {
    error.to_string().contains(SCAN_OR_HAND_OVER_TEXT)
}

impl Drop for MountCallHelperProcess {
    /// Waits for the helper process to exit, so that it does not keep the mount busy if the next command unmounts.
    fn drop(&mut self) {
        drop(self.process.stdin.take());
        let until = Instant::now() + HELPER_EXIT_TIMEOUT;
        while !self.has_overdue_answer
            && matches!(self.process.try_wait(), Ok(None))
            && Instant::now() < until
        {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl MountCallHelperProcess {
    pub(in crate::cli) fn start(
        task: HelperProcessTask,
        paths: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Result<Self> {
        let failed = |e| Error::os("cannot start the helper process that talks to the daemon", e);
        let task = task.to_possible_value().expect("no task is skipped");
        let mut process = Command::new(OWN_PROGRAM)
            .arg0("fencefs")
            .args(["relay", &std::process::id().to_string(), task.get_name(), "--"])
            .args(paths)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .map_err(failed)?;
        let (sender, words) = channel();
        let said = BufReader::new(process.stdout.take().expect("stdout is piped"));
        let listen = move || said.lines().map_while(|line| line.ok()).try_for_each(|line| sender.send(line));
        std::thread::Builder::new().spawn(listen).map_err(failed)?;
        Ok(MountCallHelperProcess { process, words, has_overdue_answer: false, awaits_store: true })
    }

    /// Whether the helper process still waits for the daemon's answer to an earlier request that has timed out.
    pub(in crate::cli) fn has_overdue_answer(&self) -> bool {
        self.has_overdue_answer
    }

    /// Writes a line to the helper process's stdin, such as a command for the control file.
    pub(in crate::cli) fn send_line(&mut self, line: &str) -> Result<()> {
        if self.has_overdue_answer {
            return Err(Error::new(Kind::NoAnswer, "the daemon has not answered an earlier request"));
        }
        let relay = self.process.stdin.as_mut().expect("stdin is piped");
        writeln!(relay, "{line}").map_err(|e| Error::os("cannot send the request to the daemon", e))
    }

    /// Waits for the helper process's next answer: a reply, or the error of its system call on `place`.
    ///
    /// # Errors
    /// [`Kind::NoAnswer`] after `limit`.
    pub(in crate::cli) fn receive<T: DeserializeOwned>(
        &mut self,
        limit: Duration,
        place: &Path,
    ) -> HelperProcessAnswer<T> {
        let said = self.receive_while_progressing(limit, place, &mut || false)?;
        Ok(said.and_then(|said| Ok(serde_json::from_str(&said)?)))
    }

    /// Like [`MountCallHelperProcess::receive`], but the reply stays text, and the limit begins again whenever `advances`
    /// returns true.
    pub(in crate::cli) fn receive_while_progressing(
        &mut self,
        limit: Duration,
        place: &Path,
        advances: &mut dyn FnMut() -> bool,
    ) -> HelperProcessAnswer<String> {
        let mut since = Instant::now();
        let mut work = StoreOpenCloseWatcher::default();
        let word = loop {
            let left = limit.saturating_sub(since.elapsed());
            match self.words.recv_timeout(left.min(PROGRESS_POLL_INTERVAL)) {
                Ok(word) => break word,
                Err(RecvTimeoutError::Disconnected) => break "failed 0".to_owned(),
                Err(RecvTimeoutError::Timeout) if left.is_zero() => {
                    self.has_overdue_answer = true;
                    return Err(work
                        .timeout_error_with_progress(limit, place)
                        .unwrap_or_else(|| no_answer_error(limit, place)));
                }
                Err(RecvTimeoutError::Timeout) if work.poll_has_advanced(place) && self.awaits_store => {
                    work.show_progress();
                    since = Instant::now();
                }
                Err(RecvTimeoutError::Timeout) if advances() => since = Instant::now(),
                Err(RecvTimeoutError::Timeout) => {}
            }
        };
        let (kind, rest) = word.split_once(' ').unwrap_or((&word, ""));
        Ok(match kind {
            "failed" => Err(io::Error::from_raw_os_error(rest.parse().unwrap_or(libc::EIO))),
            _ => Ok(rest.to_owned()),
        })
    }
}

/// Has a helper process do `task` on `place`. Gives up after `limit`, even if the daemon is busy scanning its store.
///
/// # Errors
/// [`Kind::NoAnswer`] after `limit`. An error of the helper's own system call is returned as the inner result.
pub(in crate::cli) fn run_task_in_helper_process<T: DeserializeOwned>(
    task: HelperProcessTask,
    place: &Path,
    limit: Duration,
) -> HelperProcessAnswer<T> {
    let mut relay = MountCallHelperProcess::start(task, [place])?;
    relay.awaits_store = false;
    relay.receive(limit, place)
}

/// Has a helper process do `task` on `place`, and keeps waiting while the opening or closing of the store advances.
pub(in crate::cli) fn run_task_while_store_progresses<T: DeserializeOwned>(
    task: HelperProcessTask,
    place: &Path,
    limit: Duration,
) -> HelperProcessAnswer<T> {
    MountCallHelperProcess::start(task, [place])?.receive(limit, place)
}

/// If `cmdline` is that of a `fencefs relay` helper, returns the pid of the command that started it, which may be gone.
pub(super) fn command_pid_from_helper_cmdline(cmdline: &[u8]) -> Option<u32> {
    let pid = cmdline.strip_prefix(b"fencefs\0relay\0")?.split(|b| *b == 0).next()?;
    std::str::from_utf8(pid).ok()?.parse().ok()
}

/// The error for a daemon that has not answered within `limit`.
fn no_answer_error(limit: Duration, mountpoint: &Path) -> Error {
    let at = mountpoint.display();
    let word = shell_word(mountpoint);
    Error::new(
        Kind::NoAnswer,
        format!(
            "{at}: the daemon did not answer within {limit:?} (it may be stopped, or waiting for its disk or coordinator; to \
             detach the mount: fencefs umount --lazy {word})"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relay_names_its_command() {
        assert_eq!(command_pid_from_helper_cmdline(b"fencefs\0relay\x00812\0status\0--\0/m\0"), Some(812));
        assert_eq!(command_pid_from_helper_cmdline(b"fencefs\0status\0/m\0"), None);
        assert_eq!(command_pid_from_helper_cmdline(b""), None);
    }

    #[test]
    fn no_answer_is_an_error_of_its_own() {
        let e = no_answer_error(Duration::from_millis(10), Path::new("/m"));
        assert_eq!((e.kind(), e.errno()), (Kind::NoAnswer, libc::ETIMEDOUT));
        assert!(e.to_string().starts_with("/m: the daemon did not answer within 10ms"), "{e}");
    }
}
