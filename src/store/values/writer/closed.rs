//! A staged value between its writer's close and its publication.

use std::sync::Arc;

use super::ValueWriter;
use super::staged::Staged;
use crate::error::Result;
use crate::format::layout::{CLOSED_SUFFIX, HELD_SUFFIX};
use crate::os::{RenameHow, Timespec};
use crate::store::base::index::NodeId;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::space::allocator::growth::StagedGrowth;
use crate::store::space::meter::tally::PutNeedingSpace;

impl ValueWriter {
    /// Gives a staged file's name the suffix that tells the next start what to do with it. The caller holds a lease.
    pub(super) fn mark_staged_file(&self, staged: &mut Staged, suffix: &str) -> Result<()> {
        if staged.name.ends_with(suffix) {
            return Ok(());
        }
        let plain = staged.name.trim_end_matches(CLOSED_SUFFIX).trim_end_matches(HELD_SUFFIX);
        let name = format!("{plain}{suffix}");
        let staging = self.base.disk.staging();
        let rename = || staging.rename(&staged.name, staging, &name, RenameHow::Replace);
        self.base.disk.spare_blocks().release_and_retry_if_disk_full(rename)?;
        self.base.writes.rename_staged(&staged.name, &name);
        staged.name = name;
        Ok(())
    }

    /// Notes that a closed value is still open, and may never be whole. Other puts get its reserved space back.
    pub(crate) fn note_closed_value_held(&self, staged: &mut Staged) -> Result<()> {
        staged.release_reserved_space();
        staged.state.set_accepted_bytes(0);
        if !staged.is_staged() || !staged.name.ends_with(CLOSED_SUFFIX) {
            return Ok(());
        }
        let tenant_epoch = Arc::clone(&staged.tenant_epoch);
        let _lease = tenant_epoch.fence.enter(tenant_epoch.epoch)?;
        self.mark_staged_file(staged, HELD_SUFFIX)
    }

    /// Refuses the growth of a staged value, if the quotas would then refuse its publication.
    pub(crate) fn require_room_to_publish(&self, id: NodeId, growth: StagedGrowth) -> Result<()> {
        let StagedGrowth { bytes: needed, uid } = growth;
        let index = self.base.index.lock();
        if index.has_space_grant_of_at_least(id, needed) {
            return Ok(());
        }
        // A value that was unlinked just now will not be published.
        let Ok(node) = index.get(id) else { return Ok(()) };
        let put = PutNeedingSpace { tenant: node.tenant, replaces: index.value_replaced_by_staged(id) };
        drop(index);
        // The record's attribute may take a block.
        let needed = needed.next_multiple_of(GRANT_BLOCK_BYTES) + GRANT_BLOCK_BYTES;
        if let Some(old) = put.replaces {
            self.quotas.check_pin_limit_for_growth(old, uid, needed)?;
        }
        self.allocator.require_put_could_fit(put, needed)
    }

    /// Whether the publication of a value that was `begun` then may have to sync, or to evict for its `unreserved_bytes`.
    pub(crate) fn may_publish_slowly(&self, begun: Timespec, unreserved_bytes: Option<u64>) -> bool {
        unreserved_bytes.is_some_and(|bytes| self.quotas.must_evict_for(bytes))
            || self.base.horizon.predicts_sync_before_publishing(begun)
    }
}
