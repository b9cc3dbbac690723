//! Copy-on-write in btrfs, which writes each change to new blocks, and so cannot overwrite a file on a full disk.

use std::fs::File;
use std::os::fd::AsFd;

use rustix::fs::IFlags;

use super::failed::error_with_path;
use crate::error::Result;

/// The magic number of btrfs.
const BTRFS_SUPER_MAGIC: u64 = 0x9123_683E;

/// Whether deleted space becomes free only some time later, as on btrfs. `false` if statfs fails.
pub fn frees_late(fd: impl AsFd) -> bool {
    rustix::fs::fstatfs(fd).is_ok_and(|found| found.f_type as u64 == BTRFS_SUPER_MAGIC)
}

/// Whether each change of this file needs new blocks.
pub fn is_moved_by_changes(file: &File) -> Result<bool> {
    Ok(frees_late(file) && !flags(file)?.contains(IFlags::NOCOW))
}

/// Turns copy-on-write off for an empty file on btrfs (NOCOW). Does nothing on other filesystems.
pub fn keep_in_place(file: &File) -> Result<()> {
    if !is_moved_by_changes(file)? {
        return Ok(());
    }
    rustix::fs::ioctl_setflags(file, flags(file)? | IFlags::NOCOW)
        .map_err(|e| error_with_path("cannot set the flags of", file, e))
}

fn flags(file: &File) -> Result<IFlags> {
    rustix::fs::ioctl_getflags(file).map_err(|e| error_with_path("cannot read the flags of", file, e))
}
