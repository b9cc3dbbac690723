//! Clears the tenant of each drive through its control file.

use std::fs::File;
use std::io::{BufRead, BufReader, Error, ErrorKind, Result, Write};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;

use crate::directory::Tenant;
use crate::drive::Drive;
use crate::error::failed_action_error;
use crate::pool::spawn;

const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(1);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How [`Cache::clear_with`](crate::Cache::clear_with) clears. The default is a physical removal on every host.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct ClearOptions {
    /// Only hide the keys, so that the tenant takes puts again sooner. The daemon deletes their files afterwards.
    pub logical: bool,
    /// Do not wait for the other hosts of a fleet. A warning names those that have yet to apply the removal.
    pub skip_fleet_wait: bool,
}

/// Clears all drives at once. One that fails does not keep the others from being cleared.
pub(crate) fn clear(drives: &[Arc<Drive>], options: ClearOptions, timeout: Duration) -> Result<()> {
    let start = Instant::now();
    let outcomes = drives.iter().map(|drive| {
        let (sender, outcome) = channel();
        let drive = Arc::clone(drive);
        let request = Arc::<Mutex<Value>>::default();
        let latest = Arc::clone(&request);
        spawn("fencefs-clear", move || {
            drop(sender.send(remove_all(&drive, &latest, options, start, timeout)))
        })?;
        Ok((outcome, request))
    });
    let outcomes: Vec<_> = outcomes.collect::<Result<_>>()?;
    let mut failures = Vec::new();
    for (drive, (outcome, request)) in drives.iter().zip(outcomes) {
        let outcome = outcome.recv_timeout(timeout.saturating_sub(start.elapsed()));
        if let Err(e) = outcome.unwrap_or_else(|_| Err(removal_timeout_error(&request.lock()))) {
            failures.push(failed_action_error("clear", drive.directory.path(), e));
        }
    }
    let Some(first) = failures.first() else { return Ok(()) };
    Err(Error::new(first.kind(), failures.iter().map(Error::to_string).collect::<Vec<_>>().join("; ")))
}

fn removal_timeout_error(request: &Value) -> Error {
    let cause = if request.is_null() {
        "the daemon has not accepted the removal yet".to_owned()
    } else {
        format!(
            "the removal is not complete yet, and waits for {}; see `fencefs requests`",
            describe_awaited_stores(request)
        )
    };
    Error::new(ErrorKind::TimedOut, cause)
}

/// The names of the stores that have not acknowledged a request, for a message.
fn describe_awaited_stores(request: &Value) -> String {
    let name = |target: &Value| {
        let storage = target["storage"].as_str().unwrap_or_default();
        target["host"]
            .as_str()
            .map_or(format!("storage {storage}"), |host| format!("{host} (storage {storage})"))
    };
    let names: Vec<_> = request["waits_for"].as_array().into_iter().flatten().map(name).collect();
    if names.is_empty() { "this host".to_owned() } else { names.join(", ") }
}

/// Requests a removal on one drive and waits for it. `latest` gets the daemon's last reply about the request.
fn remove_all(
    drive: &Drive,
    latest: &Mutex<Value>,
    options: ClearOptions,
    start: Instant,
    timeout: Duration,
) -> Result<()> {
    let plain = || Error::new(ErrorKind::Unsupported, "it is not on a fencefs mount");
    let tenant = drive.directory.tenant()?.ok_or_else(plain)?;
    let mode = if options.logical { " mode=logical" } else { "" };
    let mut request =
        send_control_command(tenant, &format!("remove-all tenant={}{mode}\n", tenant.status()?.0))?;
    let query = format!("query generation={}\n", request["generation"]);
    let mut pause = FIRST_POLL_INTERVAL;
    // Poll the request, because the command's second reply covers only this host, and a fleet has others.
    loop {
        latest.lock().clone_from(&request);
        match request["state"].as_str() {
            Some("complete") => return Ok(()),
            Some("applied")
                if options.skip_fleet_wait && is_only_waiting_for_other_stores(drive, &request)? =>
            {
                let path = drive.directory.path();
                let others = describe_awaited_stores(&request);
                drive.warnings.warn("clear", || {
                    format!("{path:?} is cleared on this host, but the removal waits for {others}; see `fencefs requests`")
                });
                return Ok(());
            }
            Some("failed") => {
                return Err(Error::other(format!(
                    "the removal failed and is being retried: {}",
                    request["last_error"]
                )));
            }
            _ if start.elapsed() >= timeout => return Err(removal_timeout_error(&request)),
            _ => std::thread::sleep(pause),
        }
        pause = MAX_POLL_INTERVAL.min(pause * 2);
        request = send_control_command(tenant, &query)?;
    }
}

/// Whether the tenant accepts writes again, and the request waits only for other stores.
fn is_only_waiting_for_other_stores(drive: &Drive, request: &Value) -> Result<bool> {
    let status = drive.directory.status()?;
    let is_other = |target: &Value| target["storage"].as_str() != status.storage_id.as_deref();
    let awaits_others =
        request["waits_for"].as_array().is_some_and(|all| !all.is_empty() && all.iter().all(is_other));
    Ok(awaits_others && !status.is_removing)
}

/// Writes one command line to the tenant's control file, and returns the first reply.
fn send_control_command(tenant: &Tenant, line: &str) -> Result<Value> {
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
