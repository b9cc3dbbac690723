//! FORGET: the kernel gives back its references to inodes.

use std::sync::Arc;

use fuser::{Forget, INodeNo};

use super::inodes::incarnation::REST;
use super::{Fs, Inode};
use crate::store::NodeId;

/// The largest BATCH_FORGET that an event loop handles itself. When the kernel drops its cache, one can have a million nodes.
const FORGOTTEN_INLINE: usize = 4096;

impl Fs {
    /// FORGET.
    pub(super) fn forget(&self, ino: INodeNo, n: u64) {
        if ino.0 == REST {
            return self.gate.rest();
        }
        if !self.inodes.inherited().is_pending(ino.0)
            && let Inode::Node(id) = self.inodes.inode(ino)
            && id != self.inodes.top()
        {
            self.release_node(id, n);
        }
    }

    /// Gives back references to a node that the kernel had, or was about to get. With the last one, every table of the
    /// mount loses its row for the node.
    pub(super) fn release_node(&self, id: NodeId, references: u64) {
        self.inodes.release(id, references);
        self.cache.note_released(id);
    }

    pub(super) fn forget_all(self: &Arc<Self>, nodes: &[Forget]) {
        let nodes: Vec<_> = nodes.iter().map(|node| (node.ino(), node.nlookup())).collect();
        let is_short = nodes.len() <= FORGOTTEN_INLINE;
        let fs = Arc::clone(self);
        let forget = move || nodes.into_iter().for_each(|(ino, references)| fs.forget(ino, references));
        if is_short { forget() } else { self.workers.run(forget) }
    }
}
