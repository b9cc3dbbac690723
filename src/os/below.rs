//! A directory that is named by its path below an open directory. It uses no descriptor, so any number of them may exist.

use std::sync::Arc;

use super::dir::OpenFor;
use super::dir::{Dir, DirEntry};
use crate::error::Result;

/// A directory that is opened when it is used.
#[derive(Debug, Clone)]
pub struct Below {
    above: Arc<Dir>,
    path: String,
}

impl Below {
    /// The directory at `path` below `above`. It need not exist.
    pub fn new(above: &Arc<Dir>, path: String) -> Below {
        Below { above: Arc::clone(above), path }
    }

    /// The subdirectory `name` of this directory.
    pub fn below(&self, name: &str) -> Below {
        Below::new(&self.above, format!("{}/{name}", self.path))
    }

    /// The path, from `above`, of the entry `name` in this directory.
    fn path_of_entry(&self, name: impl AsRef<[u8]>) -> Vec<u8> {
        [self.path.as_bytes(), b"/", name.as_ref()].concat()
    }

    /// Opens the directory and passes it to `run`. Fails with [`crate::error::Kind::NotFound`] if it does not exist.
    pub fn with<T>(&self, run: impl FnOnce(&Dir) -> Result<T>) -> Result<T> {
        run(&self.above.open_dir(&self.path)?)
    }

    /// Opens the regular file `name` in this directory, like [`Dir::open_file`].
    pub fn open_file(&self, name: impl AsRef<[u8]>, access: OpenFor) -> Result<Option<std::fs::File>> {
        self.above.open_file(self.path_of_entry(name), access)
    }

    /// Opens the file `name` only if the kernel has its path cached, like [`Dir::open_known`].
    pub fn open_known(&self, name: impl AsRef<[u8]>) -> Result<Option<std::fs::File>> {
        self.above.open_known(self.path_of_entry(name))
    }

    /// Opens the subdirectory `name` only if the kernel has its path cached, like [`Dir::open_known_dir`].
    pub fn open_known_dir(&self, name: impl AsRef<[u8]>) -> Result<Option<Dir>> {
        self.above.open_known_dir(self.path_of_entry(name))
    }

    /// Opens the subdirectory `name` if it exists, like [`Dir::open_dir_if_any`].
    pub fn open_dir_if_any(&self, name: impl AsRef<[u8]>) -> Result<Option<Dir>> {
        self.above.open_dir_if_any(self.path_of_entry(name))
    }

    /// Opens or creates the subdirectory `name`. Fails with [`crate::error::Kind::NotFound`] if this directory is missing.
    pub fn ensure_dir(&self, name: impl AsRef<[u8]>, mode: u32) -> Result<Dir> {
        self.above.ensure_dir(self.path_of_entry(name), mode)
    }

    /// Removes the empty subdirectory `name`, and returns whether it existed.
    pub fn rmdir(&self, name: impl AsRef<[u8]>) -> Result<bool> {
        self.above.rmdir(self.path_of_entry(name))
    }

    /// All entries except `.` and `..`. The list is empty if the directory does not exist.
    pub fn entries(&self) -> Result<Vec<DirEntry>> {
        self.above.open_dir_if_any(&self.path)?.map_or(Ok(Vec::new()), |dir| dir.entries_once())
    }

    /// Makes the directory's entries durable.
    pub fn sync(&self) -> Result<()> {
        self.with(Dir::sync)
    }
}
