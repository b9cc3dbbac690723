//! Events: how the store tells the mount of changes that no request asked for, and what it reports to the feed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use super::counters::Reason;
use crate::key::{Key, Tenant};
use crate::os::Attr;
use crate::scope::{Generation, Scope};
use crate::store::Store;
use crate::store::index::{Index, NodeId};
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

/// What readers of `.fencefs/events` are told.
#[derive(Debug)]
pub(crate) enum FeedEvent {
    /// A key was evicted, or expired.
    Evicted(Eviction),
    /// A removal was accepted.
    Removed(Scope, Generation),
    /// Every open feed ends.
    End,
}

/// A key that was evicted or expired.
#[derive(Debug)]
pub(crate) struct Eviction {
    pub(crate) node: NodeId,
    pub(crate) tenant: Tenant,
    pub(crate) key: Key,
    pub(crate) reason: Reason,
    /// The directory that listed it and those above, up to the tenant's, with the mode and owner they had then.
    pub(crate) directories: Vec<(NodeId, Attr)>,
}

/// Receives the feed. It must not block.
pub(crate) type FeedSink = Box<dyn Fn(FeedEvent) + Send>;

/// The channels to the mount.
#[derive(Default)]
pub(in crate::store) struct Events {
    subscriber: Mutex<Option<mpsc::Sender<Event>>>,
    feed: Mutex<Option<FeedSink>>,
    /// Whether `feed` is set: without a reader an eviction pays only for this load.
    has_feed: AtomicBool,
}

impl Events {
    pub(in crate::store) fn subscribe(&self) -> mpsc::Receiver<Event> {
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

    pub(in crate::store) fn gone(&self, parent: NodeId, name: &[u8], node: NodeId) {
        self.send(Event::Gone { parent, name: name.into(), node });
    }

    /// Describes the eviction of a node that is still linked, for [`Events::publish`]; `None` without a reader.
    pub(in crate::store) fn eviction(
        &self,
        index: &Index,
        node: NodeId,
        reason: Reason,
    ) -> Option<FeedEvent> {
        if !self.has_feed.load(Ordering::Relaxed) {
            return None;
        }
        let tenant = index.tenant_of(node).ok()?;
        let (mut at, mut directories) = (node, Vec::new());
        while at != tenant.node {
            let parent = index.parent_of(index.get(at).ok()?);
            // Keys without a path are listed in `by-key`, under the permissions of the tenant's directory.
            at = if parent == tenant.unspelled { tenant.node } else { parent };
            let dir = &index.dir(at).ok()?.attr;
            directories.push((at, Attr { mode: dir.mode, uid: dir.uid, gid: dir.gid, ..Attr::default() }));
        }
        let (tenant, key) = (tenant.home.tenant.clone(), index.key_of(node.slot()).ok()?);
        Some(FeedEvent::Evicted(Eviction { node, tenant, key, reason, directories }))
    }

    pub(in crate::store) fn publish(&self, event: Option<FeedEvent>) {
        if let Some(event) = event
            && let Some(feed) = &*self.feed.lock()
        {
            feed(event);
        }
    }
}

impl Store {
    /// Starts or stops the feed.
    pub(crate) fn set_feed(&self, sink: Option<FeedSink>) {
        let mut feed = self.events.feed.lock();
        self.events.has_feed.store(sink.is_some(), Ordering::Relaxed);
        *feed = sink;
    }

    /// Adds an event to the feed, if it has a reader.
    pub(crate) fn publish_event(&self, event: FeedEvent) {
        self.events.publish(Some(event));
    }
}
