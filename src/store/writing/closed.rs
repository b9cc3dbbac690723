//! A staged value between its writer's close and its publication.

use std::fs::File;

use super::ValueWriter;
use super::staged::Staged;
use crate::error::Result;
use crate::format::layout::{CLOSED_SUFFIX, HELD_SUFFIX};
use crate::os::{self, Attr, RenameHow};
use crate::store::epoch::home::TenantEpoch;
use crate::store::index::NodeId;
use crate::store::index::grants::GRANT_BLOCK_BYTES;

impl ValueWriter {
    /// Gives a staged file's name the suffix that tells the next start what to do with it. The caller holds a lease.
    pub(super) fn mark_staged_file(&self, staged: &mut Staged, suffix: &str) -> Result<()> {
        if staged.name.ends_with(suffix) {
            return Ok(());
        }
        let plain = staged.name.trim_end_matches(CLOSED_SUFFIX).trim_end_matches(HELD_SUFFIX);
        let name = format!("{plain}{suffix}");
        let staging = self.disk.staging();
        let rename = || staging.rename(&staged.name, staging, &name, RenameHow::Replace);
        self.disk.spare_blocks().release_and_retry_if_disk_full(rename)?;
        self.writes.rename_staged(&staged.name, &name);
        staged.name = name;
        Ok(())
    }

    /// Notes that a closed value is still open, and may never be whole. Other puts get its reserved space back.
    pub(crate) fn note_closed_value_held(&self, staged: &mut Staged) -> Result<()> {
        staged.release_reserved_space();
        if !staged.is_staged() || !staged.name.ends_with(CLOSED_SUFFIX) {
            return Ok(());
        }
        let tenant_epoch = std::sync::Arc::clone(&staged.tenant_epoch);
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        self.mark_staged_file(staged, HELD_SUFFIX)
    }

    /// Refuses a write of `bytes` at `offset` to a staged value, if it could then not replace its key's current value.
    pub(crate) fn require_room_for_overwrite(
        &self,
        tenant_epoch: &TenantEpoch,
        id: NodeId,
        file: &File,
        offset: u64,
        bytes: u64,
    ) -> Result<()> {
        let Some(old) = self.index.lock().value_replaced_by_staged(id) else { return Ok(()) };
        let attr = os::stat(file)?;
        let size_bytes = offset.saturating_add(bytes).max(attr.size_bytes);
        let needed = attr.allocated_bytes().saturating_add(bytes).min(size_bytes);
        if needed <= attr.allocated_bytes() {
            return Ok(());
        }
        // The record's attribute may take a block.
        let needed = needed.next_multiple_of(GRANT_BLOCK_BYTES) + GRANT_BLOCK_BYTES;
        self.quotas.check_pin_limit_for_growth(old, attr.uid, needed)?;
        let grown = Attr { size_bytes, blocks: needed / 512, ..attr };
        self.error_if_value_cannot_fit(tenant_epoch, id, &grown, Some(old)).map_or(Ok(()), Err)
    }
}
