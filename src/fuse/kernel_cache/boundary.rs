//! Has the kernel forget the names in a removal's scope, before the removal is reported as accepted.
//!
//! A removal waits a second for the kernel to drop the names that are in use, or 50 ms if a waiting call may hold their
//! directory's lock. It waits for them again after it has let the waiting calls through, and only then is complete.
//!
//! The wait before the acceptance grows with the number of keys, except for a global removal on Linux 6.16 or later.
//!
//! # The kernel's cache (docs/reference/removals.md)
//!
//! Between a removal's [acceptance](../removals.md#guarantees) and its completion, stat(2) and readlink(2) may still find a
//! name that is in use, but no open succeeds.
//! Before Linux 6.18, getcwd(3) in a tenant's directory can fail after a removal, until some process
//! looks its path up again.
//!
//! # Descriptors from before a removal (docs/reference/removals.md)
//!
//! - A file that is open only for reading keeps working.
//! - On a file that is open for both reading and writing, all calls fail with EIO once the removal is complete.
//!   This misses a file from before a crash if the daemon [cannot revoke it](operations.md#files-that-stay-open), or if the
//!   removal was pending at the daemon's start.
//! - Other changes through a descriptor fail with ESTALE, as do fsync and a writer's close.
//!   With passthrough, a write succeeds, but its data is lost.
//! - A lookup or a create in a removed directory fails with ENOENT.
//!   If the tenant [keeps its directories](../removals.md#keeping-directories), both work again after the removal.

use std::os::fd::AsFd;
use std::sync::Arc;

use super::KernelCache;
use crate::error::Result;
use crate::os::notify;
use crate::scope::Scope;
use crate::store::{NodeId, ROOT};

/// Registers the callbacks that the store runs when it accepts a removal, and when the tenants accept changes again.
pub(in crate::fuse) fn register_removal_callbacks(cache: &Arc<KernelCache>) {
    let accepted = Arc::downgrade(cache);
    let opened = Arc::downgrade(cache);
    cache.store.remover.set_scope_reopened_callback(Arc::new(move || {
        opened.upgrade().iter().for_each(|cache| cache.await_invalidations_left_by_removals())
    }));
    cache.store.remover.set_removal_accepted_callback(Arc::new(move || {
        accepted.upgrade().is_none_or(|cache| cache.invalidate_all_entries_by_epoch())
    }));
}

impl KernelCache {
    /// Invalidates every entry of the mount by raising the connection's epoch, which takes constant time and no lock. Returns
    /// `false` if the removed nodes must be invalidated one by one instead: before Linux 6.16, and when the mount has other
    /// tenants. The kernel detaches what is mounted on an invalidated entry, and shows its open files as deleted.
    ///
    /// Open files are not affected. A cached listing is dropped by invalidating its directory's attributes.
    fn invalidate_all_entries_by_epoch(&self) -> bool {
        let is_closed = |dir| self.is_being_removed(dir);
        let listed: Vec<NodeId> = self.listed.lock().iter().map(|(dir, _)| *dir).collect();
        listed.into_iter().filter(|dir| is_closed(*dir)).for_each(|dir| self.invalidate_listing(dir));
        let covers_mount = match self.inodes.mount_root_node() {
            ROOT => self.store.remover.scope_state(&Scope::Global).is_some(),
            tenant => is_closed(tenant),
        };
        covers_mount
            && self
                .increment_fuse_epoch()
                .inspect_err(|e| log::debug!("invalidating cached entries one by one: {e}"))
                .is_ok()
    }

    fn increment_fuse_epoch(&self) -> Result<()> {
        step!("boundary.epoch");
        match self.device() {
            Some(device) => notify::increment_dentry_epoch(device.as_fd()),
            // The mount is gone, so the kernel has nothing cached.
            None => Ok(()),
        }
    }
}
