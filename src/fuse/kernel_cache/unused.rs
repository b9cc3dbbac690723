//! Has the kernel drop every entry of the mount that no process uses.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use crate::channels::threads::HELD_THREADS;
use crate::error::Result;
use crate::os::device::Number;
use crate::os::mounts;
use crate::sync::spawn;

/// Drops the unused entries, and waits at most `wait`. The kernel also syncs the mount, which no signal can interrupt, so
/// this runs on a thread that shares none of the daemon's descriptors.
pub(in crate::fuse) fn drop_unused_entries(
    device: BorrowedFd<'_>,
    mountpoint: &Path,
    connection: u32,
    wait: Duration,
) -> Result<()> {
    let device = Number::of(device);
    let mountpoint = mountpoint.to_owned();
    let (parted, is_parted) = mpsc::channel();
    let (done, is_done) = mpsc::channel();
    spawn(HELD_THREADS, move || {
        // Before Linux 5.9 the thread keeps copies of the descriptors until it ends.
        drop(device.part_from_process());
        _ = parted.send(());
        drop(done.send(mounts::drop_unused_entries(&mountpoint, connection)));
    })?;
    _ = is_parted.recv();
    is_done.recv_timeout(wait).unwrap_or(Ok(()))
}
