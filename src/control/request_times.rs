//! Histograms of the time from a request's arrival to its answer, by operation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::prometheus::Metrics;

/// The upper bounds of the buckets, in microseconds.
const BUCKET_BOUNDS_MICROS: [u64; 12] =
    [25, 100, 250, 1000, 2500, 10_000, 25_000, 100_000, 250_000, 1_000_000, 2_500_000, 10_000_000];

/// A kind of FUSE request. The order is that of [`OPERATION_NAMES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FuseOperation {
    Lookup,
    Getattr,
    Setattr,
    Open,
    Create,
    Read,
    Write,
    Flush,
    Release,
    Fsync,
    Mkdir,
    Unlink,
    Rmdir,
    Rename,
    Readdir,
    Getxattr,
    Other,
}

const OPERATION_NAMES: [&str; FuseOperation::Other as usize + 1] = [
    "lookup", "getattr", "setattr", "open", "create", "read", "write", "flush", "release", "fsync", "mkdir",
    "unlink", "rmdir", "rename", "readdir", "getxattr", "other",
];

#[derive(Debug, Default)]
struct Histogram {
    /// The number of requests in each latency bucket, not cumulative. The last bucket has no upper bound.
    buckets: [AtomicU64; BUCKET_BOUNDS_MICROS.len() + 1],
    nanoseconds: AtomicU64,
}

#[derive(Debug, Default)]
pub(crate) struct RequestLatencyHistograms([Histogram; OPERATION_NAMES.len()]);

/// Records the time since its start when it is dropped.
pub(crate) struct RequestTimer {
    times: Arc<RequestLatencyHistograms>,
    operation: FuseOperation,
    begun: Instant,
}

impl Drop for RequestTimer {
    fn drop(&mut self) {
        self.times.record(self.operation, self.begun.elapsed());
    }
}

impl RequestLatencyHistograms {
    pub(crate) fn start(self: &Arc<Self>, operation: FuseOperation) -> RequestTimer {
        RequestTimer { times: Arc::clone(self), operation, begun: Instant::now() }
    }

    fn record(&self, operation: FuseOperation, took: Duration) {
        let histogram = &self.0[operation as usize];
        let nanoseconds = took.as_nanos() as u64;
        let bucket = BUCKET_BOUNDS_MICROS.iter().take_while(|bound| nanoseconds > *bound * 1000).count();
        histogram.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        histogram.nanoseconds.fetch_add(nanoseconds, Ordering::Relaxed);
    }

    pub(super) fn add_to(&self, metrics: &mut Metrics) {
        let help = "Time from the arrival of a request at the daemon to its answer, by operation.";
        let mut family = metrics.histograms("fencefs_request_duration_seconds", help);
        for (name, histogram) in OPERATION_NAMES.into_iter().zip(&self.0) {
            let bounds =
                BUCKET_BOUNDS_MICROS.into_iter().map(|bound| bound as f64 / 1e6).chain([f64::INFINITY]);
            let counts = histogram.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed));
            let seconds = histogram.nanoseconds.load(Ordering::Relaxed) as f64 / 1e9;
            family.histogram(("operation", name), bounds.zip(counts), seconds);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative_and_include_their_bound() {
        let times = RequestLatencyHistograms::default();
        let mut metrics = Metrics::default();
        for micros in [100, 101, 20_000_000] {
            times.record(FuseOperation::Rename, Duration::from_micros(micros));
        }
        times.add_to(&mut metrics);
        let text = metrics.finish();
        for line in [
            r#"_bucket{operation="rename",le="0.000025"} 0"#,
            r#"_bucket{operation="rename",le="0.0001"} 1"#,
            r#"_bucket{operation="rename",le="10"} 2"#,
            r#"_bucket{operation="rename",le="+Inf"} 3"#,
            r#"_sum{operation="rename"} 20.000201"#,
            r#"_count{operation="rename"} 3"#,
            r#"_count{operation="other"} 0"#,
        ] {
            assert!(text.contains(&format!("\nfencefs_request_duration_seconds{line}\n")), "{line}: {text}");
        }
    }
}
