//! Creates, renames and removes the directories below a tenant.
//!
//! A put can race with a rename of its directory. So the publication derives its key from the directory's name again
//! under the key's lock, and gets the new key after a rename. An rmdir checks that the directory is empty and unlinks
//! it from the index in one step, before it deletes the record.

use std::sync::atomic::Ordering;

use super::NamespaceEditor;
use super::rename::ResolvedRename;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::format::renamed_directory::{DirectoryRename, Target};
use crate::key::{Key, RecordKind};
use crate::os::Timespec;
use crate::store::Writer;
use crate::store::base::disk::AppliedDiskChange;
use crate::store::base::disk::owner::Owner;
use crate::store::base::epoch::relocation::DirectoryRenamePlan;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::subtree::EmptyDirectorySnapshot;
use crate::store::base::index::{NodeId, ROOT};
use crate::store::records::denied_bits::denied_by;

impl NamespaceEditor {
    /// Makes a directory below a tenant.
    pub(crate) fn make_dir(&self, parent: NodeId, name: &[u8], owner: Owner) -> Result<NodeId> {
        if parent == ROOT {
            return self.tenants.make_tenant_as_declared(name, owner);
        }
        if self.base.child(parent, name).is_some() {
            return Err(Error::new(Kind::Exists, "the name is taken"));
        }
        let has_parents_group = self.base.index.lock().dir(parent)?.attr.gid == owner.gid;
        self.records.note_denied_bits(parent, denied_by(owner.mode, has_parents_group))?;
        let mut staged = self.writer.stage(parent, name, RecordKind::Directory, owner)?;
        self.writer.publish(&mut staged, Writer::Closed)?;
        Ok(staged.node())
    }

    /// Removes an empty directory.
    pub(crate) fn remove_dir(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        if parent == ROOT {
            return self.tenants.remove_tenant(name);
        }
        let id =
            self.base.child(parent, name).ok_or_else(|| Error::new(Kind::NotFound, "no such directory"))?;
        self.records.flush_deletions()?;
        let (tenant_epoch, place) = self.records.tenant_epoch_and_record_path(id)?;
        let went = self.records.remove_dir_if(id, |index| index.child(parent, name) == Some(id))?;
        // Finish the deferred deletions again: the directory's last key may have been evicted since.
        if went {
            self.base.report_directory_gone(&tenant_epoch.tenant, Some(&place.key));
            self.records.flush_deletions()
        } else {
            Err(Error::new(Kind::NotFound, "no such directory any more"))
        }
    }

    /// Renames a directory with its contents, to a free name or over an empty directory. Returns the replaced
    /// directory, if any. The caller has locked all keys of the tenant. The records below the directory are moved
    /// later.
    pub(in crate::store) fn rename_dir(&self, rename: &ResolvedRename<'_>) -> Result<Option<NodeId>> {
        let &ResolvedRename { ref tenant_epoch, id, ref new, target, to, .. } = rename;
        let not_empty = || Error::new(Kind::NotEmpty, "the target directory is not empty");
        let replaced = target
            .map(|target| self.base.index.lock().snapshot_dir_if_empty(target)?.ok_or_else(not_empty))
            .transpose()?;
        let renamed = self.persist_directory_rename(rename, None)?;
        {
            let mut index = self.base.index.lock();
            index.relink(id, to.dir, to.name, Timespec::now())?;
            if let Some(EmptyDirectorySnapshot { blocks, .. }) = replaced.filter(|replaced| replaced.recorded)
            {
                index.charge_for_obsolete_record(id, new, &new.key, blocks)?;
            }
        }
        // Move the directory's own record now, since it replaces the record of the empty target directory.
        if let Err(e) = self.records.move_record_of_renamed_directory(tenant_epoch, new) {
            log::info!("cannot yet move the record of the renamed directory {}: {e}", new.key);
        }
        self.records.invalidate_replaced_in_other_dir(target, to.dir);
        self.base.counters.renames.fetch_add(1, Ordering::Relaxed);
        renamed.outcome.map(|()| target)
    }

