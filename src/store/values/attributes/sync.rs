//! fsync of a published value.

use std::fs::File;

use super::AttributeWriter;
use crate::at_once::require_blocking_allowed;
use crate::error::{Kind, Result};
use crate::format::record::Record;
use crate::os;
use crate::store::NodeId;
use crate::store::base::disk::horizon::is_marked_synced;

/// What a sync makes durable: `Data` for fdatasync, and `All` for fsync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SyncScope {
    Data,
    All,
}

impl AttributeWriter {
    /// Writes a published value's data to the disk, so that a start after a power loss can trust it. Returns whether its
    /// record must be flagged as synced for that.
    pub(super) fn write_out_value(&self, id: NodeId, file: &File) -> Result<bool> {
        require_blocking_allowed("a sync")?;
        self.base.horizon.sync_record_or_mark_damaged(id.0, file, |file| os::write_out(file))?;
        if !self.base.root.notes_syncs && !self.base.horizon.was_created_before_last_sync(file) {
            self.base.horizon.sync_filesystem_and_save_time()?;
        }
        Ok(self.base.root.notes_syncs)
    }

    /// Syncs a published value. It then survives a power loss, and the next start trusts it.
    pub(crate) fn sync_value(&self, id: NodeId, file: &File, scope: SyncScope) -> Result<()> {
        if self.base.disk.syncs_every_change() || self.base.horizon.was_created_before_last_sync(file) {
            let sync = |file: &File| match scope {
                SyncScope::Data => os::sync_data(file),
                SyncScope::All => os::sync_file(file),
            };
            return self.base.horizon.sync_record_or_mark_damaged(id.0, file, sync);
        }
        if !self.base.root.notes_syncs || self.records.is_attached(id) {
            return self
                .base
                .horizon
                .sync_record_or_mark_damaged(id.0, file, |file| os::sync_file(file))
                .and_then(|()| self.base.horizon.sync_filesystem_and_save_time());
        }
        if !is_marked_synced(file)? {
            self.base.horizon.sync_record_or_mark_damaged(id.0, file, |file| os::write_out(file))?;
            let note = |file: &File, record| {
                self.base.disk.update_record_xattr(file, &Record { synced: true, ..record })
            };
            match self.change_value_record_under_lock(id, "a directory has no value", note) {
                // The value was unlinked meanwhile, so it need not survive.
                Err(e) if e.kind() == Kind::NotFound => {}
                noted => noted?,
            }
        }
        // This sync also makes the record's `synced` flag durable, and the rename that published the record if that
        // was recent.
        self.base.horizon.sync_record_or_mark_damaged(id.0, file, |file| os::sync_file(file))
    }
}
