//! Records follow their directory to its new name, one by one. Until then they are found where they stand, and whoever needs one of the
//! names that they have yet to leave has all of them follow first.
//!
//! The epoch directory says which directory it is. A start that finds that goes on where the last daemon ended.

use std::sync::Arc;

use super::noted_rename::NotedRename;
use super::rename::Moved;
use crate::at_once::may_block;
use crate::error::Result;
use crate::format::renamed_directory::{DirectoryRename, MAX_BYTES, Target, XATTR};
use crate::key::{Key, RecordKind};
use crate::os::{self, XattrMode};
use crate::store::Store;
use crate::store::index::home::TenantEpoch;
use crate::store::index::relocation::{Plan, Route, Surplus};
use crate::store::index::{Index, NOWHERE, NodeId};
use crate::store::record_file::{RecordLookup, RecordPath};
use crate::store::removal::ownership::EpochDir;

impl Index {
    /// Counts the record under `key` as the surplus of the node at `place`, instead of an earlier one; whether the node is linked.
    pub(super) fn count_surplus(
        &mut self,
        id: NodeId,
        place: &RecordPath,
        key: &Key,
        blocks: u64,
    ) -> Result<bool> {
        let Ok(node) = self.linked(id) else { return Ok(false) };
        let relocation = &self.tenants[node.tenant as usize].home.relocation;
        let own = node.blocks.saturating_sub(relocation.surplus(place.digest).map_or(0, |old| old.blocks));
        relocation.set_surplus(place.digest, Some(Surplus { key: key.clone(), blocks }));
        self.set_record_blocks(id, own).map(|()| true)
    }
}

impl Store {
    /// Takes the record of a locked key through the current move. Unless the rename blocks the key, the record then stands under it.
    pub(in crate::store) fn follow(&self, home: &TenantEpoch, place: &RecordPath) -> Result<()> {
        let route = home.relocation.route(place.digest, &place.key, place.kind);
        let Some(Route { now, next: Some(next), kind }) = route else { return Ok(()) };
        let (old, new) = (place.resolved(home, now, kind), place.resolved(home, next, kind));
        step!("rename.follow");
        if !matches!(self.open_record_at(home, &old, false)?, RecordLookup::Record(..)) {
            // It was deleted. What is no record is left for the next start to set aside.
            home.relocation.followed(place.digest);
            return Ok(());
        }
        let id = self.node_at(home, &RecordPath { kind, ..place.clone() });
        let Moved { blocks, left, .. } = self.move_record(home, (id, &old), (None, &new), true)?;
        if let Some(e) = left {
            // It was copied and cannot be deleted, so the copy goes again. Until then it counts.
            let is_linked = self.index.lock().count_surplus(id, place, &new.key, blocks.unwrap_or(0))?;
            let deleted = match is_linked {
                true => self.delete_surplus(home, place),
                false => self.delete_record(home, &new).flatten(),
            };
            return deleted.and(Err(e));
        }
        let mut index = self.index.lock();
        home.relocation.followed(place.digest);
        match blocks.filter(|_| index.linked(id).is_ok()) {
            Some(blocks) => index.set_blocks(id, blocks),
            None => Ok(()),
        }
    }

    /// Deletes the surplus record of a locked key, if it has one. Otherwise a start would serve it once the key is changed or gone.
    pub(in crate::store) fn delete_surplus(&self, home: &TenantEpoch, place: &RecordPath) -> Result<()> {
        let Some(Surplus { key, blocks }) = home.relocation.surplus(place.digest) else { return Ok(()) };
        let synced = self.delete_record(home, &place.resolved(home, key, place.kind))?;
        let id = self.node_at(home, place);
        let mut index = self.index.lock();
        home.relocation.set_surplus(place.digest, None);
        let own = index.linked(id)?.blocks.saturating_sub(blocks);
        index.set_blocks(id, own).and(synced)
    }

    /// The node of a record; [`NOWHERE`] where there is none.
    fn node_at(&self, home: &TenantEpoch, place: &RecordPath) -> NodeId {
        let index = self.index.lock();
        let Some(tenant) = index.tenants.get(home.number as usize) else { return NOWHERE };
        let entry = |at: NodeId, name: &[u8]| index.entry(at.slot(), name);
        let spelled = place.key.path().and_then(|mut path| path.try_fold(tenant.node, entry));
        let found = [spelled, entry(tenant.unspelled, place.key.as_bytes())];
        let is_it = |id: &NodeId| index.at(id.slot()).kind == place.kind;
        found.into_iter().flatten().find(is_it).unwrap_or(NOWHERE)
    }

