//! A directory by its path below an open one. It takes no descriptor, so there may be any number of them.

use std::sync::Arc;

use super::dir::{Dir, DirEntry};
use super::file::Attr;
use crate::error::Result;

/// A directory that is opened when it is used.
#[derive(Debug, Clone)]
pub struct Below {
    above: Arc<Dir>,
    path: String,
}

impl Below {
    /// The directory at `path` below `above`, whether it is there or not.
    pub fn new(above: &Arc<Dir>, path: String) -> Below {
        Below { above: Arc::clone(above), path }
    }

    /// A directory in this one.
    pub fn below(&self, name: &str) -> Below {
        Below::new(&self.above, format!("{}/{name}", self.path))
    }

    /// The path of a name in it.
    fn at(&self, name: impl AsRef<[u8]>) -> Vec<u8> {
        [self.path.as_bytes(), b"/", name.as_ref()].concat()
    }

    /// Does something with the open directory; [`crate::Kind::NotFound`] where there is none.
    pub fn with<T>(&self, run: impl FnOnce(&Dir) -> Result<T>) -> Result<T> {
        run(&self.above.open_dir(&self.path)?)
    }

    /// As [`Dir::open_file`].
    pub fn open_file(&self, name: impl AsRef<[u8]>, write: bool) -> Result<Option<std::fs::File>> {
        self.above.open_file(self.at(name), write)
    }

    /// As [`Dir::open_known`].
    pub fn open_known(&self, name: impl AsRef<[u8]>) -> Result<Option<std::fs::File>> {
        self.above.open_known(self.at(name))
    }

    /// As [`Dir::open_known_dir`].
    pub fn open_known_dir(&self, name: impl AsRef<[u8]>) -> Result<Option<Dir>> {
        self.above.open_known_dir(self.at(name))
    }

    /// As [`Dir::open_dir_if_any`].
    pub fn open_dir_if_any(&self, name: impl AsRef<[u8]>) -> Result<Option<Dir>> {
        self.above.open_dir_if_any(self.at(name))
    }

    /// As [`Dir::ensure_dir`]; [`crate::Kind::NotFound`] where the directory itself is not there.
    pub fn ensure_dir(&self, name: impl AsRef<[u8]>, mode: u32) -> Result<Dir> {
        self.above.ensure_dir(self.at(name), mode)
    }

    /// As [`Dir::rmdir`].
    pub fn rmdir(&self, name: impl AsRef<[u8]>) -> Result<bool> {
        self.above.rmdir(self.at(name))
    }

    /// All names but `.` and `..`; none where there is no such directory.
    pub fn entries(&self) -> Result<Vec<DirEntry>> {
        self.above.open_dir_if_any(&self.path)?.map_or(Ok(Vec::new()), |dir| dir.entries_once())
    }

    /// The directory's own attributes.
    pub fn attr(&self) -> Result<Attr> {
        self.with(Dir::attr)
    }

    /// Makes the directory's entries durable.
    pub fn sync(&self) -> Result<()> {
        self.with(Dir::sync)
    }
}
