//! Checksums of values: XXH3-64 of the content, kept in the record's metadata. The daemon computes them with
//! `--checksum on`. Otherwise a value has one only if its writer states it, as the client library does.
//!
//! INVARIANT: the daemon removes a record's checksum before it lets anybody edit the content. It computes none for
//! a value that may be mapped for writing (`Content::unseen`). The old checksum stays in memory until the first change
//! (`ChecksumBeforeEdit`), so an open that changes nothing neither drops it nor sums damaged bytes.
//!
//! Data that the daemon writes sequentially is hashed as it is written (`StreamingChecksum`). Publication uses that
//! hash if it is valid, and otherwise reads the staged file back. While a published value is still open for
//! writing, its record is flagged as being edited and has no checksum. The last close computes the checksum without
//! the key's lock, and then checks that no edit began meanwhile. Each checksum is verified at every open of its value,
//! off the event loop.
//!
//! With checksums on, writers do not get passthrough. A program can map a passthrough file, close it and keep
//! writing, and nothing tells the daemon when the program unmaps the file. The checksum could then be wrong.
//!
//! After an unclean stop, checksums are verified even without `--checksum on`. A clean stop records which values are still
//! unverified, so the next start needs no scan.
//!
//! # Checksums (docs/reference/operations.md)
//!
//! The attribute `user.fencefs.checksum` has a value's XXH3-64 as 16 hexadecimal digits, and reading it fails with
//! ENODATA if there is none.
//! Without `--checksum on`, a writer can state the checksum by setting that attribute between its last write and its close.
//! The statement is dropped if the length changes afterwards, or if another open edits the value meanwhile.
//!
//! A value that is edited in place loses its checksum in these cases:
//!
//! - The mount lacks `--checksum on`, or the daemon dies during the edit.
//! - The disk, or the quota of a tenant that never evicts, has no room for the new checksum.
//! - Other programs have the value open for reading with passthrough.
//!
//! An open with O_RDWR and passthrough drops the checksum even if it changes nothing.
//! A checksum does not cover writes through a memory map after the unmount.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use xxhash_rust::xxh3::Xxh3;

use super::record_attribute::read_record_attribute;
use crate::config::limits;
use crate::error::{Error, Result};
use crate::format::record::Record;
use crate::os::{self, Dir};
use crate::sync::Mutex;

/// Reads a whole file, and returns its XXH3-64 and its length.
pub fn read_sum(file: &File) -> Result<(u64, u64)> {
    let file = Dir::reopen_unmarked(file)?;
    let mut hasher = Xxh3::new();
    let mut buf = vec![0; limits::SUM_BUFFER_BYTES];
    let mut at = 0;
    loop {
        match file.read_at(&mut buf, at) {
            Ok(0) => return Ok((hasher.digest(), at)),
            Ok(n) => {
                hasher.update(&buf[..n]);
                at += n as u64;
                if at > limits::SUMMED_INLINE_BYTES {
                    crate::at_once::assert_off_event_loop("reading a value for its checksum");
                }
            }
            Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
            Err(e) => return Err(Error::os("cannot read a record", e)),
        }
    }
}

/// Reads a whole file past the page cache, and returns its XXH3-64.
pub(in crate::store) fn read_sum_from_disk(file: &File) -> Result<u64> {
    const READ_BYTES: usize = 2 << 20;
    let mut hasher = Xxh3::new();
    let mut at = 0;
    loop {
        let bytes =
            os::direct::read_at(file, at, READ_BYTES).map_err(|e| Error::os("cannot read a record", e))?;
        hasher.update(&bytes);
        at += bytes.len() as u64;
        if bytes.len() < READ_BYTES {
            return Ok(hasher.digest());
        }
    }
}

/// The running checksum of a value that is written through the daemon. It is valid while the writes are
/// sequential.
#[derive(Default)]
pub struct StreamingChecksum(Mutex<RunningChecksumState>);

#[derive(Default)]
struct RunningChecksumState {
    hasher: Xxh3,
    bytes: u64,
    is_invalid: bool,
}

impl std::fmt::Debug for StreamingChecksum {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let state = self.0.lock();
        write!(f, "Passing({} bytes, in order: {})", state.bytes, !state.is_invalid)
    }
}

impl StreamingChecksum {
    /// Adds bytes that are about to be written at `offset`. A write out of sequence invalidates the checksum.
    pub fn passed(&self, offset: u64, bytes: &[u8]) {
        let mut state = self.0.lock();
        if !state.is_invalid && offset == state.bytes {
            state.hasher.update(bytes);
            state.bytes += bytes.len() as u64;
        } else {
            state.is_invalid = true;
        }
    }

    /// Notes that the value was truncated or extended to `size_bytes`.
    pub fn cut(&self, size_bytes: u64) {
        let mut state = self.0.lock();
        if size_bytes == 0 {
            *state = RunningChecksumState::default();
        } else if size_bytes != state.bytes {
            state.is_invalid = true;
        }
    }

