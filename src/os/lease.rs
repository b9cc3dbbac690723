//! Finds out whether other processes have a file open, by taking a file lease (F_SETLEASE) and releasing it at once. Also
//! locks ranges of a file, which shows who uses a part of it.
//!
//! INVARIANT: fcntl is called with commands that take a number, so it touches no memory, or with a lock that outlives the call.

use std::fs::File;
use std::os::fd::AsRawFd;

use crate::error::{Error, Result};

/// From `linux/fcntl.h`.
const F_SETSIG: libc::c_int = 10;

pub(super) fn fcntl(file: &File, command: libc::c_int, argument: libc::c_int) -> std::io::Result<()> {
    #[allow(unsafe_code)]
    // SAFETY: the command takes a number, so it touches no memory. The descriptor is open as long as it is borrowed.
    let done = unsafe { libc::fcntl(file.as_raw_fd(), command, argument) };
    if done < 0 { Err(std::io::Error::last_os_error()) } else { Ok(()) }
}

/// Whether a lease of this type conflicts with another open of the file; `false` if the filesystem has no leases.
fn lease_conflicts_with_other_open(file: &File, lease: libc::c_int) -> bool {
    // An open during the lease signals its holder. SIGIO would kill the daemon, so use SIGURG, which is ignored.
    let asked = fcntl(file, F_SETSIG, libc::SIGURG).and_then(|()| fcntl(file, libc::F_SETLEASE, lease));
    match asked {
        Err(e) => e.raw_os_error() == Some(libc::EAGAIN),
        Ok(()) => {
            if let Err(e) = fcntl(file, libc::F_SETLEASE, libc::F_UNLCK) {
                log::warn!("cannot release a file lease; it ends when the file is closed: {e}");
            }
            false
        }
    }
}

/// Whether any process has the file open for writing. `file` itself must be read-only.
pub fn is_written(file: &File) -> bool {
    lease_conflicts_with_other_open(file, libc::F_RDLCK)
}

/// Whether the file is open other than through `file`, which must be open for reading and writing.
pub fn is_open_elsewhere(file: &File) -> bool {
    lease_conflicts_with_other_open(file, libc::F_WRLCK)
}

/// The type of a lock on a byte range of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeLock {
    /// A lock that other shared locks may overlap. The file must be open for reading.
    Shared,
    /// An exclusive lock. The file must be open for writing.
    Alone,
}

/// Locks a byte range without waiting, and returns whether it got the lock. The lock lasts until all copies of the
/// descriptor are closed. An empty range always succeeds.
pub fn lock_range(file: &File, how: RangeLock, offset: u64, bytes: u64) -> Result<bool> {
    if bytes == 0 {
        return Ok(true);
    }
    let kind = if how == RangeLock::Shared { libc::F_RDLCK } else { libc::F_WRLCK };
    let lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: offset as libc::off_t,
        l_len: bytes as libc::off_t,
        // An OFD lock belongs to the open file, not to a process.
        l_pid: 0,
    };
    #[allow(unsafe_code)]
    // SAFETY: the kernel only reads `lock`, which outlives the call. The descriptor is open as long as it is borrowed.
    let done = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) };
    match std::io::Error::last_os_error() {
        _ if done >= 0 => Ok(true),
        e if matches!(e.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => Ok(false),
        e => Err(Error::os("cannot lock a part of a file", e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn others_are_seen_and_one_is_not_another() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let edits = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
        assert!(!is_open_elsewhere(&edits));
        let reads = File::open(&path).unwrap();
        assert!(is_open_elsewhere(&edits) && is_written(&reads));
        drop(edits);
        assert!(!is_written(&reads));
    }

    #[test]
    fn a_stretch_is_locked_while_its_file_is_open() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let edits = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
        let first = File::open(&path).unwrap();
        let second = File::open(&path).unwrap();
        for reads in [&first, &second] {
            assert!(lock_range(reads, RangeLock::Shared, 10, 5).unwrap());
        }
        let is_free = |offset, bytes| lock_range(&edits, RangeLock::Alone, offset, bytes).unwrap();
        assert!(is_free(0, 10) && is_free(15, 5) && !is_free(14, 2) && is_free(12, 0));
        drop(first);
        assert!(!is_free(14, 2));
        drop(second);
        assert!(is_free(14, 2));
    }
}
