//! Keeps synced values trusted after the clock was set back.
//!
//! Such a value's creation time lies in the future, so it looks like a value that is written later and not synced yet. So
//! each such value gets the `synced` flag in its record, before the last sync's time is moved back to the present.
//!
//! In a store of format 1, the slow puts last until the clock has caught up.
//!
//! # A clock that is set back (docs/reference/operations.md)
//!
//! What was synced stays safe from a [power loss](../operators.md#power-loss) if the clock is set back.
//! Puts are then slower for a while, since each is synced.

use std::fs::File;

use super::DiskCheck;
use crate::error::{Error, Kind, Result};
use crate::format::record::Record;
use crate::os::{self, Timespec};
use crate::store::NodeId;
use crate::store::base::index::NodeState;

impl DiskCheck {
    /// Returns whether the clock was set back behind the last sync's time, and that time can be corrected now.
    pub(in crate::store) fn is_last_sync_time_in_future(&self) -> bool {
        self.base.root.notes_syncs
            && self.base.horizon.is_last_sync_time_in_future()
            && !self.base.disk.is_disk_failed()
    }

    /// Moves the time before which values count as durable back to the present. Opens every value, while requests go on.
    pub(in crate::store) fn correct_future_sync_time(&self) -> Result<()> {
        self.base.horizon.reset_future_sync_time_to_now(|now| {
            for id in
                self.base.index.nodes_where(|node| node.state == NodeState::Linked && node.dir.is_none())
            {
                if self.remover.are_long_walks_told_to_stop() {
                    return Err(Error::new(Kind::Busy, "the store is being closed"));
                }
                self.base.disk.health().set_last_check_time_to_now();
                match self.mark_synced_if_born_after(id, now) {
                    // The value is gone.
                    Err(e) if matches!(e.kind(), Kind::NotFound | Kind::Stale) => {}
                    flagged => flagged?,
                }
            }
            Ok(())
        })
    }

    fn mark_synced_if_born_after(&self, id: NodeId, now: Timespec) -> Result<()> {
        if self.records.is_attached(id) || self.tree.is_hidden_by_removal(id) {
            return Ok(());
        }
        self.attributes.change_value_record_under_lock(
            id,
            "a directory has no value",
            |file: &File, record| {
                let born = os::born(file)?;
                if record.synced || born < now || !self.base.horizon.is_before_last_sync(born) {
                    return Ok(());
                }
                self.base.disk.update_record_xattr(file, &Record { synced: true, ..record })
            },
        )
    }
}
