//! The few attributes of a key's file that the library needs.
//!
//! Each read makes the kernel forget a file's access time, so a stat(2), which asks for everything, costs a request to the daemon.

use std::io::Result;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{AtFlags, FileType, StatxFlags};
use rustix::io::Errno;

/// The attributes of a key's file. They suffice to tell it from a replacement, and omit the mtime, which a touch changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyFileStat {
    pub(crate) length: u64,
    pub(crate) is_directory: bool,
    inode: u64,
}

impl KeyFileStat {
    /// The attributes of the file at `path` below `at`, or of `at` itself if the path is empty.
    pub(crate) fn of(at: impl AsFd, path: &Path) -> Result<KeyFileStat> {
        let is_directory = |mode| FileType::from_raw_mode(mode).is_dir();
        let wanted = StatxFlags::TYPE | StatxFlags::SIZE | StatxFlags::INO;
        Ok(match rustix::fs::statx(&at, path, AtFlags::EMPTY_PATH, wanted) {
            Ok(file) => KeyFileStat {
                length: file.stx_size,
                is_directory: is_directory(file.stx_mode.into()),
                inode: file.stx_ino,
            },
            // Some sandboxes have no statx.
            Err(Errno::NOSYS) => {
                let file = rustix::fs::statat(&at, path, AtFlags::EMPTY_PATH)?;
                KeyFileStat {
                    length: file.st_size as u64,
                    is_directory: is_directory(file.st_mode),
                    inode: file.st_ino,
                }
            }
            Err(e) => return Err(e.into()),
        })
    }
}
