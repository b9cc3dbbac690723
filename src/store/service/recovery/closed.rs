//! Finishes the values that their writers had closed when the last daemon died, so that no old value outlives such a close.

use super::Recovery;
use crate::error::Result;
use crate::format::layout::{CLOSED_SUFFIX, is_closed_or_held};
use crate::os::OpenFor;
use crate::os::{self, RenameHow};
use crate::store::base::disk::record_attribute::record_of;
use crate::store::record_file::RecordPath;

impl Recovery {
    /// Makes the staged file `name` its key's record if it was closed. If it was also written or held after that close, it
    /// may be half a value, and the key becomes a miss unless it must be kept. The scan then finds the result.
    pub(super) fn finish_closed_value(&self, name: &[u8]) -> Result<()> {
        let is_closed = name.ends_with(CLOSED_SUFFIX.as_bytes());
        if !self.base.run_state.was_last_stop_unclean() || !is_closed_or_held(name) {
            return Ok(());
        }
        stall!("recover.closed");
        let Some(file) = self.base.disk.staging().open_file(name, OpenFor::Read)? else { return Ok(()) };
        let Some(record) = record_of(&file) else { return Ok(()) };
        let current = self.base.tenant_epoch(&record.tenant).ok();
        let Some(tenant_epoch) = current.filter(|current| current.epoch == record.epoch) else {
            return Ok(());
        };
        let place = RecordPath::new(&tenant_epoch, record.key, record.kind);
        let shard = || self.records.ensure_shard(&tenant_epoch, place.digest);
        let shard = self.base.disk.spare_blocks().release_and_retry_if_disk_full(shard)?;
        let file_name = place.digest.to_string();
        if is_closed && record.payload_bytes == os::stat(&file)?.size_bytes {
            let rename = || self.base.disk.staging().rename(name, &shard, &file_name, RenameHow::Replace);
            self.base.disk.spare_blocks().release_and_retry_if_disk_full(rename)?;
        } else if !record.pinned && !self.base.index.lock().tenant(tenant_epoch.number).never_evicts() {
            shard.unlink(&file_name)?;
        }
        shard.sync()
    }
}
