//! Notifications to the kernel that fuser lacks, or whose errors it hides. None of them takes a directory's lock.
//!
//! A kernel that does not know a notification answers EINVAL. The fail points `kernel.*` imitate that.

use std::os::fd::BorrowedFd;

use rustix::io::Errno;

use super::kernel::{self, FuseKernelFeature};
use crate::error::{Error, Result};

const FUSE_NOTIFY_INVAL_INODE: i32 = 2;
const FUSE_NOTIFY_RESEND: i32 = 7;
const INC_EPOCH: i32 = 8;
const FUSE_NOTIFY_PRUNE_CODE: i32 = 9;

/// Sends a `fuse_out_header` (length, code, 0) and `body`.
fn send(device: BorrowedFd<'_>, code: i32, body: &[u8]) -> rustix::io::Result<()> {
    let length = 16 + body.len() as u32;
    let message = [&length.to_ne_bytes()[..], &code.to_ne_bytes(), &[0; 8], body].concat();
    rustix::io::write(device, &message).map(drop)
}

/// Drops the cached attributes of an inode. Returns whether the kernel has that inode.
pub(crate) fn invalidate_attributes(device: BorrowedFd<'_>, inode: u64) -> Result<bool> {
    // A negative offset leaves the cached pages alone.
    match send(device, FUSE_NOTIFY_INVAL_INODE, [inode, u64::MAX, 0].map(u64::to_ne_bytes).as_flattened()) {
        Ok(()) => Ok(true),
        Err(Errno::NOENT) => Ok(false),
        Err(e) => Err(Error::os("cannot invalidate an inode's attributes", e)),
    }
}

/// Puts every request that was read and not answered back into the kernel's queue (Linux 6.9).
pub(crate) fn resend(device: BorrowedFd<'_>) -> Result<()> {
    step!("kernel.resend");
    send(device, FUSE_NOTIFY_RESEND, &[])
        .map_err(|e| Error::os("cannot make the kernel resend its open requests", e))
}

/// Tells the kernel to send no interrupts on this connection. `request` must have been read through `device`, and not
/// be answered yet. Without interrupts, [`resend`] cannot trigger CVE-2026-64265.
pub(crate) fn refuse_interrupts(device: BorrowedFd<'_>, request: u64) -> Result<()> {
    // A request's number with the lowest bit set stands for its interrupt.
    let answer = [&16_u32.to_ne_bytes()[..], &(-libc::ENOSYS).to_ne_bytes(), &(request | 1).to_ne_bytes()];
    let sent = rustix::io::write(device, &answer.concat());
    sent.map(drop).map_err(|e| Error::os("cannot switch the kernel's interrupts off", e))
}

/// Makes the kernel look every cached entry up again before it uses it (Linux 6.16).
pub(crate) fn increment_dentry_epoch(device: BorrowedFd<'_>) -> Result<()> {
    step!("kernel.epoch");
    // A kernel may accept this notification without any effect, so trust the test at the start, not the write's result.
    let sent = if kernel::is_feature_missing(FuseKernelFeature::Epoch) {
        Err(Errno::INVAL)
    } else {
        send(device, INC_EPOCH, &[])
    };
    sent.map_err(|e| Error::os("cannot invalidate all cached entries", e))
}

/// Drops the entries of those `inodes` that no process uses (Linux 6.18).
pub(crate) fn prune(device: BorrowedFd<'_>, inodes: &[u64]) -> Result<()> {
    step!("kernel.prune");
    // fuse_notify_prune_out: count, padding.
    let mut body = [&(inodes.len() as u32).to_ne_bytes()[..], &[0; 12]].concat();
    body.extend(inodes.iter().flat_map(|inode| inode.to_ne_bytes()));
    send(device, FUSE_NOTIFY_PRUNE_CODE, &body).map_err(|e| Error::os("cannot prune entries", e))
}
