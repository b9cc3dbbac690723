//! Checksums of values. They are the XXH3-64 that a mount with `--checksum on` computes, and the daemon keeps both in
//! the same field of the record. It removes the checksum before an edit in place.

use std::fs::File;
use std::hash::Hasher;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::fs::FileExt;

use rustix::fs::XattrFlags;
use rustix::io::Errno;
use twox_hash::XxHash3_64;

use crate::buffer::{Buffer, DIRECT_ALIGNMENT};

/// The attribute of a file on the mount that has the checksum, as 16 hexadecimal digits.
const CHECKSUM_XATTR: &str = "user.fencefs.checksum";
/// The attribute of a record that has its metadata, which docs/dev/format.md describes.
const RECORD_XATTR: &str = "user.fencefs";
const MAX_RECORD_XATTR_BYTES: usize = 4096;
const RECORD_VERSION: u8 = 1;
const RECORD_HAS_CHECKSUM: u8 = 4;
const RECORD_CHECKSUM_OFFSET: usize = 20;
const READ_BYTES: usize = 1 << 20;

pub(crate) fn of_buffer(buffer: &impl Buffer) -> u64 {
    let pieces = buffer.pieces();
    if let [only] = &pieces[..] {
        return XxHash3_64::oneshot(only);
    }
    let mut hasher = XxHash3_64::new();
    pieces.iter().for_each(|piece| hasher.write(piece));
    hasher.finish()
}

/// Reads the first `length` bytes of a file, which may have O_DIRECT, and sums them.
pub(crate) fn of_file(file: &File, length: u64) -> Result<u64> {
    let mut memory = vec![0; READ_BYTES + DIRECT_ALIGNMENT];
    let padding = memory.as_ptr().addr().wrapping_neg() % DIRECT_ALIGNMENT;
    let aligned = &mut memory[padding..][..READ_BYTES];
    let mut hasher = XxHash3_64::new();
    for offset in (0..length).step_by(READ_BYTES) {
        let part = &mut aligned[..(length - offset).min(READ_BYTES as u64) as usize];
        file.read_exact_at(part, offset)?;
        hasher.write(part);
    }
    Ok(hasher.finish())
}

/// Tells the daemon the checksum of a file that is completely written. The value goes without one if the daemon is too
/// old, or if the file's mode or a sandbox forbids the call.
pub(crate) fn state(file: &File, checksum: u64) -> Result<()> {
    let text = format!("{checksum:016x}");
    match rustix::fs::fsetxattr(file, CHECKSUM_XATTR, text.as_bytes(), XattrFlags::empty()) {
        Err(Errno::PERM | Errno::ACCESS | Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
        stated => Ok(stated?),
    }
}

/// The stored checksum of a file that is open on the mount.
pub(crate) fn stored_on_mount(file: &File) -> Result<Option<u64>> {
    let mut digits = [0; 16];
    let length = match rustix::fs::fgetxattr(file, CHECKSUM_XATTR, &mut digits) {
        Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOSYS) => return Ok(None),
        length => length?,
    };
    let text = str::from_utf8(&digits[..length]).map_err(Error::other)?;
    u64::from_str_radix(text, 16).map(Some).map_err(Error::other)
}

/// The stored checksum of a record that the daemon has lent. This takes no request to the daemon.
pub(crate) fn stored_in_record(record: &File) -> Result<Option<u64>> {
    let mut metadata = [0; MAX_RECORD_XATTR_BYTES];
    let length = rustix::fs::fgetxattr(record, RECORD_XATTR, &mut metadata)?;
    parse_record_metadata(&metadata[..length])
}

fn parse_record_metadata(metadata: &[u8]) -> Result<Option<u64>> {
    let unknown = || Error::from(ErrorKind::InvalidData);
    let [RECORD_VERSION, flags, ..] = *metadata else { return Err(unknown()) };
    if flags & RECORD_HAS_CHECKSUM == 0 {
        return Ok(None);
    }
    let bytes = metadata.get(RECORD_CHECKSUM_OFFSET..).and_then(<[u8]>::first_chunk).ok_or_else(unknown)?;
    Ok(Some(u64::from_le_bytes(*bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_that_is_short_or_of_another_version_is_an_error() {
        let mut metadata = [0; 28];
        metadata[..2].copy_from_slice(&[RECORD_VERSION, RECORD_HAS_CHECKSUM]);
        metadata[20] = 7;
        assert_eq!(parse_record_metadata(&metadata).unwrap(), Some(7));
        assert!((0..28).all(|length| parse_record_metadata(&metadata[..length]).is_err()));
        metadata[1] = !RECORD_HAS_CHECKSUM;
        assert_eq!(parse_record_metadata(&metadata).unwrap(), None);
        metadata[0] = RECORD_VERSION + 1;
        assert!(parse_record_metadata(&metadata).is_err());
    }
}
