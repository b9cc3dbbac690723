//! Creates records for directories that exist only in the index (implied directories), when their attributes must
//! survive a crash.

use std::fs::File;

use super::RecordMover;
use crate::at_once::require_blocking_allowed;
use crate::config::limits;
use crate::error::Result;
use crate::os::OpenFor;
use crate::store::base::index::{Directory, NodeId};
use crate::store::record_file::{RecordLookup, key_not_found_error};
use crate::store::records::lookup::LockedKey;

impl RecordMover {
    /// Opens the record of a directory, and creates it if the directory has none yet.
    pub(in crate::store) fn open_or_create_directory_record(&self, id: NodeId) -> Result<File> {
        self.lock_directory_record(id).map(|(_, file)| file)
    }

    /// Like [`RecordMover::open_or_create_directory_record`], but keeps the directory's key locked.
    pub(in crate::store) fn lock_directory_record(&self, id: NodeId) -> Result<(LockedKey<'_>, File)> {
        let (tenant_epoch, place) = self.records.tenant_epoch_and_record_path(id)?;
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        let locked = loop {
            let locked = self.records.lock_key(id)?.ok_or_else(|| key_not_found_error(&place.key))?;
            let place = &locked.place;
            if let RecordLookup::Record(file, _, _) =
                self.records.open_record(&tenant_epoch, place, OpenFor::Read)?
            {
                return Ok((locked, file));
            }
            if !tenant_epoch.relocation.blocks_publication_of(&place.key, place.kind) {
                break locked;
            }
            drop(locked);
            self.move_renamed_records(&tenant_epoch, usize::MAX)?;
        };
        let counted = self.base.index.lock().counted_bytes(id);
        let reserve = |bytes: u64| {
            self.quotas.reserve_for_attributes(tenant_epoch.number, bytes.saturating_sub(counted))
        };
        let file = self.records.create_directory_record_at(id, &tenant_epoch, &locked.place, reserve)?;
        Ok((locked, file))
    }

    pub(in crate::store) fn create_record_if_directory_lacks_one(&self, id: NodeId) -> Result<()> {
        if self.base.node(id).is_implied_directory {
            self.open_or_create_directory_record(id).map(drop)
        } else {
            Ok(())
        }
    }

    /// Creates a record for each subdirectory of `id` that has none. Call it before changing the owner or mode of
    /// `id`: after a crash, a directory without a record gets its parent's owner and mode.
    pub(in crate::store) fn create_missing_subdirectory_records(&self, id: NodeId) -> Result<()> {
        let is_long =
            |dir: &Directory| dir.subdirs > 0 && dir.children.len() > limits::NODES_VISITED_PER_LOCK;
        if is_long(self.base.index.lock().dir(id)?) {
            require_blocking_allowed("a search of a large directory")?;
        }
        self.base
            .index
            .subdirectories(id)
            .into_iter()
            .try_for_each(|id| self.create_record_if_directory_lacks_one(id))
    }
}
