//! Finds the inode that an open with O_TRUNC must use to share the file locks of its name.
//!
//! The kernel keeps locks by inode, and an overwrite would usually get a new one. A lock may follow its open at any time, so
//! the writers of a short file share one inode in any case. For other files the daemon looks for a lock.

use std::sync::Arc;

use super::FileOpener;
use super::handles::OpenRequest;
use crate::error::Result;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::table::OpenInode;
use crate::fuse::writes::rules;
use crate::fuse::writes::state::{FirstOpenIntent, WriteState, WrittenInode};
use crate::store::NodeId;

impl FileOpener {
    /// Whether O_TRUNC empties a published file in place, because it is locked and no other thread is replacing it. Such a
    /// file is not evicted while it is open.
    pub(super) fn is_locked_in_place(&self, op: OpenRequest, open: &OpenInode) -> Result<bool> {
        let is_own =
            |writing: &Arc<PendingWrite>| writing.state(|write| write.is_written_by_thread(op.who.tid));
        let is_candidate = self.store.node(open.node).is_named
            && self.view.staged_writes_through_inode(open.node).iter().all(is_own);
        Ok(is_candidate
            && self.shared.cache.is_locked(open.node)?
            && self.publisher.protect_from_eviction(open))
    }

    /// Whether O_TRUNC empties a staged file in place, because it is locked and is not another thread's put.
    pub(super) fn is_staged_lock_file(&self, op: OpenRequest, open: &OpenInode) -> Result<bool> {
        let is_candidate = |write: &WriteState| {
            write.intent != FirstOpenIntent::Lock
                && (!write.is_truncating || write.is_written_by_thread(op.who.tid))
        };
        Ok(open.staged_write().is_some_and(|writing| writing.state(is_candidate))
            && self.shared.cache.is_locked(open.node)?)
    }

    /// The inode of another writer of the key of `old`, if the caller's overwrite must share it.
    pub(super) fn inode_of_writer_with_locks(
        &self,
        op: OpenRequest,
        old: NodeId,
        old_bytes: u64,
    ) -> Result<Option<Arc<OpenInode>>> {
        for writing in self.open_writes_of_key(old) {
            let id = match writing.state(|write| write.inode) {
                WrittenInode::Shared { old } => old,
                WrittenInode::Own { .. } | WrittenInode::Created { .. } => writing.node,
            };
            let Some(open) = self.shared.opens.open_inode_of(id) else { continue };
            let most_bytes = rules::most_bytes_on_shared_inode(op.flags);
            let is_short = old_bytes <= rules::MAX_PID_FILE_BYTES
                && writing.is_no_longer_than(most_bytes)
                && self.view.stat_open_value(&open)?.size_bytes <= most_bytes;
            if is_short || self.shared.cache.is_locked(id)? {
                return Ok(Some(open));
            }
        }
        Ok(None)
    }

    /// The staged values of the key of `id` that somebody has open.
    pub(super) fn open_writes_of_key(&self, id: NodeId) -> Vec<Arc<PendingWrite>> {
        let mut writes = self.view.writes_under_name_of(id);
        writes.retain(|writing| writing.state(WriteState::is_open));
        writes
    }
}
