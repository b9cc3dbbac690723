//! Keeps used space equal to what the records occupy on the disk, and checks that it is.

use std::fs::File;
use std::time::{Duration, Instant};

use super::SpaceMeter;
use super::samples::WrittenFileSizeSample;
use crate::error::Result;
use crate::os::OpenFor;
use crate::os::{self, Attr, has_excess_blocks};
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::{Index, NodeId, ROOT};
use crate::store::base::threads::turn::Turn;
use crate::store::records::lookup::LockedKey;

/// How many extents fit into an ext4 inode. A file with more needs extra blocks for an extent tree, and those appear in
/// its block count only once the file is written back.
const MAX_EXTENTS_IN_EXT4_INODE: u64 = 4;

/// The result of comparing a node's counted bytes with its file.
pub(in crate::store) enum SizeRecountResult {
    /// No miscount was found: the sizes agree, the blocks of an ext4 extent tree explain the difference, or the node
    /// cannot be compared because it has no record or is being written.
    Agrees,
    Differs {
        counted_bytes: u64,
        disk_bytes: u64,
    },
    Missing,
}

impl Index {
    /// Whether a node has a record in the store that nobody is writing.
    fn has_record_without_writers(&self, id: NodeId) -> bool {
        let is_recorded = self.linked(id).is_ok_and(|node| {
            node.writers == 0
                && node.parent != ROOT.slot()
                && node.dir.as_ref().is_none_or(|dir| dir.recorded)
        });
        is_recorded && !self.is_attached(id) && !self.is_hidden_by_removal(id)
    }
}

impl SpaceMeter {
    /// Updates the counted size of a published value from its file.
    pub(in crate::store) fn recount(&self, id: NodeId, file: &File) -> Result<()> {
        let attr = os::stat(file).inspect_err(|_| self.base.index.lock().remeasure_later_after_error(id))?;
        self.recount_from_attr(id, &attr)
    }

    /// [`SpaceMeter::recount`] with attributes that the caller has just read.
    pub(in crate::store) fn recount_from_attr(&self, id: NodeId, attr: &Attr) -> Result<()> {
        let mut index = self.base.index.lock();
        let Ok(node) = index.linked(id) else { return Ok(()) };
        let tenant = node.tenant;
        index.set_record_blocks(id, attr.blocks)?;
        index.remeasure_later_if_overallocated(id, attr.size_bytes);
        if self.quotas.is_above_high_watermark(&index, tenant) {
            self.quotas.wake_background_eviction();
        }
        Ok(())
    }

    /// Subtracts from a value's counted size the blocks that its file has freed since `before`. Unlike a recount, this leaves
    /// the growth of an open edit uncounted. If the file cannot be measured, the edit's end corrects the size.
    pub(in crate::store) fn count_freed_blocks(&self, id: NodeId, file: &File, before: &Attr) {
        let freed = os::stat(file).map_or(0, |now| before.blocks.saturating_sub(now.blocks));
        if freed == 0 {
            return;
        }
        // A node that is no longer linked has no size to correct.
        _ = self.base.index.lock().lend_freed_blocks(id, freed);
    }

    /// Recounts a value that is edited in place, if its file has become smaller than its counted size.
    pub(in crate::store) fn count_shrinkage(&self, edit: &WrittenFileSizeSample) {
        let has_shrunk = edit.has_key && self.base.index.lock().counted_bytes(edit.node) > edit.growth.bytes;
        if has_shrunk && let Err(e) = self.recount(edit.node, &edit.file) {
            log::debug!("a value that has shrunk in place is counted later: {e}");
        }
    }

    /// Measures the values whose disk usage is due for a recheck, for one time slice. Returns the time until the next.
    pub(in crate::store) fn remeasure_due_values(&self, turn: Turn) -> Duration {
        let now = Instant::now();
        loop {
            let due = self.base.index.lock().recounts.take_due(now, 1);
            if due.is_empty() {
                break;
            }
            self.recount_each(due);
            if turn.is_over() {
                break;
            }
        }
        let next = self.base.index.lock().recounts.next_due_time();
        next.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()))
    }

    /// Recounts every value with a scheduled recount, due or not. Returns whether all could be measured.
    pub(in crate::store) fn remeasure_all_scheduled_value_sizes(&self) -> bool {
        let waiting = self.base.index.lock().recounts.scheduled_nodes();
        self.recount_each(waiting)
    }

    fn recount_each(&self, ids: Vec<NodeId>) -> bool {
        let mut are_measured = true;
        for id in ids {
            if let Err(e) = self.recount_record(id) {
                log::debug!("cannot measure a value now; it is recounted later: {e}");
                are_measured = false;
            }
        }
        are_measured
    }

    /// Sets a node's counted size to that of its record on the disk, and returns how the two compared.
    pub(in crate::store) fn recount_record(&self, id: NodeId) -> Result<SizeRecountResult> {
        if !self.base.index.lock().has_record_without_writers(id) {
            return Ok(SizeRecountResult::Agrees);
        }
        let Some(locked) = self.records.lock_key(id)? else { return Ok(SizeRecountResult::Agrees) };
        let LockedKey { tenant_epoch, place, .. } = &locked;
        let file = tenant_epoch
            .dir
            .open_file(place.current_location_during_rename(tenant_epoch).path(), OpenFor::Read)?;
        let attr = file.map(os::stat).transpose()?;
        let mut index = self.base.index.lock();
        if !index.has_record_without_writers(id) {
            return Ok(SizeRecountResult::Agrees);
        }
        let Some(attr) = attr else { return Ok(SizeRecountResult::Missing) };
        let counted_bytes = index.counted_bytes(id);
        let was_waiting = index.recounts.contains(id);
        index.set_record_blocks(id, attr.blocks)?;
        let disk_bytes = index.counted_bytes(id);
        if !has_excess_blocks(attr.blocks, attr.size_bytes) {
            index.recounts.forget(id);
        }
        let has_extent_tree = counted_bytes > MAX_EXTENTS_IN_EXT4_INODE * GRANT_BLOCK_BYTES;
        let tree_bytes = if has_extent_tree { GRANT_BLOCK_BYTES + counted_bytes / 256 } else { 0 };
        let agrees = was_waiting || counted_bytes.abs_diff(disk_bytes) <= tree_bytes;
        Ok(if agrees {
            SizeRecountResult::Agrees
        } else {
            SizeRecountResult::Differs { counted_bytes, disk_bytes }
        })
    }
}
