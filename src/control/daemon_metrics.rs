//! The metrics about the daemon itself and the health of its disk.

use std::collections::BTreeMap;

use super::prometheus::Metrics;
use crate::channels::lock_file;
use crate::error::errno_name;
use crate::os::kernel::{self, FuseKernelFeature};
use crate::store::{StandInCause, Store};

pub(super) fn add_daemon_metrics(m: &mut Metrics, store: &Store) {
    m.gauges("fencefs_build_info", "Always 1; the label has the daemon's version.")
        .sample(&[("version", env!("CARGO_PKG_VERSION"))], 1_u64);
    m.gauge(
        "fencefs_uptime_seconds",
        "Time since this daemon opened the store.",
        store.run_state.time_since_store_ready().as_secs(),
    );
    let help =
        "Whether the previous daemon ended without closing the store; 0 after an upgrade or an unmount.";
    m.gauge("fencefs_unclean_start", help, store.run_state.started_after_crash());
    let mut family =
        m.gauges("fencefs_kernel_lacks", "Whether the kernel was found to lack a feature of FUSE.");
    for feature in FuseKernelFeature::ALL {
        family.sample(&[("feature", feature.name())], kernel::is_feature_missing(feature));
    }
    let help = "Whether a stand-in serves while the store is being scanned or loaded.";
    m.gauge("fencefs_store_opening", help, store.disk.path_of_store_being_opened().is_some());
    let help = "How many records or keys the current phase of opening the store has handled; otherwise 0.";
    let progress = store.disk.path_of_store_being_opened().and_then(lock_file::open_or_close_progress);
    m.gauge("fencefs_store_opening_progress", help, progress.map_or(0, |(_, count)| count));
    let disk = store.disk_check.disk_status();
    m.gauge("fencefs_disk_up", "Whether the store's disk works.", disk.failure.is_none());
    let in_force = store.disk.stand_in_cause();
    let help = "Whether a stand-in serves for this cause: opening, drive, store, coordinator or daemon.";
    let mut family = m.gauges("fencefs_stand_in", help);
    for cause in StandInCause::ALL {
        family.sample(&[("cause", cause.name())], in_force == Some(cause));
    }
    if let Some(drive) = store.disk.missing_drive().filter(|_| in_force == Some(StandInCause::Drive)) {
        m.gauges(
            "fencefs_drive_missing",
            "Present, and 1, while a stand-in serves because the drive in the label is missing, has failed or hangs.",
        )
        .sample(&[("drive", &drive.path)], 1_u64);
    }
    m.counter(
        "fencefs_disk_failures_total",
        "Times that the disk went from working to failed.",
        disk.failures,
    );
    let help = "Time since the last check of the disk ended; it keeps growing while the disk hangs.";
    m.gauge("fencefs_disk_check_age_seconds", help, disk.check_age.as_secs());
    let help = "Values deleted because a write error or a power loss may have damaged them.";
    m.counter("fencefs_lost_values_total", help, disk.lost_values);
    // Each series exists from the start, or `increase` would miss its first errors.
    let mut errors =
        BTreeMap::from([libc::EIO, libc::EROFS, libc::ENOSPC, libc::EDQUOT].map(|e| (errno_name(e), 0)));
    for (errno, count) in store.disk_check.error_counts_by_errno() {
        *errors.entry(errno_name(errno)).or_default() += count;
    }
    let mut family =
        m.counters("fencefs_disk_errors_total", "Requests that failed with an error of the disk, by errno.");
    for (errno, count) in errors {
        family.sample(&[("errno", errno)], count);
    }
}
