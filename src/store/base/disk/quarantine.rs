//! The directory of the files that failed validation, and its limit.

use super::Disk;
use crate::config::limits;
use crate::error::Result;
use crate::os::{Dir, RenameHow};

impl Disk {
    pub(in crate::store) fn quarantine(&self) -> &Dir {
        &self.quarantine
    }

    pub(in crate::store) fn is_quarantine_full(&self) -> Result<bool> {
        Ok(self.quarantine.entries()?.len() >= limits::QUARANTINED_RECORDS)
    }

    /// Moves an entry of `dir` to the quarantine. On a full disk, first releases the blocks that are kept spare for this.
    pub(in crate::store) fn move_to_quarantine(
        &self,
        dir: &Dir,
        name: &[u8],
        new_name: &str,
        how: RenameHow,
    ) -> Result<()> {
        self.spare_blocks()
            .release_and_retry_also_on_ext4(|| dir.rename(name, &self.quarantine, new_name, how))
    }
}