    /// Exchanges a directory with the entry `other`, of any kind. All keys of the tenant are locked. The
    /// records are moved later.
    pub(in crate::store) fn exchange_dir(&self, rename: &ResolvedRename<'_>, other: NodeId) -> Result<()> {
        let renamed = self.persist_directory_rename(rename, Some(other))?;
        self.base.index.lock().exchange(rename.id, other, Timespec::now())?;
        renamed.outcome
    }

    /// Records a directory rename on the disk, or fails with nothing changed. After `Ok` the caller must apply the
    /// rename to the index, even if the sync in [`AppliedDiskChange::outcome`] failed.
    fn persist_directory_rename(
        &self,
        rename: &ResolvedRename<'_>,
        exchanged: Option<NodeId>,
    ) -> Result<AppliedDiskChange> {
        let tenant_epoch = &rename.tenant_epoch;
        let id = rename.id;
        let from = &rename.old.key;
        let to = &rename.new.key;
        if to.behind(from).or(from.behind(to)).is_some() {
            return Err(Error::new(Kind::Invalid, "cannot move a directory into itself"));
        }
        let target = match exchanged {
            None => Target::Replaced,
            Some(other) if self.base.node(other).is_directory => Target::ExchangedDirectory,
            Some(_) => Target::ExchangedValue,
        };
        let rename = DirectoryRename { from: from.clone(), to: to.clone(), target, moves_done: 0 };
        self.base.index.refuse_rename_of_pathless_keys(tenant_epoch.number, &rename)?;
        let mut plan = DirectoryRenamePlan::new(rename.clone())?;
        self.add_subtree_to_rename_plan(tenant_epoch, &mut plan, id, from, to)?;
        if let Some(other) = exchanged {
            self.add_subtree_to_rename_plan(tenant_epoch, &mut plan, other, to, from)?;
        }
        self.records.flush_deletions()?;
        // Reserve a block for each record whose key gets longer, since its metadata may no longer fit in the inode. The
        // reservation need not outlive this function: once the rename is under way, `Index::bytes_against_tenant_quota`
        // counts these blocks.
        let _reservation = self.quotas.reserve_for_attributes(
            tenant_epoch.number,
            plan.records_getting_longer_key() * GRANT_BLOCK_BYTES,
        )?;
        step!("rename.directory");
        self.base.disk.store_pending_rename(tenant_epoch, &rename).map_err(|e| {
            if e.kind() != Kind::NoSpace || self.base.disk.is_nearly_out_of_space() {
                return e;
            }
            Error::new(
                Kind::CrossTenant,
                "the directory's old and new paths together are too long to record the rename",
            )
        })?;
        tenant_epoch.relocation.begin_directory_rename(plan);
        Ok(AppliedDiskChange {
            outcome: if self.base.disk.syncs_every_change() { tenant_epoch.dir.sync() } else { Ok(()) },
        })
    }

    /// Adds the records of a subtree to the plan of a directory rename. Fails if a new key would be too long.
    fn add_subtree_to_rename_plan(
        &self,
        tenant_epoch: &TenantEpoch,
        plan: &mut DirectoryRenamePlan,
        id: NodeId,
        from: &Key,
        to: &Key,
    ) -> Result<()> {
        let longest = self.base.disk.max_key_bytes(&tenant_epoch.tenant);
        let nodes = self.base.index.lock().subtree(id, limits::RENAMED_ENTRIES)?;
        self.records.for_each_record_key_and_kind(&nodes, |key, kind| {
            if key.as_bytes().len() + to.as_bytes().len() > longest + from.as_bytes().len() {
                let why = format!("a key in it would be longer than {longest} bytes");
                return Err(Error::new(Kind::NameTooLong, why));
            }
            // Retire the key's old value, or it would reappear under the old name.
            self.records.retire_old_value(tenant_epoch, &key)?;
            plan.add_record_and_get_final_key(&tenant_epoch.tenant, key, kind);
            Ok(())
        })
    }
}
