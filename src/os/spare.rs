//! Reserves spare blocks in a file, for filesystems that need free blocks even to delete something.

use std::fs::File;
use std::os::fd::AsFd;

use rustix::fs::FallocateFlags;

use super::in_place::frees_late;

/// The magic number of XFS.
const XFS: u64 = 0x5846_5342;
const MIN_FALLOCATE_BYTES: u64 = 4096;

/// Whether even changes that take no space fail on a full disk: XFS first reserves blocks, and btrfs copies on write.
pub(crate) fn needs_spare_blocks(fd: impl AsFd) -> bool {
    frees_late(&fd) || is_xfs(&fd)
}

pub(crate) fn is_xfs(fd: impl AsFd) -> bool {
    rustix::fs::fstatfs(&fd).is_ok_and(|found| found.f_type as u64 == XFS)
}

/// Extends a file to `bytes` allocated bytes, as far as the disk has room, and returns whether it has them all.
pub(crate) fn reserve_blocks(file: &File, bytes: u64) -> bool {
    let Ok(mut reserved) = file.metadata().map(|found| found.len()) else { return false };
    let mut step = bytes;
    while reserved < bytes && step >= MIN_FALLOCATE_BYTES {
        let length = step.min(bytes - reserved);
        match rustix::fs::fallocate(file, FallocateFlags::empty(), reserved, length) {
            Ok(()) => reserved += length,
            Err(_) => step /= 2,
        }
    }
    reserved >= bytes
}
