//! Reopens and reads a file through its descriptor, which works even if the file has been unlinked.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{Mode, OFlags};

use super::owner::with_owner_access;
use crate::error::{Error, Result};

/// Opens a file once more with `flags`, whatever the file's mode denies its owner.
pub(super) fn reopen(file: &File, flags: OFlags) -> rustix::io::Result<File> {
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    with_owner_access(file, || rustix::fs::open(&path, flags | OFlags::CLOEXEC, Mode::empty()))
        .map(File::from)
}

/// Opens a file once more, for reading and writing.
pub fn reopen_to_write(file: &File) -> Result<File> {
    call!("open");
    reopen(file, OFlags::RDWR | OFlags::NONBLOCK | OFlags::NOCTTY)
        .map_err(|e| Error::os("cannot reopen a value", e))
}

/// Reads a whole small file, without using or moving its descriptor's position.
pub fn read_all(file: &File) -> Result<Vec<u8>> {
    let mut content = vec![0; usize::try_from(super::stat(file)?.size_bytes).unwrap_or(0)];
    file.read_exact_at(&mut content, 0).map_err(|e| Error::os("cannot read a file", e))?;
    Ok(content)
}
