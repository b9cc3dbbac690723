//! `fencefs bench-load`: the internal command by which `scripts/bench` times one operation on a list of paths.

use std::ffi::OsString;
use std::io::{self, BufRead};
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use clap::{Args, value_parser};

use super::calls::{EngineSyscallOptions, Operation, PAGE_BYTES};
use super::load::{BenchWorkload, EvictionImitator};
use crate::cli::print;
use crate::error::{Error, Result};

/// Time an operation on each path on stdin (one per line), and print the elapsed and CPU seconds (for scripts/bench)
#[derive(Debug, Args)]
pub(in crate::cli) struct LoadArgs {
    /// What to do with each path
    operation: Operation,
    /// The size of a value, in pages of 4 KiB
    #[arg(value_parser = value_parser!(u16).range(1..))]
    pages: u16,
    /// The threads that share the paths
    #[arg(value_parser = value_parser!(u16).range(1..=256))]
    threads: u16,
    #[command(flatten)]
    style: EngineSyscallOptions,
    /// The second half of the paths are old values: delete them meanwhile, so many at a time
    #[arg(long, value_name = "BATCH", conflicts_with = "repeat")]
    evict: Option<NonZeroUsize>,
    /// How many times to run the operation on each path
    #[arg(long, value_name = "TIMES", default_value_t = 1)]
    repeat: u16,
}

pub(in crate::cli) fn run(args: &LoadArgs) -> Result<()> {
    let lines = io::stdin().lock().split(b'\n').map(|line| Ok(PathBuf::from(OsString::from_vec(line?))));
    let all = lines.collect::<io::Result<Vec<_>>>().map_err(|e| Error::os("cannot read the paths", e))?;
    let (paths, old) = all.split_at(if args.evict.is_some() { all.len() / 2 } else { all.len() });
    let load = BenchWorkload {
        operation: args.operation,
        style: args.style,
        value_bytes: usize::from(args.pages) * PAGE_BYTES,
        threads: args.threads.into(),
        paths,
        repeats: args.repeat.into(),
        evictor: args.evict.map(|batch| EvictionImitator { old, batch: batch.get() }),
        may_go_on: &|| Ok(()),
    };
    let took = load.run()?;
    print(format!("{:.6} {:.6}\n", took.elapsed.as_secs_f64(), took.processor.as_secs_f64()))
}
