//! Has the kernel forget the names in a removal's scope, before the removal is reported as accepted.
//!
//! # The kernel's cache (docs/reference/removals.md)
//!
//! The wait for the kernel's cache before a removal is [accepted](../removals.md#guarantees) grows with the
//! number of keys, except for a global removal on Linux 6.16 or later.
//!
//! A removal waits a second for the kernel to drop the names that are in use, such as those of open files. It
//! goes on after 50 ms if a [waiting call may hold their directory's lock](#calls-that-wait-for-a-removal).
//! stat(2) and readlink(2) may then still find those names, but no open succeeds. The host waits for them
//! again after it has let the waiting calls through, and only then reports the removal as complete.
//!
//! Before Linux 6.18, getcwd(3) in a tenant's directory can fail after a removal, until some process looks up
//! the directory's path again.
//!
//! # Descriptors from before a removal (docs/reference/removals.md)
//!
//! Descriptors that were opened before a removal behave as follows, both during the removal and after it:
//!
//! - For a file that is open only for reading, mmap and fstat keep working, as read does.
//! - A file that is open for both reading and writing is *revoked* before the removal is complete. All calls on its
//!   descriptors then fail with EIO. This misses a file from before a crash if the daemon
//!   [cannot revoke it](operations.md#files-that-stay-open), or if the removal was pending at the daemon's start.
//! - A writer's ftruncate and fallocate fail with ESTALE and discard its new value, as close and fsync do.
//! - write fails with ESTALE. With passthrough it succeeds, but the data goes to a file that has been
//!   unlinked.
//! - fchmod, fchown, futimens and fsetxattr fail with ESTALE.
//! - A lookup or a create in a removed directory fails with ENOENT. If the tenant
//!   [keeps its directories](../removals.md#keeping-directories), both work again once the removal has ended.
//! - stat of a removed directory fails with ENOENT during the removal. Afterwards it shows an empty directory
//!   with a link count of 0, as on ext4.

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
