//! Room: quota, reservations, eviction in the background, time to live.

mod directories;
mod eviction;
mod floor;
pub mod growth;
pub(super) mod hard_quota;
pub(super) mod headroom;
mod late_space;
mod maintenance;
pub mod quota;
mod recount;
mod relief;
pub mod ttl;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use super::threads::worker::WakeSignal;
use crate::os::FsSpace;
use crate::sync::Mutex;

/// How much the store may hold, and what keeps it within that.
#[derive(Default)]
pub(super) struct Capacity {
    quota: AtomicU64,
    min_free: floor::MinFree,
    /// Held through each allocation: it counts those before it.
    allocations: Mutex<()>,
    /// Whether the disk has room for writes that nobody sees.
    pub(super) headroom: headroom::Headroom,
    /// What the disk has yet to give back.
    late_space: late_space::LateSpace,
    /// Whether evictions give the disk something back.
    relief: Mutex<relief::Relief>,
    /// Wakes the keeper.
    keeper: Arc<WakeSignal>,
    /// The keeper's rounds so far. Held through each one, so that a test can look at the store in between.
    pub(super) keeper_rounds: Mutex<u64>,
}

impl Capacity {
    pub(super) fn new(quota_bytes: u64, space: &FsSpace) -> Self {
        let capacity = Capacity { quota: AtomicU64::new(quota_bytes), ..Capacity::default() };
        capacity.headroom.note(space);
        capacity
    }

    /// Sets the quota, unchecked.
    pub(super) fn set_quota(&self, bytes: u64) {
        self.quota.store(bytes, std::sync::atomic::Ordering::Relaxed);
    }

    /// Has the keeper look now.
    pub(super) fn wake_keeper(&self) {
        self.keeper.wake();
    }

    /// Ends the keeper.
    pub(super) fn stop(&self) {
        self.keeper.stop();
    }
}
