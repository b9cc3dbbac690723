//! Hashing the files of a model's weights without the GIL.

use std::fs::File;
use std::io::{Read, Result, Seek, SeekFrom};
use std::path::PathBuf;

use pyo3::prelude::*;
use twox_hash::XxHash3_128;

/// Small enough that the bytes are still in the processor's cache when they are hashed.
const READ_BYTES: usize = 256 << 10;
/// The magic numbers of tmpfs, ramfs and hugetlbfs in statfs(2).
const MEMORY_FILESYSTEMS: [u32; 3] = [0x0102_1994, 0x8584_58f6, 0x9584_58f6];

/// The XXH3-128 of at most `length` bytes from `offset`. Each call opens the file, and so has a readahead of its own.
#[pyfunction]
pub(crate) fn hash_range(py: Python<'_>, path: PathBuf, offset: u64, length: u64) -> Result<[u8; 16]> {
    py.detach(|| {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(offset))?;
        let mut range = file.take(length);
        let (mut hash, mut buffer) = (XxHash3_128::new(), vec![0; READ_BYTES]);
        loop {
            match range.read(&mut buffer) {
                Ok(0) => return Ok(hash.finish_128().to_be_bytes()),
                Ok(count) => hash.write(&buffer[..count]),
                Err(e) if e.kind() == std::io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
    })
}

/// Whether the file is on a filesystem that never writes its pages back.
#[pyfunction]
pub(crate) fn is_in_memory(py: Python<'_>, path: PathBuf) -> Result<bool> {
    py.detach(|| Ok(MEMORY_FILESYSTEMS.contains(&(rustix::fs::statfs(path)?.f_type as u32))))
}
