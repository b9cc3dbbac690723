//! Relocation: after a directory rename, the records below it are moved to their new keys one by one. Until
//! then they are opened at their old paths. An operation that needs one of those paths completes the
//! relocation first.
//!
//! An attribute of the epoch directory records the rename, so that the next start can continue it.

use std::sync::Arc;

use super::RecordMover;
use super::noted_rename::StoredDirectoryRename;
use crate::at_once::require_blocking_allowed;
use crate::error::Result;
use crate::format::renamed_directory::{DirectoryRename, MAX_BYTES, Target, XATTR};
use crate::key::RecordKind;
use crate::os;
use crate::store::base::disk::directory_rename::has_epoch_dir;
use crate::store::base::epoch::relocation::DirectoryRenamePlan;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NOWHERE;
use crate::store::base::threads::turn::Turn;
use crate::store::record_file::RecordPath;
use crate::store::removal::ownership::EpochDir;

impl RecordMover {
    /// Moves up to `most` records of a tenant's pending directory rename, and ends the rename once all have moved.
    pub(in crate::store) fn move_renamed_records(
        &self,
        tenant_epoch: &TenantEpoch,
        most: usize,
    ) -> Result<()> {
        self.move_renamed_records_in_turn(tenant_epoch, most, Turn::endless())
    }

    fn move_renamed_records_in_turn(
        &self,
        tenant_epoch: &TenantEpoch,
        mut most: usize,
        turn: Turn,
    ) -> Result<()> {
        require_blocking_allowed("moving the records of a renamed directory")?;
        loop {
            let followed = self.move_records_of_current_rename_step(tenant_epoch, most, turn)?;
            most = if turn.is_over() { 0 } else { most - followed };
            // Stop only after a pass that moved no record. A pass that did move some may have missed others, if another
            // thread began the rename's next step meanwhile.
            if !self.records.end_rename_step_if_complete(tenant_epoch)? && followed == 0 {
                return Ok(());
            }
        }
    }

    /// Moves up to `most` records in the current step of a directory rename, and returns how many. If one record fails, the
    /// others are still moved and the first error is returned.
    fn move_records_of_current_rename_step(
        &self,
        tenant_epoch: &TenantEpoch,
        most: usize,
        turn: Turn,
    ) -> Result<usize> {
        let mut behind = None;
        let mut failed = None;
        let mut count = 0;
        while count < most && (count == 0 || !turn.is_over()) {
            let Some((digest, key, kind)) = tenant_epoch.relocation.next_record_to_move(behind) else {
                break;
            };
            let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
            let place = RecordPath::new(tenant_epoch, key, kind);
            let followed = self.allocator.run_with_evict_and_retry(tenant_epoch.number, || {
                let _key = self.records.key_locks().lock(tenant_epoch, &place);
                self.records.move_record_of_renamed_directory(tenant_epoch, &place)
            });
            failed = failed.or(followed.err());
            (behind, count) = (Some(digest), count + 1);
        }
        failed.map_or(Ok(count), Err)
    }

    /// Moves up to `most` records of a pending directory rename within the time slice `turn`, and wakes the background
    /// keeper thread for the rest. Errors are only logged.
    pub(in crate::store) fn advance_directory_rename(
        &self,
        tenant_epoch: &TenantEpoch,
        most: usize,
        turn: Turn,
    ) {
        match self.move_renamed_records_in_turn(tenant_epoch, most, turn) {
            Ok(()) if tenant_epoch.relocation.has_unfinished_directory_rename() => {
                self.quotas.wake_background_eviction()
            }
            Ok(()) => {}
            Err(e) => log::info!(
                "cannot yet move the records of a renamed directory of tenant {}: {e}",
                tenant_epoch.tenant
            ),
        }
    }

    /// Moves up to `most` records to their new keys for each tenant that has a pending directory rename.
    pub(in crate::store) fn advance_all_directory_renames(&self, most: usize, turn: Turn) {
        let tenant_epochs: Vec<_> = {
            let index = self.base.index.lock();
            let moving = index
                .tenants()
                .iter()
                .filter(|t| t.tenant_epoch.relocation.has_unfinished_directory_rename());
            moving.map(|t| Arc::clone(&t.tenant_epoch)).collect()
        };
        tenant_epochs.iter().for_each(|tenant_epoch| self.advance_directory_rename(tenant_epoch, most, turn));
    }

