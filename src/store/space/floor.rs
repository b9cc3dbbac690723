//! How much of the backing filesystem stays free.

use crate::config::limits;
use crate::os::FsSpace;

/// The floor of free space, and room for values of `bytes` to grow or to follow.
pub(super) fn free_ahead(space: &FsSpace, bytes: u64) -> u64 {
    free_floor(space).saturating_add(bytes.min(space.total_bytes / limits::DISK_PART))
}

/// Bytes of the backing filesystem that eviction keeps free.
pub(super) fn free_floor(space: &FsSpace) -> u64 {
    (space.total_bytes / 20).min(limits::FREE_FLOOR_BYTES)
}

/// Free bytes below which the disk may fill up between two looks at it: well below the floor, which eviction has lost by then.
pub(super) fn nearly_full_bytes(space: &FsSpace) -> u64 {
    (free_floor(space) / 2).min(limits::STAGED_RUSH_BYTES)
}

/// Free inodes that eviction defends.
pub(super) fn free_inodes_floor(space: &FsSpace) -> u64 {
    (space.total_inodes / 50).min(limits::FREE_FLOOR_INODES)
}
