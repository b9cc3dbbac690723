//! Events: how the store tells the mount of changes that no request asked for.

use std::sync::mpsc;

use super::index::NodeId;
use crate::key::Tenant;
use crate::sync::Mutex;

/// Something that happened below whoever caches the namespace, and that it did not ask for.
#[derive(Debug)]
pub enum Event {
    /// The entry `name` of `parent` is gone (evicted, or its record vanished).
    Gone {
        /// The directory.
        parent: NodeId,
        /// The entry.
        name: Box<[u8]>,
        /// The node that it was.
        node: NodeId,
    },
    /// A removal took everything below the directories of tenants. It goes on when `forgotten` is dropped: by then nobody may
    /// believe any more that one of the nodes exists.
    Emptied {
        /// The tenants' directories, which stay, with their names in the root.
        directories: Vec<(NodeId, Tenant)>,
        /// The nodes below them that somebody still refers to.
        known: Vec<NodeId>,
        /// Dropped when all is forgotten.
        forgotten: mpsc::Sender<()>,
    },
    /// A key lives for a shorter time than was said: whoever remembers it asks again.
    Ages {
        /// The directory.
        parent: NodeId,
        /// The entry.
        name: Box<[u8]>,
        /// The node that it is.
        node: NodeId,
    },
    /// A fence opened: whoever was refused with [`crate::Kind::Busy`] may come back.
    Opened,
}

/// The channel to the one subscriber.
#[derive(Default)]
pub(super) struct Events(Mutex<Option<mpsc::Sender<Event>>>);

impl Events {
    pub(super) fn subscribe(&self) -> mpsc::Receiver<Event> {
        let (sender, receiver) = mpsc::channel();
        *self.0.lock() = Some(sender);
        receiver
    }

    pub(super) fn send(&self, event: Event) {
        if let Some(subscriber) = &*self.0.lock()
            && subscriber.send(event).is_err()
        {
            log::debug!("nobody caches the namespace any more");
        }
    }

    pub(super) fn gone(&self, parent: NodeId, name: &[u8], node: NodeId) {
        self.send(Event::Gone { parent, name: name.into(), node });
    }
}