    /// Resumes the directory renames that the last daemon left unfinished. Called before a start scans the records.
    pub(in crate::store) fn resume_directory_renames_before_scan(
        &self,
        tenant_epochs: &[Arc<TenantEpoch>],
    ) -> Result<()> {
        for tenant_epoch in tenant_epochs {
            if !has_epoch_dir(tenant_epoch)? {
                continue;
            }
            let noted = tenant_epoch.dir.with(|dir| {
                let at = EpochDir::of(tenant_epoch, dir);
                StoredDirectoryRename::read(
                    &at,
                    tenant_epoch.epoch,
                    &self.remover.walk_settings_for_startup(),
                )
            })?;
            let rename = match noted {
                None => continue,
                Some(StoredDirectoryRename::Pending(rename)) => rename,
                Some(StoredDirectoryRename::Leftover) => {
                    log::warn!(
                        "discarding a directory rename that predates a removal of tenant {}",
                        tenant_epoch.tenant
                    );
                    self.base.disk.remove_pending_rename_xattrs(std::slice::from_ref(tenant_epoch))?;
                    continue;
                }
                Some(StoredDirectoryRename::Unreadable(e)) => {
                    log::warn!(
                        "cannot read an unfinished directory rename of tenant {}, so the directory may \
                         have its old name: {e}",
                        tenant_epoch.tenant
                    );
                    continue;
                }
            };
            let DirectoryRename { from, to, target, .. } = rename.clone();
            log::info!("finishing the rename of directory {from} of tenant {} to {to}", tenant_epoch.tenant);
            // Older releases did not store the epoch in the rename attribute, so rewrite the attribute with it. Without
            // the epoch, the next start would have to infer it from the directory's contents, which may have changed by
            // then.
            if let Err(e) = self.base.disk.store_pending_rename(tenant_epoch, &rename) {
                log::warn!(
                    "cannot record the epoch of a directory rename of tenant {}: {e}",
                    tenant_epoch.tenant
                );
            }
            tenant_epoch.relocation.begin_directory_rename(DirectoryRenamePlan::new(rename)?);
            if target != Target::Replaced {
                continue;
            }
            // Move the directory's own record first: the record of a replaced empty directory may be at its
            // new path.
            let key =
                tenant_epoch.relocation.add_scanned_record(&tenant_epoch.tenant, from, RecordKind::Directory);
            let own = RecordPath::new(tenant_epoch, key, RecordKind::Directory);
            if let Err(e) = self.records.move_record_of_renamed_directory(tenant_epoch, &own) {
                log::warn!(
                    "the renamed directory {to} of tenant {} has the attributes of the directory that it \
                     replaced: {e}",
                    tenant_epoch.tenant
                );
            }
        }
        Ok(())
    }

    /// Resumes the directory renames that a clean stop left pending. The index has the new names from the
    /// checkpoint, and the disk shows which records have moved.
    pub(in crate::store) fn resume_renames_after_clean_stop(
        &self,
        tenant_epochs: &[Arc<TenantEpoch>],
    ) -> Result<()> {
        for tenant_epoch in tenant_epochs {
            if !has_epoch_dir(tenant_epoch)? {
                continue;
            }
            let Some(bytes) = tenant_epoch.dir.with(|dir| os::xattr_get(dir, XATTR, MAX_BYTES))? else {
                continue;
            };
            let (rename, _) = DirectoryRename::decode_with_epoch(&bytes)?;
            let moves = rename.moves()?;
            let mut plan = DirectoryRenamePlan::new(rename.clone())?;
            let Some((current, later)) = moves.split_first() else { continue };
            let mut tops = vec![rename.to];
            tops.extend((rename.target != Target::Replaced).then_some(rename.from));
            let nodes = tops.into_iter().flat_map(|key| {
                [RecordKind::Directory, RecordKind::File, RecordKind::Symlink].map(|kind| {
                    self.records.node_at(tenant_epoch, &RecordPath::new(tenant_epoch, key.clone(), kind))
                })
            });
            for top in nodes.filter(|id| *id != NOWHERE) {
                let subtree = self.base.index.lock().subtree(top, usize::MAX)?;
                self.records.for_each_record_key_and_kind(&subtree, |key, kind| {
                    let moved = later.iter().rfold(key, |key, one| one.undo(&key, kind).unwrap_or(key));
                    let old = current.undo(&moved, kind).map(|key| RecordPath::new(tenant_epoch, key, kind));
                    let on_disk = match old {
                        Some(old) if tenant_epoch.dir.with(|dir| dir.stat(old.path()))?.is_some() => old.key,
                        _ => moved,
                    };
                    plan.add_record_and_get_final_key(&tenant_epoch.tenant, on_disk, kind);
                    Ok(())
                })?;
            }
            tenant_epoch.relocation.begin_directory_rename(plan);
        }
        Ok(())
    }
}