    /// Has up to `most` records of a tenant follow. The last one ends the rename.
    pub(in crate::store) fn have_followed(&self, home: &TenantEpoch, mut most: usize) -> Result<()> {
        may_block("moving the records of a renamed directory")?;
        loop {
            let followed = self.follow_some(home, most)?;
            most -= followed;
            // A pass misses records if another thread begins the next move during it.
            if !self.end_move(home)? && followed == 0 {
                return Ok(());
            }
        }
    }

    /// Takes up to `most` records through the current move; how many that were. One that fails does not stop the others.
    fn follow_some(&self, home: &TenantEpoch, most: usize) -> Result<usize> {
        let (mut behind, mut failed, mut count) = (None, None, 0);
        while count < most {
            let Some((digest, key, kind)) = home.relocation.next(behind) else { break };
            let _lease = home.fence.enter(home.epoch)?;
            let place = RecordPath::new(home, key, kind);
            let followed = self.with_room(|| {
                let _key = self.keys.lock(home, &place);
                self.follow(home, &place)
            });
            failed = failed.or(followed.err());
            (behind, count) = (Some(digest), count + 1);
        }
        failed.map_or(Ok(count), Err)
    }

    /// Ends the current move if it has taken all its records; whether it has.
    fn end_move(&self, home: &TenantEpoch) -> Result<bool> {
        let Some(rename) = home.relocation.advanced() else { return Ok(false) };
        // Without a lease the attribute could be written after a removal has cleared the directory.
        let _lease = home.fence.enter(home.epoch)?;
        if self.durable() {
            self.disk.data().sync_filesystem()?;
        }
        let _key = self.keys.exclude_directory_renames(home);
        if home.relocation.advanced().as_ref() == Some(&rename) {
            step!("rename.followed");
            self.note_rename(home, &rename)?;
            if self.durable() {
                // Before records get the keys that this move has vacated.
                home.dir.sync()?;
            }
            home.relocation.advance();
        }
        Ok(true)
    }

    /// Writes a rename to the epoch directory, or removes it there when no move is left.
    pub(super) fn note_rename(&self, home: &TenantEpoch, rename: &DirectoryRename) -> Result<()> {
        if rename.moves()?.is_empty() {
            return self.forget_rename_of(home);
        }
        home.dir.with(|dir| os::xattr_set(dir, XATTR, &rename.encode_with_epoch(home.epoch), XattrMode::Set))
    }

    /// [`Store::have_followed`] where nobody waits for it; what is left over is the keeper's.
    pub(super) fn settle_relocation(&self, home: &TenantEpoch, most: usize) {
        match self.have_followed(home, most) {
            Ok(()) if home.relocation.is_under_way() => self.capacity.wake_keeper(),
            Ok(()) => {}
            Err(e) => log::info!(
                "cannot yet move the records of a renamed directory of tenant {}: {e}",
                home.tenant
            ),
        }
    }

    /// The same for every tenant.
    pub(in crate::store) fn settle_relocations(&self, most: usize) {
        let homes: Vec<_> = {
            let index = self.index.lock();
            let moving = index.tenants.iter().filter(|t| t.home.relocation.is_under_way());
            moving.map(|t| Arc::clone(&t.home)).collect()
        };
        homes.iter().for_each(|home| self.settle_relocation(home, most));
    }

