//! Copies the bytes, owner and mode of a value in Mooncake's files into a record of the store.

use std::fs::File;
use std::os::unix::fs::FileExt;

use crate::config::limits;
use crate::error::{Error, Result};
use crate::format::legacy::Span;
use crate::os::{self, Attr};
use crate::store::base::disk::Disk;
use crate::store::base::disk::checksum::StreamingChecksum;
use crate::store::base::disk::owner::Owner;

/// The permission bits that the store's copy of a Mooncake file keeps.
const MODE_BITS: u32 = 0o777;
/// Returns the owner and mode for the store's copy of a Mooncake file. If the daemon runs as root, the copy keeps the
/// file's owner; otherwise the daemon's user owns the copy.
pub(in crate::store) fn owner_of_copy(disk: &Disk, attr: &Attr) -> Owner {
    let (uid, gid) = if disk.daemon_uid() == 0 { (attr.uid, attr.gid) } else { disk.daemon_uid_and_gid() };
    Owner { mode: attr.mode & MODE_BITS, uid, gid }
}

/// Copies `span` of `from` to the start of `to`, and feeds the bytes to the checksum `passing` if given.
/// Returns whether `from` held the whole span. The files may be on different filesystems.
pub(in crate::store) fn copy_span(
    from: &File,
    span: Span,
    to: &File,
    passing: Option<&StreamingChecksum>,
) -> Result<bool> {
    let mut done = 0;
    // Use copy_file_range, unless the bytes must be read for the checksum.
    while passing.is_none() && done < span.bytes {
        let rest = (span.bytes - done).min(1 << 30) as usize;
        match os::copy_range(from, span.offset + done, to, done, rest) {
            Ok(0) => return Ok(false),
            Ok(n) => done += n as u64,
            Err(e) if is_copy_file_range_unsupported(&e) => break,
            Err(e) => return Err(e),
        }
    }
    let mut buffer = vec![0; (span.bytes - done).min(limits::SUM_BUFFER_BYTES as u64) as usize];
    while done < span.bytes {
        let most = (span.bytes - done).min(buffer.len() as u64) as usize;
        let n = match from.read_at(&mut buffer[..most], span.offset + done) {
            Ok(0) => return Ok(false),
            Ok(n) => n,
            Err(e) if e.kind() == std::io::ErrorKind::Interrupted => continue,
            Err(e) => return Err(Error::os("cannot read a legacy record", e)),
        };
        if let Some(passing) = passing {
            passing.passed(done, &buffer[..n]);
        }
        let written = to.write_all_at(&buffer[..n], done);
        written.map_err(|e| Error::os("cannot copy a legacy record into the store", e))?;
        done += n as u64;
    }
    Ok(true)
}

/// Returns whether `e` means that copy_file_range does not work between the two files.
fn is_copy_file_range_unsupported(e: &Error) -> bool {
    matches!(e.errno(), libc::EXDEV | libc::EINVAL | libc::ENOSYS | libc::EOPNOTSUPP | libc::EPERM)
}
