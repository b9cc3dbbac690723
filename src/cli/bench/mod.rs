//! `fencefs bench`: times the engines' calls on a mount, and on the filesystem that holds its store.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use self::report::Report;
use self::rounds::{MEASURED_VALUE_SIZES, RoundRunner};
use self::scratch::ScratchDirs;
use self::target::MeasuredMount;
use super::shared::debug_build;
use super::shared::progress::Progress;
use super::{EarlyExit, print, print_to_stderr};
use crate::config::{self, format_size};
use crate::error::{Error, Kind, Result};

mod calls;
mod load;
mod report;
mod room;
mod rounds;
mod scratch;
pub(super) mod script;
mod target;

/// Measure the speed of the engines' writes and reads, on a mount and on the filesystem below it
///
/// The benchmark evicts nothing: it writes only into the store's free room, and deletes all that it wrote.
/// Run it as root or as the daemon's user, preferably while the engines are idle. Its reads and writes count
/// in the mount's hit ratio.
#[derive(Debug, Args)]
pub(super) struct BenchArgs {
    /// Where the store is mounted, or a tenant's directory
    mountpoint: PathBuf,
    /// Also give the results in tokens, for a model whose KV cache takes this much space per token
    ///
    /// For most models, this size is 2 x layers x KV heads x head size x bytes per number. A model with 32
    /// layers, 8 KV heads of size 128 and 16-bit numbers takes 128KiB per token.
    #[arg(long, value_name = "SIZE", value_parser = parse_bytes_per_token)]
    bytes_per_token: Option<NonZeroU64>,
    /// Run for about this long
    #[arg(long, value_name = "TIME", value_parser = config::parse_duration, default_value = "30s")]
    time: Duration,
    /// Print the result as one JSON object
    #[arg(long)]
    json: bool,
}

/// Parses `--bytes-per-token`. Unlike a quota, this size may be a small number without a unit.
fn parse_bytes_per_token(text: &str) -> Result<NonZeroU64> {
    let bytes = config::parse_whole(text).or_else(|_| config::parse_size(text))?;
    NonZeroU64::new(bytes).ok_or_else(|| Error::new(Kind::Invalid, "a token takes at least one byte"))
}

pub(super) fn run(args: &BenchArgs) -> Result<(), EarlyExit> {
    let target = MeasuredMount::open(&args.mountpoint)?;
    scratch::delete_all_scratch_dirs(&target)?;
    let caught = Arc::new(AtomicUsize::new(0));
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        signal_hook::flag::register_usize(signal, Arc::clone(&caught), signal as usize)
            .map_err(|e| Error::os("cannot install signal handlers", e))?;
    }
    let report = measure(args, &target, &|| match caught.load(Ordering::Relaxed) {
        0 => Ok(()),
        _ => Err(Error::new(Kind::Io(libc::EINTR), "the benchmark was interrupted")),
    });
    let deleted = scratch::delete_all_scratch_dirs(&target).inspect_err(|e| {
        print_to_stderr(&format!("{e} (the next fencefs bench deletes what this one has left)"))
    });
    if let signal @ 1.. = caught.load(Ordering::Relaxed) {
        // Die of the signal, since only that makes a calling shell abort its script.
        signal_hook::low_level::emulate_default_handler(signal as i32)
            .map_err(|e| Error::os("cannot exit", e))?;
    }
    print(if args.json { report?.json(&target) } else { report?.text(&target) })?;
    if deleted.is_ok() { Ok(()) } else { Err(EarlyExit::Status(1)) }
}

fn measure(
    args: &BenchArgs,
    target: &MeasuredMount,
    may_go_on: &(dyn Fn() -> Result<()> + Sync),
) -> Result<Report> {
    let began = Instant::now();
    let mut progress = Progress::new();
    // Sync first, so that the first measurement does not pay for other programs' dirty pages.
    progress.update("syncing the store's filesystem", 0);
    target.disk.sync_filesystem()?;
    let room = room::count_values_that_fit(target, MEASURED_VALUE_SIZES[0])?;
    if room.values == 0 {
        return Err(no_room_error(target, room.limit));
    }
    let status = target.status()?;
    let scratch = ScratchDirs::make(target)?;
    let mut rows = Vec::new();
    let mut notes = BTreeSet::new();
    let has_direct_io = scratch.store_filesystem_accepts_o_direct();
    if let Some(warning) = debug_build::warning(Some(&status)) {
        notes.insert(format!(
            "Do not rely on these figures: {warning} ({}).",
            debug_build::DEBUG_BUILD_ADVICE
        ));
    }

    if !has_direct_io {
        notes.insert(
            "The store's filesystem refuses O_DIRECT, so vLLM's calls were made without it.".to_owned(),
        );
    }
    let engines = rounds::engines(has_direct_io);
    let steps = (engines.len() * MEASURED_VALUE_SIZES.len()) as u32;
    let work = engines.iter().flat_map(|engine| MEASURED_VALUE_SIZES.map(|bytes| (engine, bytes)));
    for ((engine, value_bytes), done) in work.zip(0..) {
        let size = format_size(value_bytes as u64);
        let phase = format!("timing {} with values of {size}, step", engine.name);
        let time = args.time.saturating_sub(began.elapsed()) / (steps - done);
        let measured = RoundRunner { scratch: &scratch, engine, value_bytes, may_go_on }
            .run(time, || progress.update_with_total(&phase, (done + 1).into(), Some(steps.into())))?;
        notes.extend(measured.cramped_by.map(|limit| match measured.rows[0].values {
            0 => format!("Values of {size} were left out: {limit} leaves no room for them without evicting."),
            _ => {
                format!("Rounds were short, which makes the figures less exact: {limit} leaves little room.")
            }
        }));
        rows.extend(measured.rows.into_iter().filter(|row| row.values > 0));
    }
    if rows.is_empty() {
        return Err(no_room_error(target, room.limit));
    }
    rows.sort_by_key(|row| row.operation);
    Ok(Report { status, bytes_per_token: args.bytes_per_token, rows, notes })
}

fn no_room_error(target: &MeasuredMount, limit: &str) -> Error {
    let sentence = format!(
        "cannot measure {} without evicting keys: {limit} leaves no room (raise that limit, or free some room with fencefs evict)",
        target.directory.display()
    );
    Error::new(Kind::NoSpace, sentence)
}
