//! `fencefs prefetch`: has the daemon read values into the page cache, and waits for it.
//!
//! # prefetch (docs/reference/cli.md)
//!
//! A mount runs one [prefetch](../cli.md#prefetch) at a time, and its reads count neither as hits nor as uses.
//! The exit code is 0 at the limit of `--bytes` or `--time`, and 1 if a value could not be read.
//!
//! In the control file, `prefetch` replies at once.
//! Its `path` is relative to the directory that holds `.fencefs`, with each component percent-encoded.
//! A tenant's control file can show or stop only a prefetch within that tenant.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use serde::Deserialize;
use serde_json::json;

use super::shared::control_client::{ControlClient, Reply};
use super::shared::mountpoint;
use super::shared::patience::DAEMON_ANSWER_TIMEOUT;
use super::shared::progress::Progress;
use super::shared::table::count_with_noun;
use super::{EarlyExit, print, print_to_stderr};
use crate::config::{self, format_size};
use crate::control::prefetch::{DEFAULT_SHARE_PERCENT, DEFAULT_TIME};
use crate::error::Result;
use crate::os::mountinfo;
use crate::percent;

/// The longest pause between two requests for the progress of a running prefetch.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Load values into the page cache, starting with those that would be evicted last
#[derive(Debug, Args)]
pub(super) struct PrefetchArgs {
    /// What to read: a mountpoint, or directories and files in a mount. The paths are read in the order
    /// given, and the limits apply to all of them together
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
    /// Read at most this much data [default: half of the available memory]
    #[arg(long, value_name = "SIZE", value_parser = config::parse_size)]
    bytes: Option<u64>,
    /// Stop after this time [default: 1m]
    #[arg(long, value_name = "TIME", value_parser = config::parse_duration)]
    time: Option<Duration>,
    /// Spend only this percentage of the time on reading, so that other programs can use the disk in the
    /// pauses
    #[arg(long, value_name = "PERCENT", value_parser = config::parse_percent, default_value_t = DEFAULT_SHARE_PERCENT)]
    share: u8,
    /// Stop the prefetch that is running
    #[arg(long, conflicts_with_all = ["bytes", "time", "share"])]
    stop: bool,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// The reply to `prefetch`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PrefetchReply {
    state: String,
    keys: u64,
    errors: u64,
    bytes: u64,
    limit_bytes: u64,
}

/// Prefetches each path in turn, until one ends at a limit.
pub(super) fn run(args: &PrefetchArgs) -> Result<(), EarlyExit> {
    let began = Instant::now();
    let mut bytes_left = args.bytes;
    let mut replies = Vec::new();
    for path in &args.paths {
        let (mount, below) = split_at_mount(path)?;
        let time_left = args.time.unwrap_or(DEFAULT_TIME).saturating_sub(began.elapsed());
        let mut start = format!("prefetch time={}ms share={}", time_left.as_millis(), args.share);
        start.extend(bytes_left.map(|bytes| format!(" bytes={bytes}B")));
        start.extend((!below.is_empty()).then(|| format!(" path={below}")));
        let reply = run_prefetch_to_end(&mount, if args.stop { "prefetch action=stop" } else { &start })?;
        reply.stop_if_refused(&format!("cannot prefetch {}", path.display()), args.json)?;
        bytes_left = Some(reply.limit_bytes.saturating_sub(reply.bytes));
        let goes_on = args.stop || reply.state == "complete";
        replies.push(reply);
        if !goes_on {
            break;
        }
    }
    report(&replies, args.json)
}

/// The mount that a path is in, and the rest of the path as the control file takes it.
fn split_at_mount(path: &Path) -> Result<(PathBuf, String)> {
    let path = mountpoint::resolve(path)?;
    let mounts = mountinfo::read()?;
    let is_mount = |dir: &&Path| mountinfo::topmost(&mounts, dir).is_some_and(|mount| mount.is_fencefs());
    // If the path is in no mount, use the path itself. Opening its control file then gives the right error.
    let mount = path.ancestors().find(is_mount).unwrap_or(&path);
    let below: Vec<_> =
        path.iter().skip(mount.iter().count()).map(|name| percent::encode(name.as_bytes())).collect();
    Ok((mount.to_owned(), below.join("/")))
}

fn run_prefetch_to_end(mount: &Path, line: &str) -> Result<Reply<PrefetchReply>> {
    let mut control = ControlClient::open(mount, DAEMON_ANSWER_TIMEOUT)?;
    let mut shown = Progress::new();
    let mut reply = control.ask::<PrefetchReply>(line)?;
    let mut pause = Duration::from_millis(1);
    while reply.state == "running" {
        shown.update("prefetching", reply.keys);
        std::thread::sleep(pause);
        pause = MAX_POLL_INTERVAL.min(pause * 2);
        reply = control.ask("prefetch action=show")?;
    }
    Ok(reply)
}

fn report(replies: &[Reply<PrefetchReply>], is_json: bool) -> Result<(), EarlyExit> {
    let sum = |count: fn(&PrefetchReply) -> u64| replies.iter().map(|reply| count(reply)).sum::<u64>();
    let keys = sum(|it| it.keys);
    let bytes = sum(|it| it.bytes);
    let errors = sum(|it| it.errors);
    let state = replies.last().map_or("", |reply| &reply.state);
    print(if is_json {
        let all = json!({"ok": errors == 0, "state": state, "keys": keys, "bytes": bytes, "errors": errors});
        format!("{all}\n")
    } else {
        format!(
            "{} prefetched, {} ({})\n",
            count_with_noun(keys, "key"),
            format_size(bytes),
            state.replace('_', " ")
        )
    })?;
    if errors == 0 {
        return Ok(());
    }
    print_to_stderr(&format!("{errors} values could not be read (the daemon's log says why)"));
    Err(EarlyExit::Status(1))
}
