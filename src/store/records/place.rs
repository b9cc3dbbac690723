//! Puts record files into their shard directories, and deletes them from there.

use std::sync::Arc;

use super::Records;
use super::lookup::LockedKey;
use crate::error::{Kind, Result};
use crate::key::Digest;
use crate::os::OpenFor;
use crate::os::{Attr, Dir, RenameHow, Timespec};
use crate::store::base::disk::AppliedDiskChange;
use crate::store::base::disk::open_shards::ShardId;
use crate::store::base::disk::record_file::{RecordLookup, RecordPath, judge};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::base::index::node::FileChangeHash;

/// A file that is about to be renamed into a shard.
pub(in crate::store) struct RenameSourceFile<'a> {
    pub(in crate::store) dir: &'a Dir,
    pub(in crate::store) name: &'a str,
    pub(in crate::store) inode: u64,
    /// The key digest that names the file before the rename; `None` if the file is in the staging directory.
    pub(in crate::store) digest: Option<Digest>,
}

impl Records {
    /// Opens the shard directory of a digest, and creates it if it is missing.
    pub(in crate::store) fn ensure_shard(
        &self,
        tenant_epoch: &TenantEpoch,
        digest: Digest,
    ) -> Result<Arc<Dir>> {
        let number = tenant_epoch.shards.of(digest);
        if let Some(dir) = self.base.disk.open_shard_dir(tenant_epoch, digest)?
            && (!self.base.disk.syncs_every_change() || tenant_epoch.durable_shards.lock().contains(&number))
        {
            return Ok(dir);
        }
        let [upper, lower] = tenant_epoch.shards.levels(digest);
        let upper_dir = match tenant_epoch.dir.ensure_dir(&upper, 0o700) {
            Err(e) if e.kind() == Kind::NotFound => {
                self.recreate_epoch_dir(tenant_epoch)?;
                tenant_epoch.dir.ensure_dir(&upper, 0o700)?
            }
            made => made?,
        };
        let dir = upper_dir.ensure_dir(lower, 0o700)?;
        if self.base.disk.syncs_every_change() {
            tenant_epoch.dir.sync()?;
            upper_dir.sync()?;
            tenant_epoch.durable_shards.lock().insert(number);
        }
        Ok(Arc::new(dir))
    }

    /// Like [`Records::ensure_shard`], for a record that replaces the node `old`. If `old` is `None` and the store does not
    /// sync each change, this may return a cached shard that has since been deleted. [`Records::rename_into_shard`] handles
    /// that.
    pub(in crate::store) fn shard_for_new_record(
        &self,
        tenant_epoch: &TenantEpoch,
        digest: Digest,
        old: Option<NodeId>,
    ) -> Result<Arc<Dir>> {
        let cached = (old.is_none() && !self.base.disk.syncs_every_change()).then(|| {
            self.base.disk.open_shard_dir_cache().get_even_if_deleted(ShardId::of(tenant_epoch, digest))
        });
        cached.flatten().map_or_else(|| self.ensure_shard(tenant_epoch, digest), Ok)
    }

    /// Renames a file to the record path of a key. `known` means that the key is known to have a record at that
    /// path, which is replaced. An unexpected file at the path is replaced too. If that file is the record of
    /// another key with the same digest, the other key is removed from the index.
    pub(in crate::store) fn rename_into_shard(
        &self,
        source: RenameSourceFile<'_>,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        shard: &Dir,
        known: bool,
    ) -> Result<()> {
        let RenameSourceFile { dir: from, name, inode, digest } = source;
        let canonical = place.digest.to_string();
        let rename_into = |shard: &Dir| from.rename(name, shard, &canonical, RenameHow::Replace);
        let _shards = self.shards.lock(tenant_epoch, [digest.unwrap_or(place.digest), place.digest]);
        if !known {
            match from.rename(name, shard, &canonical, RenameHow::NoReplace) {
                // The steps below deal with an unexpected file, and with a pruned shard.
                Err(e) if matches!(e.kind(), Kind::Exists | Kind::NotFound) => {}
                done => return done.map(|()| tenant_epoch.known.add_record(place.digest, inode)),
            }
        }
        let mut old = shard.stat(&canonical)?;
        if old.is_some() && !known {
            self.clear_unexpected_entry_at_record_path(tenant_epoch, place, shard)?;
            old = shard.stat(&canonical)?;
        }
        // Keep the replaced file open, so that its blocks are freed at the close, and not under the kernel's rename mutex.
        let _replaced = old.filter(|old| old.blocks > 0).map(|_| shard.open_known(&canonical));
        match rename_into(shard) {
            // The empty shard was pruned meanwhile to free space, so create it again.
            Err(e) if e.kind() == Kind::NotFound => {
                rename_into(&*self.ensure_shard(tenant_epoch, place.digest)?)?;
            }
            done => done?,
        }
        old.into_iter().for_each(|old| self.note_record_ended(tenant_epoch, place.digest, old.ino));
        tenant_epoch.known.add_record(place.digest, inode);
        Ok(())
    }

