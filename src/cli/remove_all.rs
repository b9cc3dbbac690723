//! `fencefs remove-all`: asks for a removal and waits until it is complete.
//!
//! # remove-all (docs/reference/cli.md)
//!
//! The name of `--id` is one word of up to 1,024 bytes, without control or Unicode formatting characters.
//! It is refused if an earlier request had the same name but another scope or mode.
//!
//! If an attempt at the removal fails, the command prints the reason and keeps waiting.
//! It exits with 1 if the request is refused, the time runs out or the daemon dies.
//!
//! # remove-all (docs/reference/formats.md)
//!
//! `--json` prints the daemon's last reply, which describes the request. Check the exit code or the member
//! `state`, because `"ok":true` is also printed when the time runs out. If the daemon dies or stops answering
//! after it has accepted the request, the command prints the request with `"ok":false`. For a global removal
//! with an attached Mooncake directory, the member `left_alone` counts that directory's entries that the
//! removal leaves in place because they are not valid Mooncake values. In a fleet, it is the sum over all hosts.

use std::cell::LazyCell;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};

use super::shared::control_client::{ControlClient, Reply};
use super::shared::daemon_progress::DaemonProgress;
use super::shared::removal::{RemovalRequest, mount_root_for_forget_advice};
use super::shared::table;
use super::shared::values;
use super::{EarlyExit, print, print_to_stderr, quota};
use crate::config;
use crate::error::{Error, Kind, Result};
use crate::key::Tenant;
use crate::long_step::LongStepKind;
use crate::printable::shell_word;

