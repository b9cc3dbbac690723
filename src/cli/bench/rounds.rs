//! Measures one engine at one value size. In each round, the mount and the plain filesystem each put, get and delete.
//!
//! The time of the puts includes a sync. The gets read from the disk, not from the page cache.
//!
//! The benchmark's files take up to 1 GiB. So if engines write while it runs, their writes can start evicting
//! up to 1 GiB sooner than usual.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::calls::{EngineSyscallOptions, Operation};
use super::load::BenchWorkload;
use super::room;
use super::scratch::{self, MeasuredFilesystem, ScratchDirs};
use crate::error::Result;

/// The value sizes that are measured, smallest first. They are those of the manual's tables.
pub(super) const MEASURED_VALUE_SIZES: [usize; 3] = [128 << 10, 2 << 20, 8 << 20];
/// The threads of the parallel gets. They stand for many prompts at once, since engines read a prompt on one thread.
const PARALLEL_GET_THREADS: usize = 16;
/// The number of values in the first round, one for each thread of the parallel gets.
const FIRST_ROUND_VALUE_COUNT: usize = PARALLEL_GET_THREADS;
const MAX_BYTES_PER_ROUND: usize = 1 << 30;
/// Rounds are sized so that about this many fit into the time.
const TARGET_ROUND_COUNT: f64 = 5.0;

/// How an inference engine names and writes its files. It matches `scripts/benchlib/shapes.py` and the manual's tables.
pub(super) struct InferenceEngineIoProfile {
    pub(super) name: &'static str,
    style: EngineSyscallOptions,
    put_threads: usize,
    /// Makes the engine's key from the 64 hex digits of a block's hash.
    key: fn(&str) -> String,
}

pub(super) fn engines(has_direct_io: bool) -> [InferenceEngineIoProfile; 2] {
    [
        InferenceEngineIoProfile {
            name: "vLLM",
            style: EngineSyscallOptions {
                direct: has_direct_io,
                makedirs: true,
                ..EngineSyscallOptions::default()
            },
            put_threads: 8,
            key: |hash| {
                format!("Qwen_Qwen3-32B_0123456789ab_r0/{}/{}_g0/{hash}.bin", &hash[..3], &hash[3..5])
            },
        },
        InferenceEngineIoProfile {
            name: "SGLang",
            style: EngineSyscallOptions { fstat: true, ..EngineSyscallOptions::default() },
            put_threads: 8,
            key: |hash| format!("{hash}_Qwen-Qwen3-32B_0_4.bin"),
        },
    ]
}

/// The totals of one operation over all rounds. The mount and the plain filesystem move the same number of values.
#[derive(Debug, Clone, Default)]
pub(super) struct OperationTotals {
    pub(super) engine: &'static str,
    pub(super) operation: &'static str,
    /// Whether these are gets on many threads, rather than those of one prompt.
    pub(super) is_parallel_get: bool,
    pub(super) value_bytes: usize,
    pub(super) threads: usize,
    pub(super) values: usize,
    /// The total time on the mount and on the plain filesystem, indexed by [`MeasuredFilesystem`].
    pub(super) times: [Duration; 2],
}

pub(super) struct RoundResults {
    /// The puts, the gets of one prompt, and the parallel gets. Their `values` are 0 if not even one value had room.
    pub(super) rows: [OperationTotals; 3],
    /// The limit that made a round smaller, if any did.
    pub(super) cramped_by: Option<&'static str>,
}

pub(super) struct RoundRunner<'a> {
    pub(super) scratch: &'a ScratchDirs<'a>,
    pub(super) engine: &'a InferenceEngineIoProfile,
    pub(super) value_bytes: usize,
    pub(super) may_go_on: &'a (dyn Fn() -> Result<()> + Sync),
}

impl RoundRunner<'_> {
    /// Runs rounds for about `time`, and at least one if there is room. Calls `on_turn` before timing each filesystem.
    pub(super) fn run(&self, time: Duration, mut on_turn: impl FnMut()) -> Result<RoundResults> {
        let engine = self.engine.name;
        let value_bytes = self.value_bytes;
        let blank = [("put", false), ("get", false), ("get", true)].map(|(operation, is_parallel_get)| {
            OperationTotals { engine, operation, is_parallel_get, value_bytes, ..OperationTotals::default() }
        });
        let mut measured = RoundResults { rows: blank.clone(), cramped_by: None };
        let began = Instant::now();
        let mut wanted = FIRST_ROUND_VALUE_COUNT;
        let mut sides = [MeasuredFilesystem::Mount, MeasuredFilesystem::Filesystem];
        for round in 0_u64.. {
            let room = room::count_values_that_fit(self.scratch.target, value_bytes)?;
            let values = wanted.min(room.values);
            if values < wanted {
                measured.cramped_by = Some(room.limit);
            }
            if values == 0 {
                break;
            }
            if round == 1 {
                // Discard round 0, a warm-up that estimates the speed. Its results are kept only if no other round runs.
                measured.rows = blank.clone();
            }
            let round_began = Instant::now();
            for side in sides {
                on_turn();
                self.measure_one_filesystem(side, values, &mut measured.rows)?;
            }
            measured.rows.iter_mut().for_each(|row| row.values += values);
            sides.reverse();
            let took = round_began.elapsed();
            if began.elapsed() + took / 2 >= time {
                break;
            }
            let fitting = values as f64 * time.div_duration_f64(took) / TARGET_ROUND_COUNT;
            wanted = (fitting as usize).clamp(FIRST_ROUND_VALUE_COUNT, MAX_BYTES_PER_ROUND / value_bytes);
        }
        Ok(measured)
    }

    fn measure_one_filesystem(
        &self,
        side: MeasuredFilesystem,
        values: usize,
        [puts, gets, parallel]: &mut [OperationTotals; 3],
    ) -> Result<()> {
        let directory = self.scratch.directory(side);
        let disk = &self.scratch.target.disk;
        let new_path = |_| directory.join((self.engine.key)(&Uuid::new_v4().simple().to_string().repeat(2)));
        let paths: Vec<PathBuf> = (0..values).map(new_path).collect();
        let time = |operation, threads: usize, row: &mut OperationTotals| {
            let load = BenchWorkload {
                operation,
                style: self.engine.style,
                value_bytes: self.value_bytes,
                threads: threads.min(values),
                paths: &paths,
                repeats: 1,
                evictor: None,
                may_go_on: self.may_go_on,
            };
            row.threads = row.threads.max(load.threads);
            load.run().map(|took| row.times[side as usize] += took.elapsed)
        };
        time(Operation::Put, self.engine.put_threads, puts)?;
        let written = Instant::now();
        disk.sync_filesystem()?;
        puts.times[side as usize] += written.elapsed();
        for (threads, row) in [(1, gets), (PARALLEL_GET_THREADS, parallel)] {
            self.scratch.drop_from_page_cache(side, &paths)?;
            time(Operation::Get, threads, row)?;
        }
        scratch::delete_values(&directory, &paths)?;
        // Sync now, so that the next measurement does not pay for these deletions.
        disk.sync_filesystem()
    }
}