    /// Looks a key's record up in its shard, so that the directory block is cached before a rename puts the record there.
    pub(in crate::store) fn prefetch_shard_entry(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<()> {
        let Some(shard) = self.base.disk.open_shard_dir(tenant_epoch, place.digest)? else { return Ok(()) };
        let _shard = self.shards.lock(tenant_epoch, [place.digest; 2]);
        shard.stat(place.digest.to_string()).map(drop)
    }

    fn clear_unexpected_entry_at_record_path(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        shard: &Dir,
    ) -> Result<()> {
        let canonical = place.digest.to_string();
        if shard.stat(&canonical)?.is_some_and(|a| a.is_dir()) {
            // rename(2) cannot replace a directory by a file. Quarantine it, like any foreign entry at a
            // record's path.
            let name =
                format!("{}.{canonical}.{}", tenant_epoch.tenant, self.base.disk.next_file_name_serial());
            log::warn!(
                "a directory was where the record of {} belongs; moved to .quarantine/{name}",
                place.key
            );
            return self.base.disk.move_to_quarantine(
                shard,
                canonical.as_bytes(),
                &name,
                RenameHow::NoReplace,
            );
        }
        let Ok(Some(file)) = tenant_epoch.dir.open_file(place.path(), OpenFor::Read) else { return Ok(()) };
        if let (RecordLookup::Record(_, _, record), Some(key)) = judge(file, tenant_epoch, place.digest)?
            && key != place.key
            && let Some(id) = self.find_key(&tenant_epoch.tenant, &key)?
            && self.base.index.lock().linked(id).is_ok_and(|n| n.kind == record.kind)
        {
            log::warn!(
                "the keys {key} and {} of tenant {} have the same digest; the first is a miss now",
                place.key,
                tenant_epoch.tenant
            );
            self.unlink_node_of_missing_record(id);
        }
        Ok(())
    }

    /// Deletes the record of a key. If the file at its path is another key's record, leaves it; if the file is
    /// invalid, quarantines it. After `Ok` the record is gone and the caller must update the index, even if the
    /// sync in [`AppliedDiskChange::outcome`] failed.
    pub(in crate::store) fn delete_record(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<AppliedDiskChange> {
        self.delete_record_with_mtime(tenant_epoch, place).map(|deleted| deleted.map(drop))
    }

    /// Deletes a record like [`Records::delete_record`], and returns its modification time if it was there.
    fn delete_record_with_mtime(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<AppliedDiskChange<Option<Timespec>>> {
        match self.open_record(tenant_epoch, place, OpenFor::Read)? {
            RecordLookup::Record(_, attr, _) => {
                let digest = place.current_location_during_rename(tenant_epoch).digest;
                if let Some(shard) = self.base.disk.open_shard_dir(tenant_epoch, digest)? {
                    return self.unlink_record(tenant_epoch, &shard, digest, &attr);
                }
            }
            RecordLookup::Invalid(why) => self.quarantine_key(tenant_epoch, place, why)?,
            RecordLookup::Absent | RecordLookup::OtherKey => {}
        }
        Ok(AppliedDiskChange { outcome: Ok(None) })
    }

    /// [`Records::delete_record_with_mtime`] for a locked key. A record that is unchanged since it was validated is not opened.
    pub(super) fn delete_record_of_locked_key(
        &self,
        locked: &LockedKey<'_>,
    ) -> Result<AppliedDiskChange<Option<Timespec>>> {
        let &LockedKey { id, ref tenant_epoch, ref place, .. } = locked;
        let digest = place.current_location_during_rename(tenant_epoch).digest;
        let _shard = self.shards.lock(tenant_epoch, [digest; 2]);
        if let Some(shard) =
            self.base.disk.open_shard_dir_cache().get_even_if_deleted(ShardId::of(tenant_epoch, digest))
            && let Some((attr, _kept_open)) = shard.stat_and_open_o_path(digest.to_string())?
            && self.base.index.lock().linked(id).is_ok_and(|node| node.stamp == FileChangeHash::of(&attr))
        {
            return self.unlink_record(tenant_epoch, &shard, digest, &attr);
        }
        self.delete_record_with_mtime(tenant_epoch, place)
    }

    fn unlink_record(
        &self,
        tenant_epoch: &TenantEpoch,
        shard: &Dir,
        digest: Digest,
        attr: &Attr,
    ) -> Result<AppliedDiskChange<Option<Timespec>>> {
        if shard.unlink(digest.to_string())? {
            self.note_record_ended(tenant_epoch, digest, attr.ino);
        }
        let synced = if self.base.disk.syncs_every_change() { shard.sync() } else { Ok(()) };
        Ok(AppliedDiskChange { outcome: synced.map(|()| Some(attr.mtime)) })
    }

    /// Notes that the file `inode` is no longer the record of `digest`.
    pub(in crate::store) fn note_record_ended(&self, tenant_epoch: &TenantEpoch, digest: Digest, inode: u64) {
        tenant_epoch.known.subtract_record(digest, inode);
        self.base.horizon.note_ended_record(digest, inode);
    }

    /// Syncs the directory that holds a key's record.
    pub(in crate::store) fn sync_shard_of(
        &self,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<()> {
        self.base.disk.open_shard_dir(tenant_epoch, place.digest)?.map_or(Ok(()), |shard| shard.sync())
    }

    /// If the replaced value was in a directory other than `parent`, tells the mount to invalidate the kernel's cached
    /// entry for that value.
    pub(in crate::store) fn invalidate_replaced_in_other_dir(
        &self,
        replaced: Option<NodeId>,
        parent: NodeId,
    ) {
        if let Some(old) = replaced
            && let Ok((at, name)) = self.base.last_parent_and_name(old)
            && at != parent
        {
            self.base.events.send_entry_gone(at, &name, old);
        }
    }
}
