//! What the store tells the mount: entries that are gone or live for a shorter time than was said, tenants that were
//! emptied, fences that opened.
//!
//! The thread that listens waits for no lock that a request may hold which waits for a fence itself; such
//! notifications go to a thread of their own.

use std::collections::HashSet;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use fuser::INodeNo;

use super::KernelCache;
use super::invalidate::{Invalidation, Invalidator};
use crate::error::Result;
use crate::fuse::Fs;
use crate::fuse::threads::pool::thread;
use crate::key::Tenant;
use crate::store::{Event, NodeId, ROOT};

/// How long a removal waits for entries whose directories are locked in the kernel. What is left then is refused by its
/// attributes.
const ENTRIES_WAIT: Duration = Duration::from_millis(20);

/// How long no node is let go of until a removal takes the rest for held.
const FORGETS_WAIT: Duration = Duration::from_millis(2);

/// Starts the thread that hands the store's events to the kernel.
pub(in crate::fuse) fn start(fs: &Arc<Fs>, invalidator: Invalidator) -> Result<()> {
    let events = fs.store.subscribe();
    let fs = Arc::downgrade(fs);
    thread("fencefs-events", move || {
        while let Ok(event) = events.recv() {
            let Some(fs) = fs.upgrade() else { return };
            match event {
                Event::Gone { parent, name, node } => {
                    stall!("events.gone");
                    fs.cache.listing_changed(parent);
                    fs.cache.forget_entry(parent, name, node);
                }
                Event::Emptied { directories, known, forgotten } => {
                    fs.cache.forget_removed(&invalidator, &directories, known);
                    drop(forgotten);
                }
                Event::Ages { parent, name, node } => {
                    fs.cache.forget_entry(parent, name, node);
                }
                Event::Opened => fs.workers.fences().change(),
            }
        }
    })
}

impl KernelCache {
    /// Has the kernel forget everything below the directories of tenants, in one step however many there are.
    ///
    /// Forgetting a tenant's entry drops all that nobody holds. A file that is open and a directory that a process
    /// works in stay in the kernel's tree: without attributes, so that it asks, and is told that there is nothing.
    fn forget_removed(
        &self,
        invalidator: &Invalidator,
        directories: &[(NodeId, Tenant)],
        known: Vec<NodeId>,
    ) {
        self.drop_notes(&known);
        for (directory, tenant) in directories {
            self.listed.lock().remove(directory);
            self.forget_attributes(*directory);
            if self.inodes.top() == ROOT {
                // Nothing that waits for a fence holds the lock of the root directory.
                invalidator.entry(INodeNo(ROOT.0), tenant.as_str().as_bytes().into());
            }
        }
        let held = self.still_held(known);
        for id in &held {
            self.forget_attributes(*id);
        }
        self.forget_entries(&held);
        self.inodes.note_gone(&held);
    }

    /// Waits while the kernel lets go of nodes: most go with the entry above them, and nobody need be told of those.
    fn still_held(&self, mut known: Vec<NodeId>) -> Vec<NodeId> {
        let mut before = usize::MAX;
        while !known.is_empty() && known.len() < before {
            before = known.len();
            std::thread::sleep(FORGETS_WAIT);
            known.retain(|id| self.store.exists(*id));
        }
        known
    }

    /// Then the entries themselves, which also ends look-ups that were answered before. Each takes the lock of a
    /// directory that somebody may hold who waits for this very removal.
    fn forget_entries(&self, known: &[NodeId]) {
        let (sender, receiver) = mpsc::channel::<()>();
        for (parent, name) in known.iter().filter_map(|id| self.store.last_place(*id).ok()) {
            if self.store.child(parent, &name).is_none() {
                let tell = sender.clone();
                let then = Some(Box::new(move || drop(tell)) as crate::fuse::threads::pool::Job);
                self.invalidate_later(Invalidation::Entry { parent: self.inodes.number(parent), name, then });
            }
        }
        drop(sender);
        if receiver.recv_timeout(ENTRIES_WAIT) == Err(mpsc::RecvTimeoutError::Timeout) {
            log::debug!("a directory of a removed tenant is locked: its entries are forgotten later");
        }
    }

    /// Drops what the mount noted about nodes that are no more.
    fn drop_notes(&self, gone: &[NodeId]) {
        let gone: HashSet<NodeId> = gone.iter().copied().collect();
        self.replaced.lock().retain(|id| !gone.contains(id));
        self.listed.lock().retain(|id| !gone.contains(id));
        self.stale.lock().retain(|(parent, _)| !gone.contains(parent));
    }
}