/// Remove every key of a tenant, or of all tenants, and wait until every host has confirmed it
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("scope"),
    after_help = "The request is saved before anything is removed, so the removal continues after a timeout, Ctrl-C or a \
                  crash. `fencefs requests` shows its progress."
)]
pub(super) struct RemoveAllArgs {
    /// Where the filesystem is mounted, or the directory of the tenant to clear
    mountpoint: PathBuf,
    /// Remove the keys of this tenant
    #[arg(long, value_name = "NAME", value_parser = values::parse_tenant, group = "scope")]
    tenant: Option<Tenant>,
    /// Remove the keys of every tenant
    #[arg(long, group = "scope")]
    global: bool,
    /// Hide the keys now, and delete their files later. This works even if the store holds files that fencefs
    /// did not write
    #[arg(long, conflicts_with = "global")]
    logical: bool,
    /// A name for this request. If you repeat the command with the same name, it reports the first request
    /// and removes nothing more
    #[arg(long, value_name = "TEXT")]
    id: Option<String>,
    /// Return as soon as the request is saved, without waiting for the removal to complete
    #[arg(long)]
    no_wait: bool,
    /// How long to wait for the removal. The removal continues even if this time runs out [default: until the
    /// removal has made no progress for 30s]
    #[arg(long, value_name = "TIME", value_parser = config::parse_duration)]
    timeout: Option<Duration>,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// The least pause between two queries for the removal's state.
const STATE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The least time that the daemon gets for an answer, however short `--timeout` is.
const MIN_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a removal may make no progress, unless `--timeout` is given.
const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// The long steps of a removal, in their order.
const REMOVAL_PHASES: [LongStepKind; 3] =
    [LongStepKind::Proving, LongStepKind::Hiding, LongStepKind::Deleting];

pub(super) fn run(args: &RemoveAllArgs) -> Result<(), EarlyExit> {
    let limit = args.timeout.unwrap_or(NO_PROGRESS_TIMEOUT).max(MIN_ANSWER_TIMEOUT);
    let Some(scope) = scope_argument(args, limit) else {
        print_to_stderr("say what to remove: give --tenant NAME, a tenant's directory, or --global");
        return Err(EarlyExit::Status(2));
    };
    let mut control = open_control(args, limit)?;
    let mut progress = removal_progress_tracker(&scope, args);
    let mut advances = || args.timeout.is_none() && progress.poll_has_advanced();
    let asked = control.ask_while_progressing::<RemovalRequest>(
        &build_control_command(&scope, args)?,
        limit,
        &mut advances,
    );
    drop(progress);
    let asked = asked.map_err(|e| match e.kind() {
        Kind::NoAnswer => {
            e.context("the request may or may not have been accepted (check with fencefs requests)")
        }
        _ => e,
    })?;
    asked.stop_if_refused("cannot remove", args.json)?;
    let waited = if args.no_wait { Ok(asked.clone()) } else { poll_until_complete(&asked, &scope, args) };
    let last = match waited {
        Ok(last) => last,
        Err(e) => return report_lost_daemon(asked, e, args),
    };
    let last = last.with_missing_members_from(&asked, ["repeated", "note"])?;
    print(if args.json { last.json_line() } else { format!("{}\n", human_readable(&last)) })?;
    if args.no_wait || last.state == "complete" {
        return Ok(());
    }
    print_to_stderr(&unfinished_message(&last, args));
    last.awaited_host_lines(table::now_ms()).iter().for_each(|what| print_to_stderr(what));
    let root = LazyCell::new(|| mount_root_for_forget_advice(&args.mountpoint));
    for cure in last.advice_for_absent_stores(&root) {
        print_to_stderr(&cure);
    }
    Err(EarlyExit::Status(1))
}

/// Makes a tracker of the daemon's progress in removing the keys of the tenants in `scope`.
fn removal_progress_tracker<'a>(scope: &'a str, args: &'a RemoveAllArgs) -> DaemonProgress<'a> {
    DaemonProgress::new(&args.mountpoint, &REMOVAL_PHASES, scope.strip_prefix("tenant="))
}

/// The message for a request that is not complete when this command stops waiting. It says that the removal continues.
fn unfinished_message(last: &RemovalRequest, args: &RemoveAllArgs) -> String {
    let waited = match args.timeout {
        Some(Duration::ZERO) => String::new(),
        Some(timeout) => format!(" after {timeout:?}"),
        None => format!(" after {NO_PROGRESS_TIMEOUT:?} without progress"),
    };
    let id = last.id.as_ref().map_or(String::new(), |id| format!(" (id {id})"));
    let generation = last.generation;
    let at = shell_word(&args.mountpoint);
    format!(
        "request {generation}{id} is durable, and not complete{waited}; it continues, also after a restart: fencefs \
         requests {at} shows its progress, and fencefs retry {at} retries a failure of this host now"
    )
}

/// Reports that the daemon died, or stopped answering, after it had accepted the request.
fn report_lost_daemon(asked: Reply<RemovalRequest>, e: Error, args: &RemoveAllArgs) -> Result<(), EarlyExit> {
    if e.kind() == Kind::Invalid {
        // The daemon has refused the query, so it is not lost. Report the error as it is.
        return Err(e.into());
    }
    let then = match e.kind() {
        Kind::NoAnswer => "is carried out when the daemon resumes, or at the next mount",
        _ => "is finished at the next mount",
    };
    let e = e.context(format!("request {} is durable and {then}", asked.generation));
    if args.json {
        print(asked.into_no_answer_json(&e))?;
    }
    print_to_stderr(&e.to_string());
    Err(EarlyExit::Status(e.exit_status()))
}

/// Opens the control file. This waits for as long as the daemon's scan of the store advances, unless `--timeout` is given.
fn open_control(args: &RemoveAllArgs, limit: Duration) -> Result<ControlClient> {
    match args.timeout {
        None => ControlClient::open(&args.mountpoint, limit),
        Some(_) => ControlClient::open_without_awaiting_store(&args.mountpoint, limit),
    }
}

/// The removal's scope for the control file: `tenant=NAME` or `scope=global`. `None` if no option or path names one.
fn scope_argument(args: &RemoveAllArgs, limit: Duration) -> Option<String> {
    match &args.tenant {
        Some(tenant) => Some(format!("tenant={tenant}")),
        None if args.global => Some("scope=global".to_owned()),
        None => {
            let control = open_control(args, limit);
            let reply = control.and_then(|mut control| control.ask::<quota::Limits>("quota"));
            let reply = reply.inspect_err(|e| print_to_stderr(&e.to_string())).ok()?;
            reply.tenant.as_ref().map(|tenant| format!("tenant={tenant}"))
        }
    }
}

/// Builds the `remove-all` command for the control file.
fn build_control_command(scope: &str, args: &RemoveAllArgs) -> Result<String> {
    let mut line = format!("remove-all {scope}");
    if args.logical {
        line.push_str(" mode=logical");
    }
    if let Some(id) = &args.id {
        if id.is_empty() || id.contains(|c: char| c.is_whitespace() || c.is_control()) {
            return Err(Error::new(Kind::Invalid, "an id must be one word, without spaces"));
        }
        line.push_str(&format!(" id={id}"));
    }
    Ok(line)
}

/// Queries the request until it is complete or the time is over, and returns the last reply. It opens the control file
/// anew, since the descriptor that made the request also gets a line at the end of each attempt, between other replies.
fn poll_until_complete(
    asked: &Reply<RemovalRequest>,
    scope: &str,
    args: &RemoveAllArgs,
) -> Result<Reply<RemovalRequest>> {
    let limit = args.timeout.unwrap_or(NO_PROGRESS_TIMEOUT);
    let mut since = Instant::now();
    let left = |since: Instant| limit.saturating_sub(since.elapsed()).max(MIN_ANSWER_TIMEOUT);
    let mut control = open_control(args, left(since))?;
    let generation @ 1.. = asked.generation else {
        return Err(Error::new(Kind::Corrupt, "the daemon's reply has no generation number"));
    };
    let mut progress = removal_progress_tracker(scope, args);
    let mut told = None;
    let mut last = asked.clone();
    let mut was_silent = false;
    loop {
        let began = Instant::now();
        let query = format!("query generation={generation}");
        let time_left = left(since);
        // Once this host has done its part, whatever the daemon works on belongs to another request.
        let is_at_work = args.timeout.is_none() && last.state != "applied";
        let mut advances = || is_at_work && progress.poll_has_advanced();
        let now = match control.ask_while_progressing::<RemovalRequest>(&query, time_left, &mut advances) {
            // The control file was opened under a daemon that has been replaced. The new daemon continues the removal.
            Err(e) if matches!(e.errno(), libc::ESTALE | libc::ECONNABORTED) => {
                if args.timeout.is_some() && since.elapsed() >= limit {
                    return Ok(last);
                }
                let Ok(reopened) = open_control(args, time_left) else { return Err(e) };
                control = reopened;
                continue;
            }
            answer => answer?,
        };
        // Pause for longer after a slow reply, as in a large fleet, so that the queries do not keep the daemon busy.
        let pause = STATE_POLL_INTERVAL.max(4 * began.elapsed());
        // Keep waiting if the coordinator is unreachable. The request is recorded, and the coordinator may be back in time.
        let is_silent = now.outcome.error == "EHOSTUNREACH";
        if is_silent {
            if !was_silent {
                print_to_stderr(&format!("still waiting: {}", now.outcome.message));
            }
        } else {
            now.require_not_refused("cannot follow the removal")?;
            if let Some(deleted @ 1..) = now.deleted_records {
                progress.progress_line.update(LongStepKind::Deleting.name(), deleted);
            }
            if is_at_work && progress.poll_has_advanced()
                || args.timeout.is_none() && has_advanced(&last, &now)
            {
                since = Instant::now();
            }
            // The error may be another host's, once this host has done its part.
            if let Some(why) = now.last_error.clone().filter(|why| told.as_ref() != Some(why)) {
                print_to_stderr(&format!("an attempt failed and will be repeated: {why}"));
                told = Some(why);
            }
            last = now;
        }
        was_silent = is_silent;
        if last.state == "complete" || since.elapsed() >= limit {
            return Ok(last);
        }
        std::thread::sleep(pause.min(left(since)));
    }
}

/// Whether more records are deleted, or more hosts have confirmed the removal.
fn has_advanced(last: &RemovalRequest, now: &RemovalRequest) -> bool {
    last.deleted_records != now.deleted_records || last.acked.len() != now.acked.len()
}

/// The result for people, such as `generation 7, tenant a: complete`.
pub(super) fn human_readable(request: &RemovalRequest) -> String {
    let scope = request.tenant.as_ref().map_or("all tenants".to_owned(), |tenant| format!("tenant {tenant}"));
    let mode = if request.mode == "logical" { ", logical" } else { "" };
    let note = request.note.as_ref().map_or(String::new(), |note| format!(" ({note})"));
    let left = match request.left_alone {
        0 => String::new(),
        left => format!(
            "; {left} entries of the attached legacy directory are not records and were left alone (the \
             log names them)"
        ),
    };
    let result = format!("generation {}, {scope}{mode}: {}{note}{left}", request.generation, request.state);
    [vec![result], request.quarantine_lines()].concat().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(id: Option<&str>, tenant: Option<&str>, logical: bool) -> RemoveAllArgs {
        RemoveAllArgs {
            mountpoint: PathBuf::new(),
            tenant: tenant.map(|t| Tenant::new(t.as_bytes()).unwrap()),
            global: tenant.is_none(),
            logical,
            id: id.map(str::to_owned),
            no_wait: false,
            timeout: None,
            json: false,
        }
    }

    #[test]
    fn who_gives_up_waiting_is_told_what_becomes_of_the_request() {
        let args = RemoveAllArgs {
            mountpoint: "/mnt/cache".into(),
            timeout: Some(Duration::from_secs(2)),
            ..args(Some("x"), Some("a"), false)
        };
        let last = |text: &str| Reply::<RemovalRequest>::parse(text).unwrap();
        let said =
            unfinished_message(&last(r#"{"ok":true,"generation":7,"id":"x","state":"removing"}"#), &args);
        assert!(said.starts_with("request 7 (id x) is durable, and not complete after 2s"), "{said}");
        assert!(
            said.contains("fencefs requests /mnt/cache") && said.contains("fencefs retry /mnt/cache"),
            "{said}"
        );
        let said =
            unfinished_message(&last(r#"{"ok":true,"generation":7,"id":null,"state":"failed"}"#), &args);
        assert!(said.starts_with("request 7 is durable"), "{said}");
    }

    #[test]
    fn lines_of_the_control_file() {
        let command = |args: &RemoveAllArgs| {
            build_control_command(&scope_argument(args, Duration::ZERO).unwrap(), args)
        };
        assert_eq!(command(&args(None, None, false)).unwrap(), "remove-all scope=global");
        assert_eq!(command(&args(Some("x=1"), Some("a"), false)).unwrap(), "remove-all tenant=a id=x=1");
        assert_eq!(command(&args(None, Some("a"), true)).unwrap(), "remove-all tenant=a mode=logical");
        for bad in ["", "a b", "a\nremove-all scope=global"] {
            assert_eq!(
                command(&args(Some(bad), Some("a"), false)).unwrap_err().kind(),
                Kind::Invalid,
                "{bad:?}"
            );
        }
    }
}
