//! Deletes a key's files from an attached directory. Each file is validated just before it is unlinked.

use super::attached::AttachedMooncakeDir;
use super::entry::{Layout, LegacyFile};
use super::take_out::Punch;
use crate::error::{Error, Result};
use crate::key::{Digest, Key, RecordKind, Tenant};
use crate::store::base::Base;
use crate::store::base::disk::AppliedDiskChange;
use crate::store::base::disk::ended::ATTACHED_INODE;

impl AttachedMooncakeDir {
    /// Unlinks every file of a key, under both directory layouts and under every name that the key can have. An error in
    /// [`AppliedDiskChange::outcome`] means that the files are gone but a later step, such as the sync, failed.
    pub(in crate::store) fn unlink_files_of_key(
        &self,
        base: &Base,
        tenant: &Tenant,
        key: &Key,
    ) -> Result<AppliedDiskChange> {
        let mut files = Vec::new();
        // A key can have several legacy files. Delete them in reverse order of a lookup's preference, so that an
        // interruption never uncovers an older value.
        for storage_key in self.tree.tenants().spellings(tenant, key).iter().rev() {
            for layout in self.tree.layouts_by_precedence(storage_key).rev() {
                files.extend(self.tree.open_record(layout, storage_key)?.map(|(_, found)| found));
            }
        }
        base.horizon.note_ended_record(Digest::of(tenant, key.as_bytes(), RecordKind::File), ATTACHED_INODE);
        let mut finished = Ok(());
        for found in &files {
            finished?;
            finished = self.unlink_file_unless_replaced(base, found)?.outcome.map(drop);
        }
        Ok(AppliedDiskChange { outcome: finished })
    }

    /// Deletes a legacy file, unless another file has replaced it since it was found. In the result, `outcome` is `Ok`
    /// with whether the file was deleted, or an error if the file is gone but a later step failed. Errors include the
    /// file's path.
    pub(in crate::store) fn unlink_file_unless_replaced(
        &self,
        base: &Base,
        found: &LegacyFile,
    ) -> Result<AppliedDiskChange<bool>> {
        let path = || self.tree.display_path(&self.tree.path_of(found.layout, &found.storage_key));
        let named = |e: Error| e.context(path());
        self.delete_value_from_disk(base, found)
            .map(|applied| AppliedDiskChange { outcome: applied.outcome.map_err(named) })
            .map_err(named)
    }

    /// Deletes a legacy file that a directory walk has found, and returns whether it was deleted. Errors lack the
    /// file's path, because the walk adds it.
    pub(in crate::store) fn unlink_file_in_walk(&self, base: &Base, found: &LegacyFile) -> Result<bool> {
        self.delete_value_from_disk(base, found).and_then(|applied| applied.outcome)
    }

    fn delete_value_from_disk(&self, base: &Base, found: &LegacyFile) -> Result<AppliedDiskChange<bool>> {
        if let Layout::Packed(pack, place) = found.layout {
            step!("retire.unlink");
            let taken = self.tree.packs().delete_values_with_partial_outcome(
                pack,
                Punch::DeletedValues,
                &|value| value.place == place,
            )?;
            step!("retire.unlinked");
            return Ok(AppliedDiskChange { outcome: taken.outcome.map(|taken| taken.values > 0) });
        }
        let left_alone = AppliedDiskChange { outcome: Ok(false) };
        let Some(path) = found.layout.path(&found.storage_key) else { return Ok(left_alone) };
        let at = path.iter().rposition(|b| *b == b'/').unwrap_or(0);
        step!("retire.unlink");
        let Some(dir) = self.tree.fsdir().open_dir_if_any(&path[..at])? else { return Ok(left_alone) };
        let name = &path[at + 1..];
        // The file is gone or was replaced since it was found. Leave a replacement alone: it is validated when its
        // key is next used.
        if dir.stat(name)?.is_none_or(|a| (a.dev, a.ino) != (found.attr.dev, found.attr.ino)) {
            return Ok(left_alone);
        }
        let gone = dir.unlink(name)?;
        step!("retire.unlinked");
        Ok(AppliedDiskChange {
            outcome: if base.disk.syncs_every_change() { dir.sync().map(|()| gone) } else { Ok(gone) },
        })
    }
}
