//! Events: the store's notifications to the mount of changes that no request caused, and the entries of `.fencefs/events`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use crate::key::{Key, Tenant};
use crate::os::Attr;
use crate::scope::{Generation, Scope};
use crate::store::base::counting::counters::Reason;
use crate::store::base::index::{Index, NodeId};
use crate::sync::Mutex;

/// A change in the store that the mount did not request, and that may outdate the kernel's caches.
#[derive(Debug)]
pub enum Event {
    /// The entry `name` of `parent` is gone (evicted, or its record vanished).
    Gone {
        /// The directory of the entry.
        parent: NodeId,
        /// The entry's name.
        name: Box<[u8]>,
        /// The node that the entry named.
        node: NodeId,
    },
    /// A removal has emptied the directories of these tenants. The subscriber must invalidate its caches of the
    /// listed nodes and then drop `forgotten`, which the removal waits for.
    Emptied {
        /// The tenants' directories, which stay, with their names in the root.
        directories: Vec<(NodeId, Tenant)>,
        /// The removed nodes that still have references.
        known: Vec<NodeId>,
        /// The subscriber drops this once it has invalidated its caches.
        forgotten: mpsc::Sender<()>,
    },
    /// The mount must invalidate the kernel's cached entry for a name: either a key will now expire before that entry times
    /// out, or an idle empty directory is to be deleted.
    Ages {
        /// The directory of the entry.
        parent: NodeId,
        /// The entry's name.
        name: Box<[u8]>,
        /// The node that the entry names.
        node: NodeId,
    },
    /// A tenant accepts changes again, as after a removal, so calls that failed with [`crate::error::Kind::Busy`] can be retried.
    Opened,
}

/// An event for the readers of `.fencefs/events`.
#[derive(Debug)]
pub(crate) enum EventsFileEntry {
    /// A key was evicted, or expired.
    Evicted(EvictedKeyEvent),
    /// A removal was accepted.
    Removed(Scope, Generation),
    /// Ends the stream for every current reader of `.fencefs/events`.
    End,
}

/// A key that was evicted or expired.
#[derive(Debug)]
pub(crate) struct EvictedKeyEvent {
    pub(crate) node: NodeId,
    pub(crate) tenant: Tenant,
    pub(crate) key: Key,
    pub(crate) reason: Reason,
    /// The key's directory and its ancestors up to the tenant's, with their mode and owner at the eviction.
    pub(crate) directories: Vec<(NodeId, Attr)>,
}

/// A callback that receives the events for `.fencefs/events`. It must not block.
pub(crate) type EventsFileSink = Box<dyn Fn(EventsFileEntry) + Send>;

/// The channels through which the store sends events to the mount.
#[derive(Default)]
pub(crate) struct StoreEventChannels {
    subscriber: Mutex<Option<mpsc::Sender<Event>>>,
    feed: Mutex<Option<EventsFileSink>>,
    /// Whether `feed` is set. While nobody reads `.fencefs/events`, an eviction only loads this flag and takes no lock.
    has_feed: AtomicBool,
}

impl StoreEventChannels {
    pub(crate) fn subscribe(&self) -> mpsc::Receiver<Event> {
        let (sender, receiver) = mpsc::channel();
        *self.subscriber.lock() = Some(sender);
        receiver
    }

    pub(in crate::store) fn send(&self, event: Event) {
        if let Some(subscriber) = &*self.subscriber.lock()
            && subscriber.send(event).is_err()
        {
            log::debug!("a store event was dropped: the mount no longer listens");
        }
    }

    pub(in crate::store) fn send_entry_gone(&self, parent: NodeId, name: &[u8], node: NodeId) {
        self.send(Event::Gone { parent, name: name.into(), node });
    }

    /// Builds the entry of `.fencefs/events` for the eviction of a node, to pass to
    /// [`StoreEventChannels::publish_to_events_file`]. Call it while the node is still linked. `None` if nobody reads that
    /// file.
    pub(in crate::store) fn build_eviction_event(
        &self,
        index: &Index,
        node: NodeId,
        reason: Reason,
    ) -> Option<EventsFileEntry> {
        if !self.has_feed.load(Ordering::Relaxed) {
            return None;
        }
        let tenant = index.tenant_of(node).ok()?;
        let mut at = node;
        let mut directories = Vec::new();
        while at != tenant.node {
            let parent = index.parent_of(index.get(at).ok()?);
            // Keys without a path are listed in `by-key`, under the permissions of the tenant's directory.
            at = if parent == tenant.pathless { tenant.node } else { parent };
            let dir = &index.dir(at).ok()?.attr;
            directories.push((at, Attr { mode: dir.mode, uid: dir.uid, gid: dir.gid, ..Attr::default() }));
        }
        let tenant = tenant.tenant_epoch.tenant.clone();
        let key = index.key_of(node.slot()).ok()?;
        Some(EventsFileEntry::Evicted(EvictedKeyEvent { node, tenant, key, reason, directories }))
    }

    pub(in crate::store) fn publish_to_events_file(&self, event: Option<EventsFileEntry>) {
        if let Some(event) = event
            && let Some(feed) = &*self.feed.lock()
        {
            feed(event);
        }
    }

    /// Sets the callback that receives the events for `.fencefs/events`; `None` stops them.
    pub(crate) fn set_events_file_sink(&self, sink: Option<EventsFileSink>) {
        let mut feed = self.feed.lock();
        self.has_feed.store(sink.is_some(), Ordering::Relaxed);
        *feed = sink;
    }

    /// Passes an event to the readers of `.fencefs/events`, if there are any.
    pub(crate) fn publish_event(&self, event: EventsFileEntry) {
        self.publish_to_events_file(Some(event));
    }
}
