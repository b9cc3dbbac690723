//! Tracks open files. An open file keeps its disk space after it is evicted, unlinked or replaced, so evicting it frees
//! nothing. That space is counted together with the space of files being written.

use std::sync::Arc;

use super::{Index, NodeId};
use crate::store::Store;

/// The index's bookkeeping for one open node.
#[derive(Debug, Default)]
pub(in crate::store) struct OpenCount {
    files: u32,
    /// Bytes that the node's file still takes after it was unlinked.
    nameless_bytes: u64,
}

impl Index {
    /// Returns whether the node's file is open, for reading or writing.
    pub(super) fn is_open(&self, id: NodeId) -> bool {
        !self.open.is_empty() && self.open.contains_key(&id)
    }

    /// Returns the bytes counted for a node that is unlinked but open. The count is updated when the node's last writer
    /// closes it.
    pub(in crate::store) fn nameless_bytes_of(&self, id: NodeId) -> u64 {
        self.open.get(&id).map_or(0, |opened| opened.nameless_bytes)
    }

    /// Sets the bytes counted for an unlinked node. Does nothing unless it is open.
    pub(in crate::store) fn set_nameless(&mut self, id: NodeId, bytes: u64) {
        if let Some(opened) = self.open.get_mut(&id) {
            self.nameless_bytes = self.nameless_bytes - opened.nameless_bytes + bytes;
            opened.nameless_bytes = bytes;
        }
    }

    fn close(&mut self, id: NodeId) {
        let Some(opened) = self.open.get_mut(&id) else { return };
        opened.files -= 1;
        if opened.files == 0 {
            self.set_nameless(id, 0);
            self.open.remove(&id);
        }
    }
}

/// Marks a node's file as open until the guard is dropped.
#[derive(Debug)]
pub struct OpenGuard {
    store: Arc<Store>,
    id: NodeId,
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.store.index.lock().close(self.id);
    }
}

impl Store {
    /// Counts a node's file as open until the returned guard is dropped.
    pub fn keep_open(self: &Arc<Self>, id: NodeId) -> OpenGuard {
        self.index.lock().open.entry(id).or_default().files += 1;
        OpenGuard { store: Arc::clone(self), id }
    }
}
