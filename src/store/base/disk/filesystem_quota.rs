//! Detects a quota that the store's filesystem enforces. `allocator/filesystem_quota.rs` evicts when that quota is reached.

use super::Disk;
use crate::os;

impl Disk {
    /// Checks for a filesystem quota that statfs does not show, under which a passthrough write could fail unnoticed.
    pub(in crate::store) fn detect_quota_hidden_from_statfs(&self) {
        if !self.headroom.has_hidden_quota() && os::has_quota_invisible_to_statfs(&self.data) {
            log::info!(
                "the store's filesystem enforces quotas, so new values are written through the daemon"
            );
            self.headroom.note_quota_hidden_from_statfs();
        }
    }

    /// Returns whether all records count against the same filesystem quota. They do in a subvolume of btrfs, and under a
    /// daemon that is not root, which cannot chown records to other users.
    pub(in crate::store) fn records_share_one_filesystem_quota(&self) -> bool {
        self.has_subvolumes || self.daemon_uid() != 0
    }
}
