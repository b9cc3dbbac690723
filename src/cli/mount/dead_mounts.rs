//! Counts the containers that still have a dead, earlier mount of the daemon's store, for a metric.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::cli::shared::containers;
use crate::control::removals::DeadMounts;
use crate::os::mountinfo;
use crate::supervision::place::MountPaths;

/// How long a count is cached, since counting reads a file for each process of the host.
const COUNT_CACHE_TTL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct DeadMountCounter {
    place: MountPaths,
    last: Mutex<Option<(Instant, u64)>>,
}

impl DeadMountCounter {
    pub(super) fn new(place: MountPaths) -> DeadMountCounter {
        DeadMountCounter { place, last: Mutex::default() }
    }

    /// Counts the mount namespaces with a dead mount of the store. `None` while the live mount is not attached.
    fn count(&self) -> Option<u64> {
        let mounts = mountinfo::read().ok()?;
        let live = mountinfo::topmost(&mounts, &self.place.mountpoint)
            .filter(|m| m.is_mount_of_store(&self.place.store))?;
        // Only one daemon can have the store, so every other connection to it is dead.
        let dead = containers::container_volumes_of_store(&mounts, live)
            .into_iter()
            .filter(|it| it.mount.device != live.device);
        Some(dead.map(|volume| volume.pid).collect::<HashSet<_>>().len() as u64)
    }
}

impl DeadMounts for DeadMountCounter {
    fn holders(&self) -> u64 {
        let mut last = self.last.lock();
        // No mount of the store can die while this one lives, so a count of 0 is final.
        if last.is_none_or(|(at, count)| count > 0 && at.elapsed() >= COUNT_CACHE_TTL) {
            *last = self.count().map(|count| (Instant::now(), count));
        }
        last.map_or(0, |(_, count)| count)
    }
}
