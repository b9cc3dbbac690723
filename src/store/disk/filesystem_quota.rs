//! What the store can find out about a quota of its filesystem. `space/filesystem_quota.rs` evicts for it.

use super::Disk;
use crate::os;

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
}
