//! Deletes a record that a write error of the disk may have damaged.

use super::Records;
use crate::at_once::require_blocking_allowed;
use crate::error::Result;
use crate::os::OpenFor;
use crate::store::base::disk::record_file::RecordLookup;
use crate::store::base::index::{Index, NodeId};

/// Why a value is quarantined after a write error. Pinned values and those of tenants that never evict may be the only
/// copy of their data, so they are not deleted.
pub(in crate::store) const WRITE_ERROR_QUARANTINE_REASON: &str =
    "a write error of the disk may have damaged it";

impl Records {
    /// Deletes a value if a write error may have damaged it. The caller must not hold the key's lock.
    pub(in crate::store) fn drop_if_damaged_by_write_error(&self, id: NodeId) -> Result<()> {
        require_blocking_allowed("deleting a damaged value")?;
        let Ok(tenant_epoch) = self.base.tenant_epoch_of(id) else { return Ok(()) };
        let is_gone = |index: &Index| index.linked(id).is_err() || index.is_hidden_by_removal(id);
        let _lease = match tenant_epoch.fence.enter(tenant_epoch.epoch) {
            // A removal deletes the value anyway.
            Err(_) if is_gone(&self.base.index.lock()) => return Ok(()),
            lease => lease?,
        };
        let Some(locked) = self.lock_key(id)?.filter(|_| self.has_record_in_store(Some(id))) else {
            return Ok(());
        };
        let RecordLookup::Record(file, attr, record) =
            self.open_record(&tenant_epoch, &locked.place, OpenFor::Read)?
        else {
            return Ok(());
        };
        if !self.base.horizon.check_for_writeback_damage(id.0, &file, &attr)? {
            return Ok(());
        }
        let outcome = if record.pinned || self.base.index.lock().is_never_evicted(id) {
            self.retire_old_value(&tenant_epoch, &locked.place.key)?;
            self.delete_rename_leftover_record(&tenant_epoch, &locked.place)?;
            self.quarantine_key(&tenant_epoch, &locked.place, WRITE_ERROR_QUARANTINE_REASON)?;
            Ok(())
        } else {
            self.delete_all_copies(&locked)?.outcome.map(drop)
        };
        self.unlink_node_of_missing_record(id);
        self.base.disk.health().forget_damaged(id.0);
        self.base.disk.health().count_lost_value();
        outcome
    }
}
