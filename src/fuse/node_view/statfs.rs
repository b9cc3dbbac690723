//! STATFS: the space that is left.
//!
//! # What df shows (docs/reference/capacity.md)
//!
//! As available space, `df` shows the unused quota, but never more than the disk's free space plus the
//! data that can be evicted.
//! A mount with `--tenant` shows that tenant's figures.
//! A user who may not enter a tenant gets those of the whole store.

use fuser::{INodeNo, ReplyStatfs};

use super::NodeView;
use crate::fuse::caller::Caller;
use crate::os::idmap::UNKNOWN_ID;
use crate::os::kernel::longest_fuse_name;
use crate::store::status::SpaceReport;
use crate::store::{NodeId, ROOT};

impl NodeView {
    /// Whether `node` is the directory of a tenant that the caller may not enter. statfs(2) needs no permission on it.
    fn is_closed_to(&self, who: Caller, node: NodeId) -> bool {
        let known =
            self.store.node(node).is_tenant_dir.then(|| who.credentials()).filter(|it| it.uid != UNKNOWN_ID);
        known.is_some_and(|who| !self.store.tree.is_tenant_open_to(node, &who))
    }

    /// Serves STATFS with the quota's figures. The disk limits only the available space. The name limit is that of `ino`.
    pub(crate) fn statfs(&self, who: Caller, ino: INodeNo, reply: ReplyStatfs) {
        const STATFS_BLOCK_BYTES: u64 = 4096;
        let node = self.shared.inodes.node(ino).unwrap_or(self.shared.inodes.mount_root_node());
        let SpaceReport { quota_bytes, used_bytes, available_bytes, keys } =
            self.store.reporter.statfs_figures(
                if self.is_closed_to(who, node) { ROOT } else { node },
                self.shared.settings.tenant.is_some(),
            );
        let blocks = quota_bytes / STATFS_BLOCK_BYTES;
        let free = blocks.saturating_sub(used_bytes.div_ceil(STATFS_BLOCK_BYTES));
        let most_keys = self.store.settings.quota.max_keys.unwrap_or_else(|| (keys + free).max(1));
        let available = free.min(available_bytes / STATFS_BLOCK_BYTES);
        let longest = self.store.tree.max_name_bytes_in_directory(node).min(longest_fuse_name());
        let free_keys = most_keys.saturating_sub(keys);
        let block = STATFS_BLOCK_BYTES as u32;
        reply.statfs(blocks, free, available, most_keys, free_keys, block, longest as u32, block);
    }
}
