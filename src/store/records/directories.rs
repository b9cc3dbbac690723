//! Creates and deletes the records that store the mount's directories.

use std::fs::File;

use super::Records;
use crate::error::{Error, Kind, Result};
use crate::key::{Key, RecordKind};
use crate::os::{self, Attr, RenameHow, Timespec};
use crate::store::base::disk::record_file::RecordPath;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::check::CheckedIndexLock;
use crate::store::base::index::{Index, NodeId};

/// A guard that keeps a directory from being removed while a value is published into it.
pub(in crate::store) struct RmdirBlockingGuard<'a> {
    index: &'a CheckedIndexLock,
    directory: NodeId,
}

impl Drop for RmdirBlockingGuard<'_> {
    fn drop(&mut self) {
        // The directory is missing only if a removal (`remove-all`) has deleted it.
        if let Ok(dir) = self.index.lock().dir_mut(self.directory) {
            dir.arrivals -= 1;
        }
    }
}

impl Records {
    /// Keeps the parent directory of a value that is not yet published from being removed, until the guard is dropped.
    pub(in crate::store) fn protect_parent_from_rmdir(
        &self,
        pending: NodeId,
    ) -> Result<RmdirBlockingGuard<'_>> {
        let mut index = self.base.index.lock();
        let directory = index.parent_of(index.get(pending)?);
        index.dir_mut(directory)?.arrivals += 1;
        Ok(RmdirBlockingGuard { index: &self.base.index, directory })
    }

    /// Removes an empty directory if `condition` holds under the index lock. Returns whether it was removed.
    pub(in crate::store) fn remove_dir_if(
        &self,
        id: NodeId,
        condition: impl Fn(&Index) -> bool,
    ) -> Result<bool> {
        let (tenant_epoch, _) = self.tenant_epoch_and_record_path(id)?;
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let Some(locked) = self.lock_key(id)? else { return Ok(false) };
        let place = &locked.place;
        let must_sync = self.base.horizon.plan_sync(|| self.is_kept(id))?;
        self.delete_rename_leftover_record(&tenant_epoch, place)?;
        let was = {
            let mut index = self.base.index.lock();
            if !condition(&index) {
                return Ok(false);
            }
            let not_empty = || Error::new(Kind::NotEmpty, format!("{} is not empty", place.key));
            let was = index.snapshot_dir_if_empty(id)?.ok_or_else(not_empty)?;
            index.unlink(id, Timespec::now())?;
            was
        };
        if !was.recorded {
            return Ok(true);
        }
        let deleted = self.delete_record(&tenant_epoch, place);
        deleted.inspect_err(|_| self.base.index.lock().relink_empty_dir(&tenant_epoch, was))?.outcome?;
        if must_sync {
            self.sync_shard_of(&tenant_epoch, place)?;
        }
        Ok(true)
    }

    /// Calls `visit` with the key and kind of each node's record. The caller must keep the keys from changing
    /// during the call. The index is unlocked between batches, so that other tenants can use it.
    pub(in crate::store) fn for_each_record_key_and_kind(
        &self,
        nodes: &[NodeId],
        mut visit: impl FnMut(Key, RecordKind) -> Result<()>,
    ) -> Result<()> {
        const NODES_READ_PER_INDEX_LOCK: usize = 512;
        for batch in nodes.chunks(NODES_READ_PER_INDEX_LOCK) {
            let records = self.base.index.lock().records_of(batch)?;
            records.into_iter().try_for_each(|(key, kind)| visit(key, kind))?;
        }
        Ok(())
    }

    /// Creates the record of a directory that so far exists only in the index (an implied directory). The caller
    /// must keep the directory's key from changing during the call. `reserve` gets the bytes that the record takes.
    pub(in crate::store) fn create_directory_record_at<R>(
        &self,
        id: NodeId,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        reserve: impl FnOnce(u64) -> Result<R>,
    ) -> Result<File> {
        self.base.disk.with_staging_name(place.digest, |name| {
            let attr = self.base.index.lock().dir(id)?.attr;
            let file = self.base.disk.staging().create_file(name, attr.mode)?;
            self.base.disk.chown_unless_daemon_owned(&file, attr.uid, attr.gid)?;
            if attr.mode & 0o7000 != 0 {
                os::chmod(&file, attr.mode & 0o7777)?;
            }
            let record = tenant_epoch.new_record_metadata(RecordKind::Directory, place.key.clone());
            self.base.disk.write_record_xattr(&file, &record)?;
            let shard = self.ensure_shard(tenant_epoch, place.digest)?;
            if self.base.disk.syncs_every_change() {
                os::sync_file(&file)?;
            }
            let Attr { blocks, ino, .. } = os::stat(&file)?;
            let _reservation = reserve(blocks * 512)?;
            self.base.disk.staging().rename(name, &shard, place.digest.to_string(), RenameHow::Replace)?;
            tenant_epoch.known.add_record(place.digest, ino);
            {
                let mut index = self.base.index.lock();
                index.set_record_blocks(id, blocks)?;
                index.dir_mut(id)?.recorded = true;
            }
            if self.base.disk.syncs_every_change() {
                shard.sync()?;
            }
            Ok(file)
        })
    }
}
