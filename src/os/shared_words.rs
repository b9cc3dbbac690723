//! Atomic numbers in a file that several processes map. A change needs no system call, and survives a kill of the process.

use std::fs::File;
use std::sync::atomic::AtomicU64;

use memmap2::{MmapOptions, MmapRaw};

use crate::error::{Error, Result};

/// A mapping of the start of a file in memory. No process may shorten that file.
#[derive(Debug)]
pub(crate) struct SharedAtomicMapping(MmapRaw);

impl SharedAtomicMapping {
    /// Maps the first `bytes` of a file, and extends the file if it is shorter.
    pub(crate) fn map(file: &File, bytes: u64) -> Result<SharedAtomicMapping> {
        if super::stat(file)?.size_bytes < bytes {
            super::truncate(file, bytes)?;
        }
        let map = MmapOptions::new().len(bytes as usize).map_raw(file);
        map.map(SharedAtomicMapping).map_err(|e| Error::os("cannot map a file in memory", e))
    }

    #[expect(unsafe_code, reason = "a map gives only a pointer")]
    pub(crate) fn words(&self) -> &[AtomicU64] {
        // SAFETY: the map begins at a page, has this length, and lives as long as `self`. Any bits are a valid
        // atomic number, and others may change it at any time.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().cast(), self.0.len() / size_of::<AtomicU64>()) }
    }
}
