//! A mount in the background: the command starts its own program again, and returns once that serves.

use std::io::{Read, Write};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::channels::pipe;
use crate::cli::shared::progress::Progress;
use crate::cli::{os_error_mapper, print_to_stderr};
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo::{self, MountEntry};
use crate::os::other_process::{describe_exit, installed_program};
use crate::supervision::place::MountPaths;

/// How long the mount may take to answer, after the daemon has reported that it is live.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the end of the daemon's stderr.
const STDERR_EOF_TIMEOUT: Duration = Duration::from_millis(500);
/// The most bytes of a daemon's stderr that are kept.
const MAX_STDERR_BYTES: u64 = 1 << 16;

/// Starts the daemon, and returns once its mount answers. After a failure, nothing is left mounted.
pub(super) fn start(place: &MountPaths, argv: &[std::ffi::OsString]) -> Result<()> {
    let mut command = Command::new(installed_program()?);
    let spawned =
        command.args(argv).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(os_error_mapper("start", command.get_program().as_ref()))?;
    let stdout = child.stdout.take().expect("stdout is piped");
    let stderr = read_to_end_in_thread(child.stderr.take().expect("stderr is piped"));
    let mut shown = Progress::new();
    match pipe::read_start_outcome(stdout, move |phase, count| shown.update(phase, count)) {
        Some(Ok(())) => {}
        Some(Err(e)) => return wait(&mut child).and(Err(e)),
        None => {
            let status = wait(&mut child)?;
            detach_failed_mount(place);
            return Err(daemon_died_error(
                status,
                &stderr.recv_timeout(STDERR_EOF_TIMEOUT).unwrap_or_default(),
            ));
        }
    }
    if let Err(e) = wait_until_mount_answers(place) {
        detach_failed_mount(place);
        child.kill().map_err(|e| Error::os("cannot stop the daemon", e))?;
        return wait(&mut child).and(Err(e));
    }
    // Warnings that came before the mount was live have no other place to go.
    let warnings = stderr.recv_timeout(STDERR_EOF_TIMEOUT).unwrap_or_default();
    drop(std::io::stderr().write_all(&warnings));
    Ok(())
}

/// Collects a stream in a thread of its own: a full pipe would stop the daemon.
fn read_to_end_in_thread(mut stream: impl Read + Send + 'static) -> Receiver<Vec<u8>> {
    let (send, receive) = channel();
    std::thread::spawn(move || {
        let mut kept = Vec::new();
        // Ignore errors: the bytes before a read error still count, and the receiver may be gone before the send.
        drop(stream.by_ref().take(MAX_STDERR_BYTES).read_to_end(&mut kept));
        drop(std::io::copy(&mut stream, &mut std::io::sink()));
        drop(send.send(kept));
    });
    receive
}

fn daemon_died_error(status: ExitStatus, stderr: &[u8]) -> Error {
    let how = describe_exit(status);
    let text = String::from_utf8_lossy(stderr);
    // Keep two lines, since the first line of a panic gives only its location.
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).take(2).collect();
    let words = if lines.is_empty() { "it printed no message".to_owned() } else { lines.join(" ") };
    let sentence =
        format!("the daemon died before the mount was live ({how}): {words} (run it with -f to see more)");
    Error::new(Kind::Invalid, sentence)
}

/// Waits until the mount answers a stat of its root. A device number would not identify it: the kernel reuses those.
fn wait_until_mount_answers(place: &MountPaths) -> Result<()> {
    let (send, receive) = channel();
    let mountpoint = place.mountpoint.clone();
    // Stat in a thread, so that a daemon that hangs cannot block this command.
    std::thread::spawn(move || drop(send.send(std::fs::metadata(mountpoint))));
    let at = place.mountpoint.display();
    let is_ours = |m: &MountEntry| m.is_fencefs() && m.mountpoint == place.mountpoint;
    let (kind, why) = match receive.recv_timeout(FIRST_ANSWER_TIMEOUT) {
        Ok(Ok(_)) if mountinfo::read()?.iter().any(is_ours) => return Ok(()),
        Ok(Ok(_)) => (Kind::NotFound, "was unmounted by another process just after it was made".to_owned()),
        Ok(Err(e)) => return Err(Error::os(format!("the mount at {at} does not answer"), e)),
        Err(_) => (Kind::Busy, format!("does not answer after {} seconds", FIRST_ANSWER_TIMEOUT.as_secs())),
    };
    Err(Error::new(kind, format!("the mount at {at} {why}")))
}

/// Detaches the new mount, whose daemon has died or does not answer.
fn detach_failed_mount(place: &MountPaths) {
    let is_ours = |m: &MountEntry| m.is_mount_of_store(&place.store) && !place.is_mount_to_replace(m);
    if let Some(Err(e)) =
        mountinfo::read_topmost_at(&place.mountpoint).unwrap_or_default().filter(is_ours).map(|m| m.detach())
    {
        print_to_stderr(&e.to_string());
    }
}

fn wait(child: &mut Child) -> Result<ExitStatus> {
    child.wait().map_err(|e| Error::os("cannot wait for the daemon", e))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    #[test]
    fn last_words_are_reported() {
        let e = daemon_died_error(ExitStatus::from_raw(9), b"\n  first\nsecond\nthird\n").to_string();
        assert!(e.contains("signal 9") && e.contains("first second (run"), "{e}");
        assert!(daemon_died_error(ExitStatus::from_raw(256), b"").to_string().contains("exit status 1"));
        assert_eq!(read_to_end_in_thread(&b"abc"[..]).recv().unwrap(), b"abc");
    }
}
