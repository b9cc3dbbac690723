//! The records of directories.

use std::fs::File;

use super::Records;
use super::record_file::RecordPath;
use crate::error::{Error, Kind, Result};
use crate::key::{Key, RecordKind};
use crate::os::{self, Attr, RenameHow, Timespec};
use crate::store::index::check::Checked;
use crate::store::index::home::TenantEpoch;
use crate::store::index::{Index, NodeId};

/// As long as this is there, a directory does not go.
pub(in crate::store) struct DirectoryHold<'a> {
    index: &'a Checked,
    directory: NodeId,
}

impl Drop for DirectoryHold<'_> {
    fn drop(&mut self) {
        // Only a removal takes a directory all the same.
        if let Ok(dir) = self.index.lock().dir_mut(self.directory) {
            dir.arrivals -= 1;
        }
    }
}

impl<'a> Records<'a> {
    /// Something is about to be published into the directory of a pending node.
    pub(in crate::store) fn hold_directory(&self, pending: NodeId) -> Result<DirectoryHold<'a>> {
        let mut index = self.index.lock();
        let directory = index.parent_of(index.get(pending)?);
        index.dir_mut(directory)?.arrivals += 1;
        Ok(DirectoryHold { index: self.index, directory })
    }

    /// Removes an empty directory if a condition holds at that moment; whether it did.
    pub(in crate::store) fn remove_dir_if(
        &self,
        id: NodeId,
        condition: impl Fn(&Index) -> bool,
    ) -> Result<bool> {
        let (tenant_epoch, _) = self.locate(id)?;
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let Some(locked) = self.lock_key(id)? else { return Ok(false) };
        let place = &locked.place;
        self.delete_surplus(&tenant_epoch, place)?;
        let was = {
            let mut index = self.index.lock();
            if !condition(&index) {
                return Ok(false);
            }
            let not_empty = || Error::new(Kind::NotEmpty, format!("{} is not empty", place.key));
            let was = index.empty_dir(id)?.ok_or_else(not_empty)?;
            index.unlink(id, Timespec::now())?;
            was
        };
        if !was.recorded {
            return Ok(true);
        }
        let deleted = self.delete_record(&tenant_epoch, place);
        deleted.inspect_err(|_| self.index.lock().restore_dir(&tenant_epoch, was))?.outcome.map(|()| true)
    }

    /// Visits the records of nodes whose keys cannot change. Other tenants get the index between batches.
    pub(in crate::store) fn each_record(
        &self,
        nodes: &[NodeId],
        mut visit: impl FnMut(Key, RecordKind) -> Result<()>,
    ) -> Result<()> {
        const BATCH: usize = 512;
        for batch in nodes.chunks(BATCH) {
            let records = self.index.lock().records_of(batch)?;
            records.into_iter().try_for_each(|(key, kind)| visit(key, kind))?;
        }
        Ok(())
    }

    /// Gives an implied directory its record. Nothing else may change its key meanwhile.
    pub(in crate::store) fn record_directory_at(
        &self,
        id: NodeId,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
    ) -> Result<File> {
        self.disk
            .with_staging_name(place.digest, |name| self.make_directory_record(id, tenant_epoch, place, name))
    }

    fn make_directory_record(
        &self,
        id: NodeId,
        tenant_epoch: &TenantEpoch,
        place: &RecordPath,
        name: &str,
    ) -> Result<File> {
        let attr = self.index.lock().dir(id)?.attr;
        let file = self.disk.staging().create_file(name, attr.mode)?;
        self.disk.own(&file, attr.uid, attr.gid)?;
        if attr.mode & 0o7000 != 0 {
            os::chmod(&file, attr.mode & 0o7777)?;
        }
        let record = tenant_epoch.record(RecordKind::Directory, place.key.clone());
        self.disk.write_record(&file, &record)?;
        let shard = self.ensure_shard(tenant_epoch, place.digest)?;
        if self.disk.is_durable() {
            os::sync_file(&file)?;
        }
        let Attr { blocks, ino, .. } = os::stat(&file)?;
        self.disk.staging().rename(name, &shard, place.digest.to_string(), RenameHow::Replace)?;
        tenant_epoch.known.add(place.digest, ino);
        {
            let mut index = self.index.lock();
            index.set_blocks(id, blocks)?;
            index.dir_mut(id)?.recorded = true;
        }
        if self.disk.is_durable() {
            shard.sync()?;
        }
        Ok(file)
    }
}
