//! The *trial*: a new program's self-check of whether it could serve a mount, before the running daemon releases it.

use std::process::{Command, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use crate::channels::{launch, pipe};
use crate::error::{Error, Kind, Result};
use crate::os::other_process::describe_exit;
use crate::sync::spawn;

/// How long a program's self-check may take.
const SELF_CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `command` with `--trial`. Fails unless the program reports in time that it could serve the mount.
pub(super) fn run_self_check(command: &mut Command) -> Result<()> {
    run_within(command, SELF_CHECK_TIMEOUT)
}

fn run_within(command: &mut Command, timeout: Duration) -> Result<()> {
    let failed = |e| Error::os("it cannot be started", e);
    let mut child = command
        .arg(launch::TRIAL_RUN_OPTION)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let stdout = child.stdout.take().expect("stdout is piped");
    let (sender, receiver) = channel();
    spawn("trial", move || drop(sender.send(pipe::read_start_outcome(stdout, |_, _| {}))))?;
    let Ok(outcome) = receiver.recv_timeout(timeout) else {
        child.kill().map_err(failed)?;
        // The child may hang on a disk, so another thread reaps it.
        spawn("trial", move || drop(child.wait()))?;
        let why = format!("its self-check did not finish within {timeout:?}");
        return Err(Error::new(Kind::NoAnswer, why));
    };
    let status = child.wait().map_err(failed)?;
    let how = match (outcome, status.code()) {
        (Some(outcome), _) => return outcome,
        // A program exits with 2 if its command line is invalid.
        (None, Some(2)) => {
            "refused the mount's options (reload without those that are newer than that version)".to_owned()
        }
        (None, _) => format!("ended without a result ({})", describe_exit(status)),
    };
    Err(Error::new(Kind::Invalid, format!("its self-check {how}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::assert_refused;

    #[test]
    fn a_program_shows_whether_it_could_serve() {
        let says = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script]);
            run_self_check(&mut command).map_err(|e| e.to_string())
        };
        assert_eq!(says("echo progress x 1; echo ready"), Ok(()));
        assert_eq!(says("echo error: no such store; exit 1"), Err("no such store".to_owned()));
        assert!(says("exit 3").unwrap_err().contains("exit status 3"));
        assert!(says("exit 2").unwrap_err().contains("refused the mount's options"));
        assert_refused(says("echo usage"), "without a result");
    }

    #[test]
    fn a_program_that_takes_too_long_leaves_no_zombie() {
        let children = || std::fs::read_to_string("/proc/thread-self/children").unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "exec sleep 100"]);
        assert_refused(run_within(&mut command, Duration::ZERO), "did not finish");
        let deadline = std::time::Instant::now() + Duration::from_secs(20);
        while !children().is_empty() {
            assert!(std::time::Instant::now() < deadline, "{} is not reaped", children());
            std::thread::yield_now();
        }
    }
}