    /// Takes up, before the walk of a start, the renames that the last daemon did not end.
    pub(in crate::store) fn take_up_renamed(&self, homes: &[Arc<TenantEpoch>]) -> Result<()> {
        for home in homes {
            if !has_epoch_dir(home)? {
                continue;
            }
            let noted = home.dir.with(|dir| {
                let at =
                    EpochDir { dir, tenant: &home.tenant, shards: home.shards, shown: home.tenant.as_str() };
                NotedRename::read(&at, home.epoch, &self.walkers_at_start())
            })?;
            let rename = match noted {
                None => continue,
                Some(NotedRename::Pending(rename)) => rename,
                Some(NotedRename::Leftover) => {
                    log::warn!(
                        "discarding a directory rename that predates a removal of tenant {}",
                        home.tenant
                    );
                    self.forget_renamed(std::slice::from_ref(home))?;
                    continue;
                }
                Some(NotedRename::Unreadable(e)) => {
                    log::warn!(
                        "cannot read an unfinished directory rename of tenant {}, so the directory may \
                         have its old name: {e}",
                        home.tenant
                    );
                    continue;
                }
            };
            let DirectoryRename { from, to, target, .. } = rename.clone();
            log::info!("finishing the rename of directory {from} of tenant {} to {to}", home.tenant);
            // An older release's attribute gets its epoch now: the evidence for it may not last until the next start.
            if let Err(e) = self.note_rename(home, &rename) {
                log::warn!("cannot record the epoch of a directory rename of tenant {}: {e}", home.tenant);
            }
            home.relocation.begin(Plan::new(rename)?);
            if target != Target::Replaced {
                continue;
            }
            // The directory's own record first: an empty directory may have stood there.
            let kind = RecordKind::Directory;
            let own = RecordPath::new(home, home.relocation.add(&home.tenant, from, kind), kind);
            if let Err(e) = self.follow(home, &own) {
                log::warn!(
                    "the renamed directory {to} of tenant {} has the attributes of the directory that it \
                     replaced: {e}",
                    home.tenant
                );
            }
        }
        Ok(())
    }

    /// Takes up the renames that a clean stop left pending. The index has the new names from the checkpoint, and the disk tells which
    /// records have followed.
    pub(in crate::store) fn resume_renamed(&self, homes: &[Arc<TenantEpoch>]) -> Result<()> {
        for home in homes {
            if !has_epoch_dir(home)? {
                continue;
            }
            let Some(bytes) = home.dir.with(|dir| os::xattr_get(dir, XATTR, MAX_BYTES))? else { continue };
            let (rename, _) = DirectoryRename::decode_with_epoch(&bytes)?;
            let (moves, mut plan) = (rename.moves()?, Plan::new(rename.clone())?);
            let Some((current, later)) = moves.split_first() else { continue };
            let mut tops = vec![rename.to];
            tops.extend((rename.target != Target::Replaced).then_some(rename.from));
            let nodes = tops.into_iter().flat_map(|key| {
                [RecordKind::Directory, RecordKind::File, RecordKind::Symlink]
                    .map(|kind| self.node_at(home, &RecordPath::new(home, key.clone(), kind)))
            });
            for top in nodes.filter(|id| *id != NOWHERE) {
                let subtree = self.index.lock().subtree(top, usize::MAX)?;
                self.each_record(&subtree, |key, kind| {
                    let moved = later.iter().rfold(key, |key, one| one.undo(&key, kind).unwrap_or(key));
                    let old = current.undo(&moved, kind).map(|key| RecordPath::new(home, key, kind));
                    let standing = match old {
                        Some(old) if home.dir.with(|dir| dir.stat(old.path()))?.is_some() => old.key,
                        _ => moved,
                    };
                    plan.add(&home.tenant, standing, kind);
                    Ok(())
                })?;
            }
            home.relocation.begin(plan);
        }
        Ok(())
    }

    /// A checkpoint without pending renames tells every name: whatever an epoch directory says of a rename is older.
    pub(in crate::store) fn forget_renamed(&self, homes: &[Arc<TenantEpoch>]) -> Result<()> {
        homes
            .iter()
            .try_for_each(|home| if has_epoch_dir(home)? { self.forget_rename_of(home) } else { Ok(()) })
    }

    fn forget_rename_of(&self, home: &TenantEpoch) -> Result<()> {
        self.root.spare.retry(|| home.dir.with(|dir| os::xattr_remove(dir, XATTR))).map(drop)
    }

    /// The key that a record has by now which a walk found under `key`; `None` where a copy of it has followed already.
    pub(in crate::store) fn key_by_now(
        &self,
        home: &TenantEpoch,
        key: Key,
        kind: RecordKind,
    ) -> Result<Option<Key>> {
        if let Some(next) = home.relocation.current().and_then(|current| current.apply(&key, kind))
            && let RecordLookup::Record(..) =
                self.open_record_at(home, &RecordPath::new(home, next, kind), false)?
        {
            return Ok(None);
        }
        Ok(Some(home.relocation.add(&home.tenant, key, kind)))
    }
}

/// A start on a full disk may have found no block for it.
fn has_epoch_dir(home: &TenantEpoch) -> Result<bool> {
    Ok(home.top.open_dir_if_any(home.epoch.to_string())?.is_some())
}
