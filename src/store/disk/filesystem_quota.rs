//! What the store can find out about a quota of its filesystem. `space/filesystem_quota.rs` evicts for it.

use std::time::{Duration, Instant};

use super::Disk;
use crate::os;

/// XFS frees a deleted file on a worker thread, which starts after one tick of at most 10 ms.
const XFS_FREES_AFTER: Duration = Duration::from_millis(15);

impl Disk {
    /// Looks for a quota under which a passthrough write could fail unseen.
    pub(in crate::store) fn look_for_hidden_quota(&self) {
        if !self.headroom.has_hidden_quota() && os::has_hidden_quota(&self.data) {
            log::info!(
                "the store's filesystem enforces quotas, so new values are written through the daemon"
            );
            self.headroom.note_hidden_quota();
        }
    }

    /// Returns whether all records count against the same quota. They do in a subvolume of btrfs, and under a
    /// daemon that cannot give them to other users.
    pub(in crate::store) fn has_one_quota(&self) -> bool {
        self.has_subvolumes || self.daemon_uid() != 0
    }

    /// Gives the filesystem the time to take evicted records off their quota.
    pub(in crate::store) fn await_freed_blocks(&self) {
        if os::is_xfs(&self.data) {
            std::thread::sleep(XFS_FREES_AFTER);
        } else if self.has_subvolumes
            && let Err(e) = self.late_space.reclaim(Instant::now, || self.data.sync_filesystem())
        {
            log::debug!("cannot sync the store to free the space of evicted keys: {e}");
        }
    }
}
