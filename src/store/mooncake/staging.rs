//! Empties Mooncake's staging directory, which holds values that Mooncake never published. This is safe at a
//! start, because fencefs has exclusive use of an attached directory.

use super::attached::AttachedMooncakeDir;
use crate::error::Result;
use crate::format::legacy::STAGING;
use crate::os::{Dir, EntryType};
use crate::store::record_file::is_obstructed_path_error;

/// The staging directory is emptied down to this many levels of subdirectories, which is more than Mooncake creates.
const MAX_STAGING_DELETE_DEPTH: usize = 8;

impl AttachedMooncakeDir {
    /// Empties Mooncake's staging directory. It is not an error if the filesystem is read-only, or if something
    /// unexpected, such as a symbolic link or a mount point, is in the way.
    pub(in crate::store) fn empty_staging(&self) -> Result<()> {
        let staging = self.tree.fsdir().read_dir(STAGING);
        let emptied = staging
            .and_then(|dir| dir.map_or(Ok(()), |dir| delete_dir_contents(&dir, MAX_STAGING_DELETE_DEPTH)));
        match emptied {
            // Leave the files in place. The scan that follows reports a staging directory that is not empty.
            Err(e) if is_obstructed_path_error(&e) || e.errno() == libc::EROFS => Ok(()),
            done => done.map_err(|e| e.context(self.tree.display_path(STAGING.as_bytes()))),
        }
    }

    pub(super) fn is_staging_empty(&self) -> Result<bool> {
        match self.tree.fsdir().read_dir(STAGING) {
            Ok(None) => Ok(true),
            Ok(Some(dir)) => dir.entries_once().map(|entries| entries.is_empty()),
            Err(e) if is_obstructed_path_error(&e) => Ok(false),
            Err(e) => Err(e.context(self.tree.display_path(STAGING.as_bytes()))),
        }
    }
}

/// Deletes the contents of `dir`, down to `levels` subdirectories. Symbolic links are deleted, not followed.
fn delete_dir_contents(dir: &Dir, levels: usize) -> Result<()> {
    for entry in dir.entries_once()? {
        if entry.kind != EntryType::Dir {
            dir.unlink(&entry.name)?;
        } else if levels > 0
            && let Some(below) = dir.read_dir(&entry.name)?
        {
            delete_dir_contents(&below, levels - 1)?;
            dir.rmdir(&entry.name)?;
        }
    }
    Ok(())
}
