//! `Quotas` owns the store's limits, and the signal that wakes background eviction. It compares the usage with each limit.

mod learned_sizes;
pub(in crate::store) mod limit;
pub(in crate::store) mod pins;
pub(in crate::store) mod reservation;
pub(in crate::store) mod size;
pub(in crate::store) mod usage;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::config::BytesOrDiskPercent;
use crate::error::{Error, Kind};
use crate::store::base::Base;
use crate::store::base::threads::worker::WakeSignal;
use crate::sync::Mutex;

/// Knows every limit of the store, and how much of it is used.
pub(crate) struct Quotas {
    /// The quota in bytes: the one that `sizes` gives, or the sum of the tenants' reserves if that is more.
    quota: AtomicU64,
    sizes: Mutex<size::QuotaAndMinFreeSettings>,
    /// How many bytes and keys the store can hold on its disk in total, as of the last free-space check.
    most_disk_bytes: AtomicU64,
    most_disk_keys: AtomicU64,
    learned_sizes: learned_sizes::LearnedFilesystemQuotas,
    keeper: Arc<WakeSignal>,
    base: Arc<Base>,
}

tables!(Quotas { learned_sizes } except { sizes, base });

impl Quotas {
    pub(in crate::store) fn new(base: &Arc<Base>, quota: BytesOrDiskPercent, disk_bytes: u64) -> Self {
        Quotas {
            quota: AtomicU64::new(quota.bytes_of(disk_bytes)),
            sizes: Mutex::new(size::QuotaAndMinFreeSettings::new(quota, disk_bytes)),
            most_disk_bytes: AtomicU64::new(u64::MAX),
            most_disk_keys: AtomicU64::new(u64::MAX),
            learned_sizes: learned_sizes::LearnedFilesystemQuotas::default(),
            keeper: Arc::default(),
            base: Arc::clone(base),
        }
    }

    pub(in crate::store) fn quota_bytes(&self) -> u64 {
        self.quota.load(Ordering::Relaxed)
    }

    /// Builds an ENOSPC error whose message has the reason `why` and the store's usage.
    pub(in crate::store) fn no_space_error(&self, why: &str) -> Error {
        Error::new(
            Kind::NoSpace,
            format!("{why} ({} of {} bytes used)", self.base.index.lock().usage().bytes, self.quota_bytes()),
        )
    }

    /// The signal that the background keeper thread waits on between its rounds of eviction and expiry.
    pub(in crate::store) fn background_eviction_signal(&self) -> &Arc<WakeSignal> {
        &self.keeper
    }

    /// Wakes the background keeper thread, so that its next round of eviction and expiry starts now.
    pub(in crate::store) fn wake_background_eviction(&self) {
        self.keeper.wake();
    }

    /// The sizes that the store keeps to since a quota of its filesystem has refused a write.
    pub(in crate::store) fn learned_filesystem_quotas(&self) -> &learned_sizes::LearnedFilesystemQuotas {
        &self.learned_sizes
    }
}
