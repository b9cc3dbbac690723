//! Relocation: after a directory rename, the records below it are moved to their new keys one by one. Until
//! then they are opened at their old paths. An operation that needs one of those paths completes the
//! relocation first.
//!
//! An attribute of the epoch directory records the rename, so that the next start can continue it.

use std::sync::Arc;

use super::RecordMover;
use super::noted_rename::NotedRename;
use crate::at_once::may_block;
use crate::error::Result;
use crate::format::renamed_directory::{DirectoryRename, MAX_BYTES, Target, XATTR};
use crate::key::RecordKind;
use crate::os;
use crate::store::disk::directory_rename::has_epoch_dir;
use crate::store::epoch::home::TenantEpoch;
use crate::store::epoch::relocation::Plan;
use crate::store::index::NOWHERE;
use crate::store::record_file::RecordPath;
use crate::store::removal::ownership::EpochDir;
use crate::store::threads::turn::Turn;

impl RecordMover {
    /// Moves up to `most` records of a tenant's pending directory rename, and ends the rename once all have
    /// moved.
    pub(in crate::store) fn relocate_records(&self, tenant_epoch: &TenantEpoch, most: usize) -> Result<()> {
        self.relocate_in_turn(tenant_epoch, most, Turn::endless())
    }

    fn relocate_in_turn(&self, tenant_epoch: &TenantEpoch, mut most: usize, turn: Turn) -> Result<()> {
        may_block("moving the records of a renamed directory")?;
        loop {
            let followed = self.relocate_some(tenant_epoch, most, turn)?;
            most = if turn.is_over() { 0 } else { most - followed };
            // Stop only after a pass that moved no record. A pass that did move some may have missed others, if another
            // thread began the rename's next step meanwhile.
            if !self.records.end_move(tenant_epoch)? && followed == 0 {
                return Ok(());
            }
        }
    }

    /// Moves up to `most` records in the current step (move) of a directory rename, and returns how many. If one
    /// record fails, the others are still moved and the first error is returned.
    fn relocate_some(&self, tenant_epoch: &TenantEpoch, most: usize, turn: Turn) -> Result<usize> {
        let mut behind = None;
        let mut failed = None;
        let mut count = 0;
        while count < most && (count == 0 || !turn.is_over()) {
            let Some((digest, key, kind)) = tenant_epoch.relocation.next(behind) else { break };
            let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
            let place = RecordPath::new(tenant_epoch, key, kind);
            let followed = self.capacity.with_room(tenant_epoch.number, || {
                let _key = self.records.key_locks().lock(tenant_epoch, &place);
                self.records.relocate(tenant_epoch, &place)
            });
            failed = failed.or(followed.err());
            (behind, count) = (Some(digest), count + 1);
        }
        failed.map_or(Ok(count), Err)
    }

    /// Moves up to `most` records of a pending directory rename, and wakes the keeper for the rest. Errors
    /// are only logged.
    pub(in crate::store) fn advance_relocation(&self, tenant_epoch: &TenantEpoch, most: usize, turn: Turn) {
        match self.relocate_in_turn(tenant_epoch, most, turn) {
            Ok(()) if tenant_epoch.relocation.is_under_way() => self.quotas.wake_keeper(),
            Ok(()) => {}
            Err(e) => log::info!(
                "cannot yet move the records of a renamed directory of tenant {}: {e}",
                tenant_epoch.tenant
            ),
        }
    }

    /// Runs [`RecordMover::advance_relocation`] for every tenant that has a pending directory rename.
    pub(in crate::store) fn advance_relocations(&self, most: usize, turn: Turn) {
        let tenant_epochs: Vec<_> = {
            let index = self.index.lock();
            let moving = index.tenants.iter().filter(|t| t.home.relocation.is_under_way());
            moving.map(|t| Arc::clone(&t.home)).collect()
        };
        tenant_epochs.iter().for_each(|tenant_epoch| self.advance_relocation(tenant_epoch, most, turn));
    }

    /// Resumes the directory renames that the last daemon left unfinished. Called before a start scans the
    /// records.
    pub(in crate::store) fn recover_renames(&self, tenant_epochs: &[Arc<TenantEpoch>]) -> Result<()> {
        for tenant_epoch in tenant_epochs {
            if !has_epoch_dir(tenant_epoch)? {
                continue;
            }
            let noted = tenant_epoch.dir.with(|dir| {
                let at = EpochDir::of(tenant_epoch, dir);
                NotedRename::read(&at, tenant_epoch.epoch, &self.removing.walkers_at_start())
            })?;
            let rename = match noted {
                None => continue,
                Some(NotedRename::Pending(rename)) => rename,
                Some(NotedRename::Leftover) => {
                    log::warn!(
                        "discarding a directory rename that predates a removal of tenant {}",
                        tenant_epoch.tenant
                    );
                    self.disk.forget_renames(std::slice::from_ref(tenant_epoch))?;
                    continue;
                }
                Some(NotedRename::Unreadable(e)) => {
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
            if let Err(e) = self.disk.note_rename(tenant_epoch, &rename) {
                log::warn!(
                    "cannot record the epoch of a directory rename of tenant {}: {e}",
                    tenant_epoch.tenant
                );
            }
            tenant_epoch.relocation.begin(Plan::new(rename)?);
            if target != Target::Replaced {
                continue;
            }
            // Move the directory's own record first: the record of a replaced empty directory may be at its
            // new path.
            let key = tenant_epoch.relocation.add(&tenant_epoch.tenant, from, RecordKind::Directory);
            let own = RecordPath::new(tenant_epoch, key, RecordKind::Directory);
            if let Err(e) = self.records.relocate(tenant_epoch, &own) {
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
    pub(in crate::store) fn resume_renames(&self, tenant_epochs: &[Arc<TenantEpoch>]) -> Result<()> {
        for tenant_epoch in tenant_epochs {
            if !has_epoch_dir(tenant_epoch)? {
                continue;
            }
            let Some(bytes) = tenant_epoch.dir.with(|dir| os::xattr_get(dir, XATTR, MAX_BYTES))? else {
                continue;
            };
            let (rename, _) = DirectoryRename::decode_with_epoch(&bytes)?;
            let moves = rename.moves()?;
            let mut plan = Plan::new(rename.clone())?;
            let Some((current, later)) = moves.split_first() else { continue };
            let mut tops = vec![rename.to];
            tops.extend((rename.target != Target::Replaced).then_some(rename.from));
            let nodes = tops.into_iter().flat_map(|key| {
                [RecordKind::Directory, RecordKind::File, RecordKind::Symlink].map(|kind| {
                    self.records.node_at(tenant_epoch, &RecordPath::new(tenant_epoch, key.clone(), kind))
                })
            });
            for top in nodes.filter(|id| *id != NOWHERE) {
                let subtree = self.index.lock().subtree(top, usize::MAX)?;
                self.records.each_record(&subtree, |key, kind| {
                    let moved = later.iter().rfold(key, |key, one| one.undo(&key, kind).unwrap_or(key));
                    let old = current.undo(&moved, kind).map(|key| RecordPath::new(tenant_epoch, key, kind));
                    let on_disk = match old {
                        Some(old) if tenant_epoch.dir.with(|dir| dir.stat(old.path()))?.is_some() => old.key,
                        _ => moved,
                    };
                    plan.add(&tenant_epoch.tenant, on_disk, kind);
                    Ok(())
                })?;
            }
            tenant_epoch.relocation.begin(plan);
        }
        Ok(())
    }
}
