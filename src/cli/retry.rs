//! `fencefs retry`: failed removals are attempted again now, not at the end of their pauses.

use std::path::PathBuf;

use clap::Args;
use serde::Deserialize;

use super::shared::control_client::ControlClient;
use super::shared::patience::DAEMON_ANSWER_TIMEOUT;
use super::shared::removal::RemovalRequest;
use super::{EarlyExit, print, remove_all};
use crate::error::Result;
use crate::printable::shell_word;

/// Retry failed removals now, for example after fixing the cause
#[derive(Debug, Args)]
#[command(
    after_help = "Failed removals are also retried automatically, at intervals of 0.1 s to 30 s. `fencefs requests` shows the result."
)]
pub(super) struct RetryArgs {
    /// Where the filesystem is mounted
    mountpoint: PathBuf,
    /// Retry only the request with this generation number, as `fencefs requests` shows it [default: all
    /// failed requests]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    generation: Option<u64>,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// The reply to `retry`: the request with the given generation, or else the number of failed requests that are retried.
#[derive(Deserialize)]
struct RetryReply {
    #[serde(flatten)]
    request: RemovalRequest,
    retried: Option<u64>,
}

pub(super) fn run(args: &RetryArgs) -> Result<(), EarlyExit> {
    let line = args.generation.map_or("retry".to_owned(), |n| format!("retry generation={n}"));
    let reply = ControlClient::open(&args.mountpoint, DAEMON_ANSWER_TIMEOUT)?.ask::<RetryReply>(&line)?;
    reply.stop_if_refused("cannot retry", args.json)?;
    Ok(print(if args.json { reply.json_line() } else { human_readable(&reply, args) })?)
}

fn human_readable(reply: &RetryReply, args: &RetryArgs) -> String {
    match args.generation {
        Some(_) => format!("{}\n", remove_all::human_readable(&reply.request)),
        None if reply.retried == Some(0) => {
            "no removal has failed, so there is nothing to retry\n".to_owned()
        }
        None => format!(
            "every failed removal is attempted again now (fencefs requests {} shows the results)\n",
            shell_word(&args.mountpoint)
        ),
    }
}
