//! Clears the tenant of each drive through its control file.

use std::fs::File;
use std::io::{BufRead, BufReader, Error, ErrorKind, Result, Write};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::directory::{Directory, Tenant};
use crate::drive::Drive;
use crate::error::cannot;
use crate::pool::spawn;

const FIRST_PAUSE: Duration = Duration::from_millis(1);
const LONGEST_PAUSE: Duration = Duration::from_millis(100);

/// Clears all drives at once. One that fails does not keep the others from being cleared.
pub(crate) fn clear(drives: &[Arc<Drive>], timeout: Duration) -> Result<()> {
    let start = Instant::now();
    let outcomes = drives.iter().map(|drive| {
        let (sender, outcome) = channel();
        let directory = Arc::clone(&drive.directory);
        spawn("fencefs-clear", move || drop(sender.send(remove_all(&directory, start, timeout))))?;
        Ok(outcome)
    });
    let outcomes: Vec<_> = outcomes.collect::<Result<_>>()?;
    let mut failures = Vec::new();
    for (drive, outcome) in drives.iter().zip(outcomes) {
        let outcome = outcome.recv_timeout(timeout.saturating_sub(start.elapsed()));
        if let Err(e) = outcome.unwrap_or_else(|_| Err(timed_out())) {
            failures.push(cannot("clear", drive.directory.path(), e));
        }
    }
    let Some(first) = failures.first() else { return Ok(()) };
    Err(Error::new(first.kind(), failures.iter().map(Error::to_string).collect::<Vec<_>>().join("; ")))
}

fn timed_out() -> Error {
    Error::new(ErrorKind::TimedOut, "the removal is not complete yet; see `fencefs requests`")
}

fn remove_all(directory: &Directory, start: Instant, timeout: Duration) -> Result<()> {
    let plain = || Error::new(ErrorKind::Unsupported, "it is not on a fencefs mount");
    let tenant = directory.tenant()?.ok_or_else(plain)?;
    let mut request = command(tenant, &format!("remove-all tenant={}\n", tenant.status()?.0))?;
    let query = format!("query generation={}\n", request["generation"]);
    let mut pause = FIRST_PAUSE;
    // The command's second reply would not do: it speaks of this host, and a fleet has others.
    loop {
        match request["state"].as_str() {
            Some("complete") => return Ok(()),
            Some("failed") => {
                return Err(Error::other(format!(
                    "the removal failed and is being retried: {}",
                    request["last_error"]
                )));
            }
            _ if start.elapsed() >= timeout => return Err(timed_out()),
            _ => std::thread::sleep(pause),
        }
        pause = LONGEST_PAUSE.min(pause * 2);
        request = command(tenant, &query)?;
    }
}

/// Sends one line and returns the first reply.
fn command(tenant: &Tenant, line: &str) -> Result<Value> {
    let mut control = File::options().read(true).write(true).open(tenant.virtual_file("control"))?;
    let refusal = control.write_all(line.as_bytes()).err();
    let mut text = String::new();
    let read = BufReader::new(control).read_line(&mut text);
    let reply = read.and_then(|_| Ok(serde_json::from_str::<Value>(&text)?));
    match (refusal, reply) {
        (None, reply) => reply,
        (Some(e), Ok(reply)) => Err(Error::new(e.kind(), reply["message"].as_str().unwrap_or(&text))),
        (Some(e), Err(_)) => Err(e),
    }
}
