//! `LookupCounter` counts the kernel's references to nodes.
//! The counts are in the store's index. It calls no other component.
//!
//! The kernel gives its references back with FORGET.

use std::sync::Arc;

use fuser::{Forget, INodeNo};

use crate::error::Result;
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::inodes::incarnation::FAKE_INODE_THAT_PAUSES_EVENT_LOOP;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::takeover::gate::HandOverGate;
use crate::store::NodeId;
use crate::store::tree::KeyTree;
use crate::workers::Workers;

/// The largest BATCH_FORGET that an event loop handles itself. One can have a million nodes if the kernel drops its cache.
const MAX_EVENT_LOOP_BATCH_FORGET: usize = 4096;

/// Raises a node's lookup count for each reply that names the node, and lowers it at FORGET.
pub(super) struct LookupCounter {
    gate: Arc<HandOverGate>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<InodeNumberMap>,
    tree: Arc<KeyTree>,
}

impl LookupCounter {
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        inodes: &Arc<InodeNumberMap>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        gate: &Arc<HandOverGate>,
    ) -> Arc<Self> {
        Arc::new(LookupCounter {
            gate: Arc::clone(gate),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            tree: Arc::clone(&store.tree),
        })
    }

    pub(super) fn forget(&self, ino: INodeNo, n: u64) {
        if ino.0 == FAKE_INODE_THAT_PAUSES_EVENT_LOOP {
            return self.gate.pause_event_loop();
        }
        if !self.inodes.inherited().is_unresolved(ino.0)
            && let NodeOrVirtualInode::Node(id) = self.inodes.classify_number(ino)
            && id != self.inodes.mount_root_node()
        {
            self.lower_count_and_clean_up(id, n);
        }
    }

    /// Gives back references to a node that the kernel had, or was about to get. With the last one, every table of the
    /// mount loses its row for the node.
    pub(super) fn lower_count_and_clean_up(&self, id: NodeId, references: u64) {
        self.inodes.lower_lookup_count(id, references);
        self.cache.drop_state_if_inode_forgotten(id);
    }

    pub(super) fn forget_all(self: &Arc<Self>, nodes: &[Forget]) {
        let nodes: Vec<_> = nodes.iter().map(|node| (node.ino(), node.nlookup())).collect();
        let is_short = nodes.len() <= MAX_EVENT_LOOP_BATCH_FORGET;
        let counter = Arc::clone(self);
        let forget = move || nodes.into_iter().for_each(|(ino, references)| counter.forget(ino, references));
        if is_short { forget() } else { self.workers.run(forget) }
    }

    /// Raises a node's lookup count and runs `answer`. An error lowers the count again, since no FORGET will come.
    pub(super) fn with_raised_count<T>(&self, id: NodeId, answer: impl FnOnce() -> Result<T>) -> Result<T> {
        self.tree.add_reference(id)?;
        self.inodes.journal_inode_for_kernel(id);
        answer().inspect_err(|_| self.lower_count_and_clean_up(id, 1))
    }
}
