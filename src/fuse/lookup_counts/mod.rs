//! `LookupCounter` counts the kernel's references to nodes.
//! The counts are in the store's index. It calls no other component.
//!
//! The kernel gives its references back with FORGET.

use std::sync::Arc;

use fuser::{Forget, INodeNo};

use crate::error::Result;
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::inodes::incarnation::FAKE_INODE_THAT_PAUSES_EVENT_LOOP;
use crate::fuse::shared::Shared;
use crate::store::NodeId;
use crate::store::Store;

/// The largest BATCH_FORGET that an event loop handles itself. One can have a million nodes if the kernel drops its cache.
const MAX_EVENT_LOOP_BATCH_FORGET: usize = 4096;

/// Raises a node's lookup count for each reply that names the node, and lowers it at FORGET.
pub(super) struct LookupCounter {
    shared: Arc<Shared>,
    store: Arc<Store>,
}

impl LookupCounter {
    pub(super) fn new(store: &Arc<Store>, shared: &Arc<Shared>) -> Arc<Self> {
        Arc::new(LookupCounter { shared: Arc::clone(shared), store: Arc::clone(store) })
    }

    pub(super) fn forget(&self, ino: INodeNo, n: u64) {
        if ino.0 == FAKE_INODE_THAT_PAUSES_EVENT_LOOP {
            return self.shared.gate.pause_event_loop();
        }
        if !self.shared.inodes.inherited().is_unresolved(ino.0)
            && let NodeOrVirtualInode::Node(id) = self.shared.inodes.classify_number(ino)
            && id != self.shared.inodes.mount_root_node()
        {
            self.lower_count_and_clean_up(id, n);
        }
    }

    /// Gives back references to a node that the kernel had, or was about to get. With the last one, every table of the
    /// mount loses its row for the node.
    pub(super) fn lower_count_and_clean_up(&self, id: NodeId, references: u64) {
        self.shared.inodes.lower_lookup_count(id, references);
        self.shared.cache.drop_state_if_inode_forgotten(id);
    }

    pub(super) fn forget_all(self: &Arc<Self>, nodes: &[Forget]) {
        let nodes: Vec<_> = nodes.iter().map(|node| (node.ino(), node.nlookup())).collect();
        let is_short = nodes.len() <= MAX_EVENT_LOOP_BATCH_FORGET;
        let counter = Arc::clone(self);
        let forget = move || nodes.into_iter().for_each(|(ino, references)| counter.forget(ino, references));
        if is_short { forget() } else { self.shared.workers.run(forget) }
    }

    /// Raises a node's lookup count and runs `answer`. An error lowers the count again, since no FORGET will come.
    pub(super) fn with_raised_count<T>(&self, id: NodeId, answer: impl FnOnce() -> Result<T>) -> Result<T> {
        self.store.tree.add_reference(id)?;
        self.shared.inodes.journal_inode_for_kernel(id);
        answer().inspect_err(|_| self.lower_count_and_clean_up(id, 1))
    }
}
