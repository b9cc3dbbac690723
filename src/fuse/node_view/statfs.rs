//! STATFS: the space that is left.
//!
//! # What df shows (docs/reference/capacity.md)
//!
//! As available space, `df` shows the unused part of the quota, but never more than the disk's free space
//! plus the data that can be evicted.
//!
//! `df` shows a tenant's own figures in two cases: on a mount of only that tenant (`mount --tenant`), and for
//! a tenant that has a quota. For any other tenant's directory, `df` shows the figures of the whole store.

use fuser::{INodeNo, ReplyStatfs};

use super::NodeView;
use crate::os::kernel::longest_fuse_name;
use crate::store::status::SpaceReport;

impl NodeView {
    /// Serves STATFS with the quota's figures. The disk limits only the available space. The name limit is that of `ino`.
    pub(crate) fn statfs(&self, ino: INodeNo, reply: ReplyStatfs) {
        const STATFS_BLOCK_BYTES: u64 = 4096;
        let node = self.inodes.node(ino).unwrap_or(self.inodes.mount_root_node());
        let SpaceReport { quota_bytes, used_bytes, available_bytes, keys } =
            self.reporter.statfs_figures(node, self.settings.tenant.is_some());
        let blocks = quota_bytes / STATFS_BLOCK_BYTES;
        let free = blocks.saturating_sub(used_bytes.div_ceil(STATFS_BLOCK_BYTES));
        let most_keys = self.store_settings.quota.max_keys.unwrap_or_else(|| (keys + free).max(1));
        let available = free.min(available_bytes / STATFS_BLOCK_BYTES);
        let longest = self.tree.max_name_bytes_in_directory(node).min(longest_fuse_name());
        let free_keys = most_keys.saturating_sub(keys);
        let block = STATFS_BLOCK_BYTES as u32;
        reply.statfs(blocks, free, available, most_keys, free_keys, block, longest as u32, block);
    }
}
