//! Content that is to reach the disk before something that says so.

use std::os::fd::{AsFd, AsRawFd};

use super::failed::failed;
use super::file::sync_data;
use crate::error::{Error, Result};

/// Filesystems with one journal, which commit nothing before the disk has all content whose writing had ended by then, and which end
/// that writing once its place is in the journal: ext4 and XFS, by their magic numbers.
const JOURNALED: [i64; 2] = [0xEF53, 0x5846_5342];

/// Writes a file's content, so that whatever is done to the filesystem after this call is not on the disk without it. Nothing need be
/// committed for that where one journal orders both; elsewhere the content is made durable.
#[expect(unsafe_code, reason = "rustix does not have this call")]
pub fn write_out(fd: impl AsFd) -> Result<()> {
    let kind = rustix::fs::fstatfs(&fd).map_err(|e| failed("cannot query the filesystem of", &fd, e))?.f_type;
    if !JOURNALED.contains(&(kind as i64)) {
        return sync_data(fd);
    }
    crate::at_once::blocks("fdatasync");
    call!("fdatasync");
    let all =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes a descriptor, which is open, and numbers.
    match unsafe { libc::sync_file_range(fd.as_fd().as_raw_fd(), 0, 0, all) } {
        0 => Ok(()),
        _ => Err(Error::os("cannot flush a value to the disk", std::io::Error::last_os_error())),
    }
}

/// Returns the writeback error that the kernel holds for a file, if nobody has been told of it yet. Neither writes nor
/// waits. The kernel forgets the error when it drops the inode from memory.
#[expect(unsafe_code, reason = "rustix does not have this call")]
pub(crate) fn take_write_error(fd: impl AsFd) -> Option<Error> {
    // A range beyond the end of any file has no pages to wait for. The call still checks the whole file's error.
    const BEYOND: i64 = 1 << 62;
    // SAFETY: the call takes a descriptor, which is open, and numbers.
    let result = unsafe {
        libc::sync_file_range(fd.as_fd().as_raw_fd(), BEYOND, 1, libc::SYNC_FILE_RANGE_WAIT_BEFORE)
    };
    let error = (result != 0).then(std::io::Error::last_os_error)?;
    Some(Error::os("a value did not reach the disk", error)).filter(|e| e.is_of_disk())
}
