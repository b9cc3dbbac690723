//! The records that were deleted, replaced or renamed since the last sync. A drive that fails can forget those changes, so
//! the scan after its return deletes the records again.
//!
//! The list is a file in the supervisor's memory, which outlives the daemon and the drive. An entry is a digest and an
//! inode number. Entries are appended, and each sync punches out those that it has made durable.

use std::collections::HashSet;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{FallocateFlags, SeekFrom};

use crate::error::{Error, Result};
use crate::key::Digest;

/// The size of an entry divides that of a page, so the data after a hole begins with a whole entry.
const ENTRY_BYTES: usize = 32;

/// Stands for all files of a key in the attached directory.
pub(in crate::store) const ATTACHED_INODE: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct EndedRecords {
    file: File,
    end: AtomicU64,
}

impl EndedRecords {
    /// Continues the list in `file`.
    pub(crate) fn new(file: File) -> Result<EndedRecords> {
        let end = crate::os::stat(&file)?.size_bytes.into();
        Ok(EndedRecords { file, end })
    }

    pub(super) fn note(&self, digest: Digest, inode: u64) {
        let entry = [digest.to_u128(), inode.into()].map(u128::to_le_bytes);
        let at = self.end.fetch_add(ENTRY_BYTES as u64, Ordering::SeqCst);
        if let Err(e) = self.file.write_all_at(entry.as_flattened(), at) {
            log::warn!("a deleted value may return if the drive fails now: {e}");
        }
    }

    /// Runs a sync of the filesystem. If that succeeds, the earlier entries are forgotten.
    pub(super) fn forget_after(&self, sync: impl FnOnce() -> Result<()>) -> Result<()> {
        let end = self.end.load(Ordering::SeqCst);
        sync()?;
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if end > 0 {
            let punched = rustix::fs::fallocate(&self.file, punch, 0, end);
            punched.map_err(|e| Error::os("cannot shorten the list of deleted records", e))?;
        }
        Ok(())
    }

    pub(super) fn read(&self) -> Result<HashSet<(Digest, u64)>> {
        let failed = |e| Error::os("cannot read the list of deleted records", e);
        let end = self.end.load(Ordering::SeqCst);
        let start = match rustix::fs::seek(&self.file, SeekFrom::Data(0)) {
            Err(rustix::io::Errno::NXIO) => end,
            start => start.map_err(|e| failed(e.into()))?,
        };
        let mut bytes = vec![0; end.saturating_sub(start) as usize];
        self.file.read_exact_at(&mut bytes, start).map_err(failed)?;
        let entries = bytes.as_chunks().0.as_chunks().0.iter().map(|entry| entry.map(u128::from_le_bytes));
        Ok(entries.map(|[digest, inode]| (Digest::from_u128(digest), inode as u64)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Kind;

    #[test]
    fn a_sync_forgets_only_the_entries_before_it_and_frees_their_memory() {
        let file = crate::os::memory_file("ended").unwrap();
        let continued = || EndedRecords::new(file.try_clone().unwrap()).unwrap();
        let entry = |number: u64| (Digest::from_u128(u128::from(number) << 70), number);
        let list = continued();
        let note = |number| list.note(entry(number).0, number);
        assert!(list.read().unwrap().is_empty());
        (1..=1000).for_each(note);
        list.forget_after(|| Err(Error::new(Kind::Invalid, "the sync fails"))).unwrap_err();
        assert_eq!(continued().read().unwrap(), (1..=1000).map(entry).collect());
        let sync = || {
            note(1001);
            Ok(())
        };
        list.forget_after(sync).unwrap();
        // The part of a page that was punched out reads as entries of zeros, which match no record.
        assert_eq!(continued().read().unwrap(), [entry(0), entry(1001)].into());
        assert!(crate::os::stat(&file).unwrap().allocated_bytes() <= rustix::param::page_size() as u64);
    }
}
