//! The counters behind [`Cache::stats`](crate::Cache::stats).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::job::Report;
use crate::plan::JobKind;

const JOB_KIND_NAMES: [(JobKind, &str); 5] = [
    (JobKind::Put, "put"),
    (JobKind::Get, "get"),
    (JobKind::Contains, "contains"),
    (JobKind::Delete, "delete"),
    (JobKind::Touch, "touch"),
];

#[derive(Default)]
pub(crate) struct CallCounters {
    in_flight: AtomicUsize,
    /// The totals of the jobs that have ended, in the order of `JOB_KIND_NAMES`.
    totals: Mutex<[JobTotals; JOB_KIND_NAMES.len()]>,
}

#[derive(Default, Clone, Copy)]
struct JobTotals {
    jobs: u64,
    keys: usize,
    hits: usize,
    errors: usize,
    bytes: u64,
    time: Duration,
}

impl CallCounters {
    pub(crate) fn begin(&self) {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    pub(crate) fn end<B>(&self, kind: JobKind, report: &Report<B>) {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        let kind = if kind.writes() { JobKind::Put } else { kind };
        let Some(index) = JOB_KIND_NAMES.iter().position(|(counted, _)| *counted == kind) else { return };
        let count = |flags: &[bool]| flags.iter().filter(|&&flag| flag).count();
        let totals = &mut self.totals.lock()[index];
        totals.jobs += 1;
        totals.keys += report.failed.len();
        totals.hits += count(&report.completion.results);
        totals.errors += count(&report.failed);
        totals.bytes += report.bytes;
        totals.time += report.completion.elapsed;
    }

    pub(crate) fn to_json(&self) -> Value {
        let object = |JobTotals { jobs, keys, hits, errors, bytes, time }| {
            json!({"jobs": jobs, "keys": keys, "hits": hits, "misses": keys - hits - errors, "errors": errors,
                   "bytes": bytes, "seconds": time.as_secs_f64()})
        };
        JOB_KIND_NAMES
            .iter()
            .zip(*self.totals.lock())
            .map(|((_, name), totals)| (*name, object(totals)))
            .collect()
    }
}

#[derive(Default, Clone, Copy)]
pub(crate) struct DriveCounters {
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
    pub(crate) direct_bytes: u64,
    pub(crate) borrowed_bytes: u64,
    pub(crate) errors: u64,
    pub(crate) damaged: u64,
}
