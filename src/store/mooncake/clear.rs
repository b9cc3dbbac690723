//! Decides which entries of an attached Mooncake directory a removal deletes, and clears its files of many values.

use super::attached::AttachedMooncakeDir;
use super::entry::{LegacyFile, Rejected, TreeEntry, Why};
use super::take_out::Punch;
use crate::error::{Error, Kind, Result};
use crate::format::legacy::{Packed, Part, StorageKey};
use crate::scope::Scope;

impl AttachedMooncakeDir {
    /// Returns the valid Mooncake record that `entry` refers to, even if another file with the same key supersedes it.
    pub(in crate::store) fn valid_legacy_file_of(&self, entry: TreeEntry) -> Result<Option<LegacyFile>> {
        match entry {
            TreeEntry::Record(found) => Ok(Some(found)),
            TreeEntry::Rejected(Rejected { path, why: Why::Shadow { .. }, .. }) => self.tree.record_at(&path),
            TreeEntry::Rejected(_) => Ok(None),
        }
    }

    /// Returns whether fencefs leaves `entry` on disk and counts it as rejected. That holds for every rejected entry
    /// except a record that another of the same key supersedes, and an empty staging directory.
    pub(in crate::store) fn counts_as_rejected_entry(&self, entry: &TreeEntry) -> Result<bool> {
        Ok(match entry {
            TreeEntry::Record(_) | TreeEntry::Rejected(Rejected { why: Why::Shadow { .. }, .. }) => false,
            TreeEntry::Rejected(Rejected { why: Why::Staging, .. }) => !self.is_staging_empty()?,
            TreeEntry::Rejected(_) => true,
        })
    }

    /// Deletes the values of the tenants in `scope` from the buckets. A global scope unlinks whole buckets,
    /// damaged ones too.
    pub(in crate::store) fn delete_scope_from_buckets(&self, scope: &Scope) -> Result<()> {
        let packs = self.tree.packs();
        let (whole, others) = packs.list_usable_and_rejected_packs()?;
        if scope.tenant().is_none() {
            let damaged = others.iter().filter_map(|rejected| match rejected.why {
                Why::NoIndex(pack) | Why::NoValues(pack) => Some(pack),
                _ => None,
            });
            return whole.into_iter().chain(damaged).try_for_each(|pack| {
                step!("removal.legacy");
                packs.unlink(pack)
            });
        }
        let is_selected = |value: &Packed| {
            let owner = StorageKey::new(&*value.key).and_then(|key| self.tree.tenants().owner(&key).ok());
            owner.is_some_and(|(tenant, _)| scope.includes_tenant(&tenant))
        };
        // If a bucket has a value that is still open, clear the other buckets first and report the open value
        // afterwards.
        let mut open = None;
        for pack in whole {
            step!("removal.legacy");
            if packs.delete_selected_values(pack, Punch::DeletedValues, &is_selected)?.is_open {
                open.get_or_insert(pack);
            }
        }
        let Some(pack) = open else { return Ok(()) };
        let path = self.tree.display_path(&packs.path(pack, Part::Values));
        let why =
            format!("{path} holds values that are still open; the removal continues when they are closed");
        Err(Error::new(Kind::Busy, why))
    }

    pub(in crate::store) fn fail_if_unclearable_values_remain(&self, others: Vec<Rejected>) -> Result<()> {
        let Some(Rejected { path, why, .. }) = others.into_iter().find(|r| r.why.leaves_a_value()) else {
            return Ok(());
        };
        Err(Error::new(
            Kind::UnsupportedCleanup,
            format!(
                "{} cannot be cleared: {why}; delete it or move it away, then repeat the removal",
                self.tree.display_path(&path)
            ),
        ))
    }
}
