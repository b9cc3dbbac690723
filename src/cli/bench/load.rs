//! Times one operation on many keys, from several threads. `fencefs bench` and `scripts/bench` both measure with it.

use std::ffi::CString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::RwLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, Builder};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::calls::{self, BenchWorker, EngineSyscallOptions, Operation};
use crate::cli::os_error_mapper;
use crate::error::{Error, Kind, Result};

pub(super) struct BenchWorkload<'a> {
    pub(super) operation: Operation,
    pub(super) style: EngineSyscallOptions,
    /// The size of each value. It must be a multiple of [`calls::PAGE_BYTES`], and above 0.
    pub(super) value_bytes: usize,
    pub(super) threads: usize,
    pub(super) paths: &'a [PathBuf],
    /// How many times the operation runs on each path.
    pub(super) repeats: usize,
    pub(super) evictor: Option<EvictionImitator<'a>>,
    /// Called before each operation. Its error ends the measurement.
    pub(super) may_go_on: &'a (dyn Fn() -> Result<()> + Sync),
}

/// An extra thread that imitates eviction. It deletes `batch` of the `old` values after every `batch` operations.
#[derive(Clone, Copy)]
pub(super) struct EvictionImitator<'a> {
    pub(super) old: &'a [PathBuf],
    pub(super) batch: usize,
}

pub(super) struct WorkloadTimes {
    pub(super) elapsed: Duration,
    /// The processor time that this whole process has used.
    pub(super) processor: Duration,
}

/// How many operations all threads together have begun and ended.
#[derive(Default)]
struct OperationCounts {
    begun: AtomicUsize,
    ended: AtomicUsize,
}

impl BenchWorkload<'_> {
    /// Runs and times the operations. The time leaves out starting and ending threads, and filling and checking buffers.
    pub(super) fn run(&self) -> Result<WorkloadTimes> {
        let content = &incompressible_bytes(self.value_bytes);
        let counts = &OperationCounts::default();
        let key_of =
            |path: &PathBuf| CString::new(path.as_os_str().as_bytes()).map_err(os_error_mapper("use", path));
        let keys = &self.paths.iter().map(key_of).collect::<Result<Vec<_>>>()?;
        // Threads wait at a lock, and report by dropping a sender. A barrier would hang if one of them could not start.
        let start = &RwLock::new(());
        let finish = &RwLock::new(());
        thread::scope(|scope| {
            let before_start = start.write();
            let before_finish = finish.write();
            let [(preparing, prepared), (working, worked), (batch_due, due_batches)] =
                [(); 3].map(|()| channel());
            let workers = (0..self.threads).map(|_| {
                let preparing = preparing.clone();
                let working = working.clone();
                let batch_due = batch_due.clone();
                Builder::new().spawn_scoped(scope, move || {
                    let mut memory = Vec::new();
                    let mut client = BenchWorker::new(self.style, content, &mut memory);
                    drop(preparing);
                    drop(start.read());
                    let done = self.run_worker_thread(&mut client, keys, counts, &batch_due);
                    drop((batch_due, working));
                    drop(finish.read());
                    done?;
                    let wrong =
                        || Error::new(Kind::Corrupt, "a value that was read differs from what was written");
                    client.is_last_read_value_intact().then_some(()).ok_or_else(wrong)
                })
            });
            let evictor = self.evictor.map(|evictor| {
                let working = working.clone();
                Builder::new().spawn_scoped(scope, move || {
                    let _working = working;
                    evictor.run(&due_batches)
                })
            });
            let threads: Result<Vec<_>, _> = workers.chain(evictor).collect();
            let threads = threads.map_err(|e| Error::os("cannot start a thread", e))?;
            drop((preparing, working, batch_due));
            prepared.iter().for_each(drop);
            let began = Instant::now();
            let used = process_cpu_time();
            drop(before_start);
            worked.iter().for_each(drop);
            let took = WorkloadTimes {
                elapsed: began.elapsed(),
                processor: process_cpu_time().saturating_sub(used),
            };
            drop(before_finish);
            for thread in threads {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
            }
            Ok(took)
        })
    }

    fn run_worker_thread(
        &self,
        client: &mut BenchWorker,
        keys: &[CString],
        counts: &OperationCounts,
        batch_due: &Sender<()>,
    ) -> Result<()> {
        let total = keys.len() * self.repeats;
        loop {
            let next = counts.begun.fetch_add(1, Ordering::Relaxed);
            if next >= total {
                return Ok(());
            }
            (self.may_go_on)()
                .and_then(|()| client.run_operation(self.operation, &keys[next % keys.len()]))
                .inspect_err(|_| counts.begun.store(total, Ordering::Relaxed))?;
            if let Some(evictor) = self.evictor {
                let ended = counts.ended.fetch_add(1, Ordering::Relaxed) + 1;
                if (ended.is_multiple_of(evictor.batch) || ended == total) && batch_due.send(()).is_err() {
                    // The evictor has failed, and returns its own error.
                    return Ok(());
                }
            }
        }
    }
}

impl EvictionImitator<'_> {
    fn run(self, due_batches: &Receiver<()>) -> Result<()> {
        let mut due = self.old.chunks(self.batch).zip(due_batches).flat_map(|(batch, ())| batch);
        due.try_for_each(|path| calls::unlink(path))
    }
}

/// Makes a value's content: pseudo-random bytes that are the same in every run, and that no disk can compress.
fn incompressible_bytes(bytes: usize) -> Vec<u8> {
    let mut content = vec![0; bytes];
    let mut state = 1_u64;
    for word in content.as_chunks_mut().0 {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        *word = state.to_le_bytes();
    }
    content
}

fn process_cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or_default()
}
