//! Makes a kernel without the FUSE epoch (before Linux 6.16) forget what earlier daemons told it.
//!
//! Reconfiguring the filesystem drops every unused entry, negative ones too. Entries in use stay, so every inode that those
//! daemons listed loses its attributes. The kernel then asks before it shows or opens such a file, gets ESTALE, and looks
//! the name up again. Neither step takes a directory's lock or detaches a working directory or a bind mount.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use crate::channels::threads::INODE_INVALIDATOR_THREAD;
use crate::error::Result;
use crate::fuse::kernel_cache::unused::drop_unused_entries;
use crate::long_step::{LongStep, LongStepKind};
use crate::os::device::duplicate;
use crate::os::notify;
use crate::sync::spawn;

/// How long the start waits for unused entries to be dropped. The kernel then syncs the mount, which may wait for this daemon.
const ENTRY_DROP_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay until inode attributes are invalidated again, since the kernel may cache the old daemon's reply late.
const SECOND_INVALIDATION_DELAY: Duration = Duration::from_secs(1);

/// Drops the mount's unused entries and the attributes of `inodes`, which are all numbers that the kernel may have.
pub(super) fn invalidate_cache_without_epoch(
    device: &OwnedFd,
    mountpoint: &Path,
    connection: u32,
    inodes: Vec<u64>,
) -> Result<()> {
    if let Err(e) = drop_unused_entries(device.as_fd(), mountpoint, connection, ENTRY_DROP_TIMEOUT) {
        log::warn!("{e}; a key that was missing before the daemon restarted may stay invisible for a day");
    }
    invalidate(device.as_fd(), &inodes)?;
    let device = duplicate(device)?;
    spawn(INODE_INVALIDATOR_THREAD, move || {
        std::thread::sleep(SECOND_INVALIDATION_DELAY);
        if let Err(e) = invalidate(device.as_fd(), &inodes) {
            log::debug!("{e}");
        }
    })
}

fn invalidate(device: BorrowedFd<'_>, inodes: &[u64]) -> Result<()> {
    let step = LongStep::begin(LongStepKind::Sweeping);
    for batch in inodes.chunks(1024) {
        for inode in batch {
            notify::invalidate_attributes(device, *inode)?;
        }
        step.advance(batch.len());
    }
    Ok(())
}
