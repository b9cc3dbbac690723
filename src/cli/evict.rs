//! `fencefs evict`: makes room now, through the control file.

use std::path::PathBuf;

use clap::Args;
use serde::Deserialize;

use super::shared::control_client::ControlClient;
use super::shared::patience::DAEMON_ANSWER_TIMEOUT;
use super::shared::table::{count_with_noun, printable_line};
use super::{EarlyExit, print};
use crate::config::{self, format_size};
use crate::error::{Error, Kind, Result};

/// Evict keys until usage is at most PERCENT of the quota
#[derive(Debug, Args)]
pub(super) struct EvictArgs {
    /// Where the filesystem is mounted
    mountpoint: PathBuf,
    /// The share of the quota that may stay in use, such as 50 or 50%. With 0, every key that can be evicted
    /// is evicted
    #[arg(value_name = "PERCENT", value_parser = parse_quota_percent)]
    to: u8,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// The reply to `evict`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct EvictCommandReply {
    evicted: u64,
    used_bytes: u64,
    quota_bytes: u64,
    note: Option<String>,
}

fn parse_quota_percent(text: &str) -> Result<u8> {
    let refusal = |_| Error::new(Kind::Invalid, "give a percentage of the quota from 0 to 100, such as 50%");
    match config::typed(text) {
        "0" | "0%" => Ok(0),
        _ => config::parse_percent(text).map_err(refusal),
    }
}

pub(super) fn run(args: &EvictArgs) -> Result<(), EarlyExit> {
    let line = format!("evict to={}", args.to);
    let reply =
        ControlClient::open(&args.mountpoint, DAEMON_ANSWER_TIMEOUT)?.ask::<EvictCommandReply>(&line)?;
    reply.stop_if_refused("cannot evict", args.json)?;
    Ok(print(if args.json { reply.json_line() } else { human_readable(&reply) })?)
}

/// The result for people, such as `3 keys evicted: 1 GiB of 2 GiB is used`, with the reason if the target was not reached.
fn human_readable(reply: &EvictCommandReply) -> String {
    let used = format_size(reply.used_bytes);
    let quota = format_size(reply.quota_bytes);
    let note = printable_line(&reply.note).map_or(String::new(), |note| format!(" ({note})"));
    format!("{} evicted: {used} of {quota} is used{note}\n", count_with_noun(reply.evicted, "key"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::assert_refused;

    #[test]
    fn shares_are_percents_and_nothing() {
        assert_eq!(
            [
                parse_quota_percent("0").unwrap(),
                parse_quota_percent("0%").unwrap(),
                parse_quota_percent("50%").unwrap()
            ],
            [0, 0, 50]
        );
        assert_refused(parse_quota_percent("101"), "from 0 to 100");
        assert_refused(parse_quota_percent("half"), "from 0 to 100");
    }

    #[test]
    fn what_stays_is_said_with_its_reason() {
        let told = |text| human_readable(&serde_json::from_str(text).unwrap());
        let done = r#"{"ok":true,"evicted":3,"used_bytes":1024,"quota_bytes":2048,"reached":true}"#;
        assert_eq!(told(done), "3 keys evicted: 1 KiB of 2 KiB is used\n");
        let less = r#"{"ok":true,"evicted":0,"used_bytes":2048,"quota_bytes":2048,"note":"it is pinned"}"#;
        assert_eq!(told(less), "0 keys evicted: 2 KiB of 2 KiB is used (it is pinned)\n");
    }
}
