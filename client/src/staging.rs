//! The temporary file of a put that cannot use O_TMPFILE, or that replaces a value.
//!
//! Writing under the final name would save a request. But a partial value would then be visible to the writer's own threads,
//! and published if the process exits or the daemon cannot see that it was killed.

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{ErrorKind, Result, Write};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;

use crate::buffer;
use crate::directory::DriveDirectory;

/// The file that describes what a cache's directory holds. No key has this name, because it starts with a dot.
pub(crate) const DESCRIPTION_FILE_NAME: &str = ".description.json";
const RETAIN_XATTR: &str = "user.fencefs.retain";
const TTL_XATTR: &str = "user.fencefs.ttl";

/// A file that is deleted when it is dropped, unless it was published.
pub(crate) struct TemporaryFile {
    path: Option<PathBuf>,
    /// Must be closed after the rename or the unlink, since an earlier close would publish it under its temporary name.
    file: File,
    pub(crate) is_direct: bool,
}

impl TemporaryFile {
    pub(crate) fn create(directory: &DriveDirectory, wants_direct: bool) -> Result<TemporaryFile> {
        // Each `RandomState` has its own random seed, so no other writer gets this name.
        let path =
            directory.key_path(&format!(".tmp{:016x}", RandomState::new().hash_one(std::process::id())));
        let create = || buffer::open(&path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, wants_direct);
        let (file, is_direct) = match create() {
            Err(e) if e.kind() == ErrorKind::NotFound => {
                directory.create_keys_directory().and_then(|()| create())?
            }
            created => created?,
        };
        Ok(TemporaryFile { path: Some(path), file, is_direct })
    }

    /// Tags the file so that the daemon publishes it only in `epoch`, and returns it. There is no epoch outside fencefs.
    pub(crate) fn tag_with_epoch(&self, epoch: Option<u64>) -> Result<&File> {
        if let Some(epoch) = epoch {
            rustix::fs::fsetxattr(
                &self.file,
                "user.fencefs.epoch",
                epoch.to_string().as_bytes(),
                XattrFlags::empty(),
            )?;
        }
        Ok(&self.file)
    }

    /// Copies the TTL and retention of the value at `target`. The rename passes its pin on.
    pub(crate) fn copy_lifetime_xattrs_from(&self, target: &Path) -> Result<()> {
        for name in [TTL_XATTR, RETAIN_XATTR] {
            if let Some(value) = read_nonzero_xattr(target, name) {
                rustix::fs::fsetxattr(&self.file, name, &value, XattrFlags::empty())?;
            }
        }
        Ok(())
    }

    /// Renames the open file to `target`, which publishes it after the daemon has checked the epoch and the quota. Returns
    /// false if another writer has put the key first.
    pub(crate) fn publish(mut self, target: &Path, replaces: bool) -> Result<bool> {
        let flags = if replaces { RenameFlags::empty() } else { RenameFlags::NOREPLACE };
        let Some(path) = &self.path else { return Ok(false) };
        match rustix::fs::renameat_with(CWD, path, CWD, target, flags) {
            Ok(()) => Ok(self.path.take().is_some()),
            Err(Errno::EXIST) => Ok(false),
            Err(e) => Err(e.into()),
        }
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            let _ = fs::remove_file(path);
        }
    }
}

/// An attribute of the value at `path`. `None` if it is 0 or not set, or the value is gone or unreadable.
fn read_nonzero_xattr(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 32];
    let length = rustix::fs::getxattr(path, name, &mut value).ok()?;
    (value[..length] != *b"0").then(|| value[..length].to_vec())
}

pub(crate) fn write_namespace_description(
    directory: &DriveDirectory,
    text: &str,
    epoch: Option<u64>,
) -> Result<()> {
    let temporary = TemporaryFile::create(directory, false)?;
    temporary.tag_with_epoch(epoch)?.write_all(text.as_bytes())?;
    temporary.publish(&directory.key_path(DESCRIPTION_FILE_NAME), false).map(drop)
}
