//! At a start, acts on the stored time of the last sync: values written after it may have been lost in a power loss.
//!
//! # Power loss (docs/reference/operations.md)
//!
//! After an unclean stop, fencefs assumes a power loss if the machine has rebooted, the disk was attached again, or its ext4
//! or XFS filesystem was mounted again.
//! The log and `last_error` in the status say how many values it has then deleted.

use std::fs::File;

use super::Recovery;
use crate::error::Result;
use crate::format::record::Record;
use crate::key::RecordKind;
use crate::store::base::disk::record_attribute::read_record_attribute;

/// Returns whether this record is safe to keep even if a power loss may have left it partly written: either its
/// checksum would reveal the damage, or it is a directory and has no content.
pub(super) fn is_safe_to_keep_after_power_loss(record: &Record) -> bool {
    record.kind == RecordKind::Directory || record.checksum.is_some()
}

impl Recovery {
    /// After recovery, stores the last sync's time, and reports the values lost to a power loss or a write error.
    pub(in crate::store) fn save_sync_time_and_report_losses(&self) -> Result<()> {
        self.base.horizon.write_initial_sync_time(self.base.run_state.was_last_stop_unclean())?;
        let lost = self.base.disk.health().status().lost_values;
        if lost > 0 {
            let cause = if self.base.horizon.started_after_power_loss()
                && !self.base.horizon.started_after_write_error()
            {
                "the disk went offline uncleanly, perhaps in a power loss"
            } else {
                "the disk failed to write"
            };
            let message =
                format!("{cause}: {lost} recently written values may have been incomplete and were deleted");
            log::warn!("{message}");
            self.base.errors.note_error(message);
        }
        Ok(())
    }

    /// Keeps the scan from rejecting a record whose length a power loss has left inconsistent. An in-place edit changes
    /// both the file and the length in its attribute, and only one of the two may have reached the disk. The scan calls
    /// this for a record whose lengths differ. After a power loss, one without a checksum, or of a plain tenant, is
    /// flagged as being edited.
    pub(in crate::store) fn mark_edited_after_power_loss(&self, file: &File, is_plain: bool) -> Result<()> {
        if !self.base.horizon.started_after_power_loss() {
            return Ok(());
        }
        let packed = read_record_attribute(file)?;
        let Some(Ok(mut record)) = packed.as_deref().map(Record::decode) else { return Ok(()) };
        if record.checksum.is_some() && !is_plain {
            return Ok(());
        }
        // The scan then takes the length from the file, as after any interrupted edit.
        record.editing = true;
        self.base.disk.update_record_xattr(file, &record)
    }
}
