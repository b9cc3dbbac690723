//! The storage backend through which redb reads and writes the ledger's file.
//!
//! People often ask for a removal when the disk is full, so the ledger must be able to grow then. The file therefore has
//! blocks preallocated beyond its end: as much again as its length, which is what redb next grows it by, and a margin. Only
//! du(1) shows these blocks. A copy of the file lacks them until it is opened.
//!
//! The preallocated space can still be insufficient, for example after a btrfs snapshot. The request then
//! fails with ENOSPC, and nothing is damaged.
//!
//! The ledger's file grows by allocating the blocks first, and then setting its length in one step. redb
//! would treat an intermediate length as corruption.

use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::ops::Bound;
use std::os::unix::fs::FileExt;
#[cfg(test)]
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::{BackendError, StorageBackend};
use rustix::fs::{Advice, FallocateFlags};
use rustix::io::Errno;

use super::commit_slot::{HEADER_BYTES, make_redb_pick_newest_commit};
use crate::error::Result;

/// Preallocated on top of twice the file's length, since redb halves a small file between commits, then grows it twice.
const PREALLOCATION_MARGIN_BYTES: u64 = 256 << 10;
const BLOCK_BYTES: u64 = 4096;
/// The number of fallocate(2) calls into which a preallocation is divided.
const FALLOCATE_CALLS_PER_PREALLOCATION: u64 = 32;
/// The most bytes that [`read_ahead`] asks the disk for. A ledger with a full history is smaller.
const MAX_READ_AHEAD_TOTAL_BYTES: u64 = 64 << 20;
/// The size of one read-ahead request. The kernel cuts a request to its read-ahead window, which is rarely smaller.
const READ_AHEAD_CHUNK_BYTES: NonZeroU64 = NonZeroU64::new(128 << 10).unwrap();

/// Asks the disk for the whole file at once. redb checks each page at an open, one after another, while clients wait.
pub(super) fn read_ahead(file: &File) {
    let length = file.metadata().map_or(0, |found| found.len()).min(MAX_READ_AHEAD_TOTAL_BYTES);
    for offset in (0..length).step_by(READ_AHEAD_CHUNK_BYTES.get() as usize) {
        if let Err(errno) = rustix::fs::fadvise(file, offset, Some(READ_AHEAD_CHUNK_BYTES), Advice::WillNeed)
        {
            return log::debug!("cannot read the ledger's file ahead: {errno}");
        }
    }
}

/// An open file. Its space is reserved before it grows, so that a commit on a full disk has room for what it writes.
#[derive(Debug)]
pub(super) struct PreallocatingRedbFile {
    file: File,
    /// Whether the preallocation for the next growth has failed. The next sync then tries it again.
    lacks_preallocation: AtomicBool,
    #[cfg(test)]
    pub(super) faults: Arc<super::tests::Faults>,
}

impl PreallocatingRedbFile {
    /// Drops the file from the page cache first, since a failed sync may have left pages there that are not on the disk.
    pub(super) fn new(file: File) -> Self {
        if let Err(errno) = rustix::fs::fadvise(&file, 0, None, Advice::DontNeed) {
            log::debug!("cannot drop the ledger's file from the page cache: {errno}");
        }
        read_ahead(&file);
        let backend = PreallocatingRedbFile {
            file,
            lacks_preallocation: AtomicBool::new(true),
            #[cfg(test)]
            faults: Arc::default(),
        };
        backend.preallocate_next_growth();
        backend
    }

    /// Preallocates the blocks for the next growth beyond the end of the file, if the disk has room for them now.
    fn preallocate_next_growth(&self) {
        let lacks_preallocation = match self.file.metadata().map(|found| found.len()) {
            // The file is being created, and its length is not known yet.
            Ok(0) => false,
            // A filesystem that does not support fallocate(2) is not asked again.
            Ok(len) => self
                .preallocate(len.saturating_mul(2).saturating_add(PREALLOCATION_MARGIN_BYTES))
                .is_err_and(|errno| errno != Errno::OPNOTSUPP),
            Err(_) => true,
        };
        if self.lacks_preallocation.swap(lacks_preallocation, Ordering::Relaxed) != lacks_preallocation {
            log::debug!("space is reserved for the ledger's next growth: {}", !lacks_preallocation);
        }
    }

    /// Allocates blocks up to `len` without changing the file's length, so that a partial failure leaves a valid length.
    fn preallocate(&self, len: u64) -> Result<(), Errno> {
        let allocate =
            |offset, bytes| rustix::fs::fallocate(&self.file, FallocateFlags::KEEP_SIZE, offset, bytes);
        let mut owned = rustix::fs::fstat(&self.file)?.st_blocks as u64 * 512;
        // Fill holes first, as the file needs them soonest. A copied file may have holes, and `owned` also counts any block
        // of the extent tree, so it can reach past the data. A full XFS refuses the call even if there is no hole.
        match allocate(0, owned.min(len).max(BLOCK_BYTES)) {
            Ok(()) | Err(Errno::NOSPC) => {}
            Err(errno) => return Err(errno),
        }
        // Piece by piece: XFS gives all of a range or nothing, and when the file shrinks btrfs frees only whole pieces.
        let mut step =
            (len / FALLOCATE_CALLS_PER_PREALLOCATION).next_multiple_of(BLOCK_BYTES).max(BLOCK_BYTES);
        while owned < len {
            match allocate(owned, step) {
                Ok(()) => owned += step,
                Err(Errno::NOSPC) if step > BLOCK_BYTES => step = (step / 2).next_multiple_of(BLOCK_BYTES),
                Err(errno) => return Err(errno),
            }
        }
        Ok(())
    }

    /// Called before each change of the file, so that tests can inject an error.
    fn check_injected_fault(&self) -> io::Result<()> {
        #[cfg(test)]
        self.faults.check()?;
        disk_fail_point().map_err(|e| io::Error::from_raw_os_error(e.errno()))
    }
}

/// The fail point through which tests outside the process inject a disk error.
fn disk_fail_point() -> Result<()> {
    step!("ledger.disk");
    Ok(())
}

impl StorageBackend for PreallocatingRedbFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read_exact_at(out, offset)?;
        if offset == 0 && out.len() >= HEADER_BYTES {
            make_redb_pick_newest_commit(out);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.check_injected_fault()?;
        if len > self.len()? {
            match self.preallocate(len) {
                Ok(()) | Err(Errno::OPNOTSUPP) => {}
                Err(errno) => return Err(io::Error::from(errno).into()),
            }
        }
        self.file.set_len(len)?;
        // Shrinking the file frees its preallocated blocks.
        self.preallocate_next_growth();
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.check_injected_fault()?;
        if self.lacks_preallocation.load(Ordering::Relaxed) {
            self.preallocate_next_growth();
        }
        Ok(self.file.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.check_injected_fault()?;
        Ok(self.file.write_all_at(data, offset)?)
    }

    /// Locks the whole file, so that it is open only once. redb falls back to the whole file if a range is unsupported.
    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        if !matches!(start, Bound::Unbounded | Bound::Included(0)) || end != Bound::Unbounded {
            return Err(BackendError::Unsupported);
        }
        match self.file.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(e)) if e.kind() == ErrorKind::Unsupported => {
                Err(BackendError::Unsupported)
            }
            Err(TryLockError::Error(e)) => Err(BackendError::Io(e)),
        }
    }

    fn unlock_range(&self, _start: Bound<u64>, _end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock().map_err(BackendError::Io)
    }

    fn close(&self) -> Result<(), BackendError> {
        Ok(self.file.unlock()?)
    }
}
