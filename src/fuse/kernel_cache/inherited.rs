//! Invalidates the directories that the kernel has cached from earlier daemons, and adopts their inode numbers.
//!
//! Dropping the kernel's entries does not drop its attributes and listings. A cached listing may be wrong although the
//! directory's time has not changed: if the directory is gone, or for any directory after a crash.
//!
//! The oldest directories, which include the tenants, are done before the first request. A thread does the
//! others while the mount serves.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fuser::INodeNo;

use super::KernelCache;
use super::invalidate::Invalidator;
use crate::error::Result;
use crate::os::kernel::{self, FuseKernelFeature};
use crate::sync::spawn;

const DIRECTORIES_PER_BATCH: usize = 1024;
/// An inherited inode number is invalidated only if the kernel still lacks the inode after this time. A client thread that
/// had no processor may apply the last daemon's answer late.
const ABSENT_INODE_GRACE_PERIOD: Duration = Duration::from_secs(1);
const INVALIDATION_PASS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How many directory inodes from earlier daemons are invalidated and resolved to nodes before the first request.
fn directory_count_invalidated_at_start() -> usize {
    fail::fail_point!("inherit.lazily", |_| 0);
    4096
}

pub(in crate::fuse) fn start_invalidating_inherited_dirs(
    cache: &Arc<KernelCache>,
    invalidator: Invalidator,
) -> Result<()> {
    let mut first: Vec<u64> = cache.inodes.inherited().directory_numbers().collect();
    let rest = first.split_off(directory_count_invalidated_at_start().min(first.len()));
    cache.invalidate_inherited_dirs_before_serving(&invalidator, first);
    // To save CPU, a temporary stand-in daemon leaves the remaining directories to the next daemon.
    if rest.is_empty() || cache.store.disk.path_of_store_being_opened().is_some() {
        return Ok(());
    }
    cache.has_inherited_listings.store(true, Ordering::Release);
    let cache = Arc::downgrade(cache);
    spawn("fencefs-inherit", move || {
        stall!("inherit.rest");
        let mut absent = Vec::new();
        let mut batches = rest.chunks(DIRECTORIES_PER_BATCH);
        while let Some(cache) = cache.upgrade() {
            let Some(batch) = batches.next() else {
                cache.has_inherited_listings.store(false, Ordering::Release);
                break;
            };
            absent.extend(cache.invalidate_and_adopt_cached_directories(&invalidator, batch));
            cache.inodes.journal_invalidated_directories();
        }
        if !absent.is_empty() {
            std::thread::sleep(ABSENT_INODE_GRACE_PERIOD);
        }
        for batch in absent.chunks(DIRECTORIES_PER_BATCH) {
            let Some(cache) = cache.upgrade() else { return };
            for number in cache.invalidate_and_adopt_cached_directories(&invalidator, batch) {
                cache.inodes.inherited().invalidate_if_unresolved(number);
            }
            cache.inodes.journal_invalidated_directories();
        }
    })
}

impl KernelCache {
    fn invalidate_inherited_dirs_before_serving(&self, invalidator: &Invalidator, numbers: Vec<u64>) {
        let inherited = self.inodes.inherited();
        if kernel::is_feature_missing(FuseKernelFeature::Epoch) {
            for (dir, name) in inherited.vacated.iter().cloned() {
                self.queue_entry_invalidation(dir, name);
            }
        }
        let found = numbers.into_iter().map(|number| (number, inherited.resolve_without_creating(number)));
        let mut doubtful = Vec::new();
        for (number, node) in found.chain([(INodeNo::ROOT.0, Some(self.inodes.mount_root_node()))]) {
            match node.inspect(|id| self.note_listing_cached(*id)) {
                Some(id) if inherited.cookies.is_some() => self.invalidate_attributes(id),
                _ => doubtful.push(number),
            }
        }
        invalidator.invalidate_inodes(doubtful);
        self.inodes.journal_invalidated_directories();
    }

    /// Invalidates an earlier daemon's directory inodes that the kernel has, and maps them to nodes. Returns the rest.
    fn invalidate_and_adopt_cached_directories(
        &self,
        invalidator: &Invalidator,
        numbers: &[u64],
    ) -> Vec<u64> {
        if self.device().is_none() {
            return Vec::new();
        }
        let is_cached = |number: &u64| self.invalidate_if_kernel_has(*number);
        let (cached, absent): (Vec<u64>, _) = numbers.iter().copied().partition(is_cached);
        for number in &cached {
            self.inodes.inherited().resolve_without_creating(*number);
        }
        invalidator.invalidate_inodes(cached);
        absent
    }

    /// Waits until the listings that the kernel has from earlier daemons are invalidated, or the mount ends.
    pub(super) fn await_inherited_listing_invalidation(&self) {
        while self.has_inherited_listings.load(Ordering::Acquire) && self.device().is_some() {
            std::thread::sleep(INVALIDATION_PASS_POLL_INTERVAL);
        }
    }
}
