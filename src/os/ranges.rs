//! Reads and copies a range of a file through the page cache.

use std::fs::File;
use std::io::IoSliceMut;
use std::os::unix::fs::FileExt;

use rustix::io::{Errno, ReadWriteFlags};

use super::file::{Hole, copy_range, seek_hole, truncate};
use crate::at_once::require_waiting_allowed;
use crate::config::limits;
use crate::error::{Error, Kind, Result};

/// The most bytes that one call of the kernel is asked to copy.
const MAX_BYTES_PER_COPY_CALL: u64 = 1 << 30;

/// Reads `length` bytes, or up to the end of the file.
pub(crate) fn read_range(file: &File, offset: u64, length: usize) -> Result<Vec<u8>> {
    let mut data = vec![0; length];
    let mut filled = 0;
    while filled < length {
        match read_some(file, &mut data[filled..], offset + filled as u64)? {
            0 => break,
            n => filled += n,
        }
    }
    data.truncate(filled);
    Ok(data)
}

/// One read. On the event loop it takes what is in the page cache, and fails with [`Kind::WouldWait`] if that is nothing.
fn read_some(file: &File, buf: &mut [u8], offset: u64) -> Result<usize> {
    if let Err(would_wait) = require_waiting_allowed() {
        match rustix::io::preadv2(file, &mut [IoSliceMut::new(buf)], offset, ReadWriteFlags::NOWAIT) {
            Ok(n @ 1..) => return Ok(n),
            Err(Errno::AGAIN) => return Err(would_wait),
            // tmpfs refuses the flag, and with it Linux 5.9 and 5.10 may return 0 before the end.
            Ok(0) | Err(_) => {}
        }
    }
    file.read_at(buf, offset).map_err(|e| Error::os("cannot read a value", e))
}

/// Copies up to `length` bytes; between two filesystems by reading and writing, since the kernel refuses that.
pub(crate) fn copy_between(
    from: &File,
    from_offset: u64,
    to: &File,
    to_offset: u64,
    length: usize,
) -> Result<usize> {
    if length == 0 {
        return Ok(0);
    }
    step!("copy.range");
    match copy_range(from, from_offset, to, to_offset, length) {
        Err(e) if e.kind() == Kind::CrossTenant || e.errno() == libc::EXDEV => {
            let mut buf = vec![0; length.min(limits::SUM_BUFFER_BYTES)];
            let n = from.read_at(&mut buf, from_offset).map_err(|e| Error::os("cannot read a value", e))?;
            to.write_all_at(&buf[..n], to_offset).map_err(|e| Error::os("cannot write a value", e))?;
            Ok(n)
        }
        done => done,
    }
}

/// Copies a file of `size_bytes` to an empty one. Its holes stay holes, so that the copy takes no more space than the file.
pub(crate) fn copy_with_holes(from: &File, to: &File, size_bytes: u64) -> Result<()> {
    truncate(to, size_bytes)?;
    let mut offset = 0;
    loop {
        offset = match seek_hole(from, Hole::Data, offset) {
            Err(e) if e.errno() == libc::ENXIO => return Ok(()),
            data => data?,
        };
        let length = seek_hole(from, Hole::Hole, offset)?.saturating_sub(offset).min(MAX_BYTES_PER_COPY_CALL);
        match copy_between(from, offset, to, offset, length as usize)? {
            0 => return Ok(()),
            copied => offset += copied as u64,
        }
    }
}
