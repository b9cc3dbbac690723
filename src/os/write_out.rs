//! Makes a file's content reach the disk before any later metadata that declares it complete.

use std::os::fd::{AsFd, AsRawFd};

use linux_raw_sys::general::{__NR_cachestat, cachestat, cachestat_range};

use super::failed::error_with_path;
use super::file::sync_data;
use crate::error::{Error, Result};

/// The magic numbers of ext4 and XFS. They have one journal, and a commit first flushes all content whose writeback has
/// ended. A writeback ends only once the content's location is in the journal.
const JOURNALED_FILESYSTEMS: [i64; 2] = [0xEF53, 0x5846_5342];

/// Writes a file's content back, so that no later change of the filesystem reaches the disk without it. On ext4 and XFS the
/// journal keeps that order, so no commit is needed. Other filesystems get an fdatasync(2).
pub fn write_out(fd: impl AsFd) -> Result<()> {
    let kind = rustix::fs::fstatfs(&fd)
        .map_err(|e| error_with_path("cannot query the filesystem of", &fd, e))?
        .f_type;
    if !JOURNALED_FILESYSTEMS.contains(&(kind as i64)) {
        return sync_data(fd);
    }
    write_back(fd)
}

/// Writes a file's dirty pages to the disk and waits for them, as a read with O_DIRECT does first.
#[expect(unsafe_code, reason = "rustix does not have this call")]
pub(crate) fn write_back(fd: impl AsFd) -> Result<()> {
    crate::at_once::assert_off_event_loop("fdatasync");
    call!("fdatasync");
    let all =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the call takes a descriptor, which is open, and numbers.
    match unsafe { libc::sync_file_range(fd.as_fd().as_raw_fd(), 0, 0, all) } {
        0 => Ok(()),
        _ => Err(Error::os("cannot flush a value to the disk", std::io::Error::last_os_error())),
    }
}

/// Returns whether the file may have pages that are dirty or being written back. Before Linux 6.5, it always may.
#[expect(unsafe_code, reason = "rustix does not have this call")]
pub(crate) fn may_have_unwritten_pages(fd: impl AsFd) -> bool {
    let whole_file = cachestat_range { off: 0, len: 0 };
    let mut pages =
        cachestat { nr_cache: 0, nr_dirty: 0, nr_writeback: 0, nr_evicted: 0, nr_recently_evicted: 0 };
    let call = libc::c_long::from(__NR_cachestat);
    // SAFETY: the descriptor is open, and both pointers are to structures of the kernel's types that outlive the call.
    let result =
        unsafe { libc::syscall(call, fd.as_fd().as_raw_fd(), &raw const whole_file, &raw mut pages, 0) };
    result != 0 || pages.nr_dirty > 0 || pages.nr_writeback > 0
}

/// Returns the writeback error that the kernel holds for a file, if nobody has been told of it yet. Neither writes nor
/// waits. The kernel forgets the error when it drops the inode from memory.
#[expect(unsafe_code, reason = "rustix does not have this call")]
pub(crate) fn take_write_error(fd: impl AsFd) -> Option<Error> {
    // Past any file's end, sync_file_range has no pages to wait for, but still reports the whole file's writeback error.
    const OFFSET_BEYOND_ANY_FILE_END: i64 = 1 << 62;
    // SAFETY: the call takes a descriptor, which is open, and numbers.
    let result = unsafe {
        libc::sync_file_range(
            fd.as_fd().as_raw_fd(),
            OFFSET_BEYOND_ANY_FILE_END,
            1,
            libc::SYNC_FILE_RANGE_WAIT_BEFORE,
        )
    };
    let error = (result != 0).then(std::io::Error::last_os_error)?;
    Some(Error::os("a value did not reach the disk", error)).filter(|e| e.is_of_disk())
}