    /// Invalidates the checksum after a change other than a write or a truncation, so that the value is read
    /// back.
    pub fn changed(&self) {
        self.0.lock().is_invalid = true;
    }

    /// The checksum, if exactly `size_bytes` were written in sequence.
    pub fn sum(&self, size_bytes: u64) -> Option<u64> {
        let state = self.0.lock();
        (!state.is_invalid && state.bytes == size_bytes).then(|| state.hasher.digest())
    }
}

/// The checksum that a writer has stated for its value, and the value's length at that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) struct StatedChecksum {
    pub(in crate::store) value: u64,
    pub(in crate::store) size_bytes: u64,
}

impl StatedChecksum {
    pub(in crate::store) fn new(value: u64, file: &File) -> Result<StatedChecksum> {
        Ok(StatedChecksum { value, size_bytes: os::stat(file)?.size_bytes })
    }

    /// The statement as a checksum that is current while the node's edit count is `edits`.
    pub(in crate::store) fn at_edit_count(self, edits: u64) -> ChecksumComputedWithoutLock {
        ChecksumComputedWithoutLock { value: self.value, size_bytes: self.size_bytes, edits }
    }
}

/// The checksum that a record had when an edit began. It holds until an editor changes the value.
#[derive(Debug)]
pub(crate) struct ChecksumBeforeEdit {
    checksum: StatedChecksum,
    is_outdated: AtomicBool,
}

impl ChecksumBeforeEdit {
    pub(in crate::store) fn new(value: u64, size_bytes: u64) -> ChecksumBeforeEdit {
        ChecksumBeforeEdit {
            checksum: StatedChecksum { value, size_bytes },
            is_outdated: AtomicBool::new(false),
        }
    }

    /// Call this before the value changes.
    pub(crate) fn outdate(&self) {
        self.is_outdated.store(true, Ordering::SeqCst);
    }

    pub(in crate::store) fn if_current(&self) -> Option<StatedChecksum> {
        (!self.is_outdated.load(Ordering::SeqCst)).then_some(self.checksum)
    }
}

/// The checksum in the metadata of an open record. A value that is being written has none.
pub(crate) fn checksum_of_record(file: &File) -> Result<Option<u64>> {
    let Some(packed) = read_record_attribute(file)? else { return Ok(None) };
    let record = Record::decode(&packed)?;
    Ok(record.checksum.filter(|_| !record.editing))
}

/// A checksum that was computed without holding the key's lock, so an edit may have outdated it. `size_bytes` and
/// `edits` allow checking for such an edit.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct ChecksumComputedWithoutLock {
    pub(in crate::store) value: u64,
    pub(in crate::store) size_bytes: u64,
    /// The node's edit count (`OpenWriteTable::edit_count_of`) before the checksum was computed.
    pub(in crate::store) edits: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use xxhash_rust::xxh3::xxh3_64;

    #[test]
    fn bytes_in_order_are_summed_as_they_pass() {
        let passing = StreamingChecksum::default();
        assert_eq!(passing.sum(0), Some(xxh3_64(b"")));
        passing.passed(0, b"abc");
        passing.passed(3, b"def");
        assert_eq!(passing.sum(6), Some(xxh3_64(b"abcdef")));
        // The file is longer than the bytes that were hashed.
        assert_eq!(passing.sum(7), None);
        passing.cut(6);
        assert_eq!(passing.sum(6), Some(xxh3_64(b"abcdef")));
        passing.cut(3);
        assert_eq!((passing.sum(3), passing.sum(6)), (None, None));
        passing.cut(0);
        passing.passed(0, b"x");
        assert_eq!(passing.sum(1), Some(xxh3_64(b"x")));
    }

    #[test]
    fn what_comes_out_of_order_or_twice_is_read_back() {
        for (offset, bytes) in [(4, &b"late"[..]), (0, b"over"), (2, b"overlap")] {
            let passing = StreamingChecksum::default();
            passing.passed(0, b"abc");
            passing.passed(offset, bytes);
            passing.passed(3, b"d");
            assert_eq!(passing.sum(4), None, "{offset}");
        }
        let passing = StreamingChecksum::default();
        passing.passed(0, b"abc");
        passing.changed();
        assert_eq!(passing.sum(3), None);
    }

    #[test]
    fn a_file_is_summed_whole() {
        let file = tempfile::tempfile().unwrap();
        let bytes: Vec<u8> = (0..3_000_001u32).map(|n| (n % 251) as u8).collect();
        std::io::Write::write_all(&mut &file, &bytes).unwrap();
        assert_eq!(read_sum(&file).unwrap(), (xxh3_64(&bytes), 3_000_001));
    }
}
