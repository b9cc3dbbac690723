//! Mooncake's own staging, in an attached directory: what it was writing when it ended was never published, and is
//! nobody's value. The directory is fencefs's alone while it is attached, so a start clears it.

use super::attached::Attached;
use crate::error::Result;
use crate::format::legacy::STAGING;
use crate::os::{Dir, EntryType};
use crate::store::record_file::is_obstacle;

/// Levels of directories that are cleared; Mooncake makes fewer.
const LEVELS: usize = 8;

impl Attached {
    /// Clears away what was never published. What cannot be written to keeps it.
    pub(super) fn empty_staging(&self) -> Result<()> {
        let emptied = match self.tree.fsdir().read_dir(STAGING) {
            Ok(Some(dir)) => empty(&dir, LEVELS),
            Ok(None) => Ok(()),
            Err(e) => Err(e),
        };
        match emptied {
            // The walk tells of what is left.
            Err(e) if is_obstacle(&e) || e.errno() == libc::EROFS => Ok(()),
            done => done.map_err(|e| e.context(self.tree.display_path(STAGING.as_bytes()))),
        }
    }

    /// Whether nothing is in it.
    pub(super) fn is_staging_empty(&self) -> Result<bool> {
        match self.tree.fsdir().read_dir(STAGING) {
            Ok(None) => Ok(true),
            Ok(Some(dir)) => dir.entries_once().map(|entries| entries.is_empty()),
            Err(e) if is_obstacle(&e) => Ok(false),
            Err(e) => Err(e.context(self.tree.display_path(STAGING.as_bytes()))),
        }
    }
}

/// Removes all that is in a directory, as deep as it may go. Links are removed, not followed.
fn empty(dir: &Dir, levels: usize) -> Result<()> {
    for entry in dir.entries_once()? {
        if entry.kind != EntryType::Dir {
            dir.unlink(&entry.name)?;
        } else if levels > 0
            && let Some(below) = dir.read_dir(&entry.name)?
        {
            empty(&below, levels - 1)?;
            dir.rmdir(&entry.name)?;
        }
    }
    Ok(())
}
