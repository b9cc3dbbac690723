//! Plays requests through a model of an engine and its disk tier, for `scripts/replay`.
//!
//! Each argument is a [`Run`] in JSON. Standard input has the requests, a line each: the tokens of the last block, then the
//! blocks. Prints a line of JSON with the counts of each run.

use std::error::Error;
use std::path::PathBuf;

use fencefs::internal::{EvictOptions, new_policy};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::directory::Directory;
use crate::engine::{BLOCK_TOKENS, Engine, Request};
use crate::own_lru::OwnLru;
use crate::policy::Simulated;

mod directory;
mod disk;
mod engine;
mod layout;
mod own_lru;
mod policy;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

#[derive(Deserialize)]
struct Run {
    #[serde(flatten)]
    engine: Engine,
    #[serde(flatten)]
    tier: Tier,
}

#[derive(Deserialize)]
#[serde(tag = "tier", rename_all = "kebab-case")]
enum Tier {
    /// The backend's own LRU.
    OwnLru { quota_blocks: u64 },
    /// A policy of fencefs, with the values of `--evict-queues`, `--evict-lifetime` and `--evict-ghosts`.
    Policy {
        quota_blocks: u64,
        policy: String,
        queues: Option<u8>,
        lifetime: Option<u32>,
        ghosts: Option<u32>,
    },
    /// A directory on a mount.
    Directory { path: PathBuf },
}

fn play(Run { engine, tier }: Run, requests: &[Request]) -> Result<Value> {
    let layout = engine.layout;
    Ok(match tier {
        Tier::OwnLru { quota_blocks } => {
            json!(engine.play(requests, &mut OwnLru::new(layout, quota_blocks * layout.block_size()))?)
        }
        Tier::Policy { quota_blocks, policy, queues, lifetime, ghosts } => {
            let policy = new_policy(policy.parse()?, EvictOptions::new(queues, lifetime, ghosts)?);
            let mut disk = Simulated::new(policy, layout, quota_blocks * layout.block_size());
            let mut counts = json!(engine.play(requests, &mut disk)?);
            counts["puts"] = disk.puts.into();
            counts["evictions"] = disk.evictions.into();
            counts
        }
        Tier::Directory { path } => json!(engine.play(requests, &mut Directory { path, layout })?),
    })
}

fn parse_request(line: &str) -> Result<Request> {
    let mut numbers = line.split_whitespace().map(str::parse);
    let last_tokens = numbers.next().transpose()?.unwrap_or(BLOCK_TOKENS).min(BLOCK_TOKENS);
    Ok(Request { last_tokens, blocks: numbers.collect::<std::result::Result<_, _>>()? })
}

fn main() -> Result<()> {
    let requests: Vec<Request> =
        std::io::stdin().lines().map(|line| parse_request(&line?)).collect::<Result<_>>()?;
    for run in std::env::args().skip(1) {
        println!("{}", play(serde_json::from_str(&run)?, &requests)?);
    }
    Ok(())
}
