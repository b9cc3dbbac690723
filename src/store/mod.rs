//! The store engine: records, index, quota, eviction, fence and recovery. It knows nothing of FUSE.
//!
//! Lock order: a tenant's fence (lease), then the key locks (two in ascending order), then the index, then the
//! keeper's. The index lock is never held over I/O.

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, mpsc};

use crate::config::{Durability, StoreSettings};
use crate::error::Result;
use crate::format::layout;
use crate::ledger::{Pending, StorageFile};
use crate::os::{self};
use crate::sync::Mutex;

mod client_threads;
pub mod counters;
mod disk;
mod errors;
mod events;
pub mod evict;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod hits;
mod hottest;
pub mod index;
mod key_locks;
pub mod legacy;
pub(super) mod namespace;
mod nearby;
mod open_shards;
mod read_ahead;
mod reading;
pub mod record_file;
pub(super) mod recovery;
pub mod removal;
pub(crate) mod sizing;
pub mod space;
mod spare;
pub mod status;
#[cfg(test)]
mod tests;
mod threads;
pub mod writing;

pub use events::Event;
pub(crate) use events::{Eviction, FeedEvent};
pub use evict::Opener;
pub(crate) use hits::NewName;
pub use index::listing::{ListEntry, Listing};
pub use index::{NOWHERE, NodeId, ROOT};
pub(crate) use namespace::backlog::Backlog;
pub use namespace::nameless::is_sound;
pub use namespace::names::NodeAttr;
pub use recovery::root::StoreRoot;
pub use removal::remove::Removal;
pub use writing::attributes::SetAttr;
pub use writing::checksum::StreamingChecksum;
pub use writing::publish::{Owner, Staged};

/// An open store. Each part keeps its fields to its own file or folder.
pub struct Store {
    settings: StoreSettings,
    disk: disk::Disk,
    index: index::check::Checked,
    keys: key_locks::KeyLocks,
    /// Held while a tenant is made or removed, its limits change, or its fence closes or opens.
    tenant_changes: Mutex<()>,
    nearby: nearby::Nearby,
    read_ahead: threads::chore::Chore,
    writes: Arc<writing::Writes>,
    capacity: space::Capacity,
    ttls: space::ttl::Ttls,
    removing: removal::Removing,
    recovery: recovery::Recovery,
    /// A legacy directory that is served beside the store's own records.
    attached: Option<legacy::Attached>,
    /// The store is being closed: long work ends where it is.
    stopping: AtomicBool,
    events: events::Events,
    /// What went wrong last beside an operation, for the status.
    errors: Mutex<errors::LastErrors>,
    undecided: hits::Undecided,
    sizing: sizing::Sizing,
    clients: client_threads::ClientThreads,
    /// Counters since the store was opened.
    pub counters: counters::Counters,
    /// Dropped last: the next holder of the store's lock finds nothing open, and can unmount the disk.
    root: StoreRoot,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Store({})", self.root.path.display())
    }
}

impl Store {
    /// Recovers a store. The scopes that are `pending` stay closed and unscanned until [`Store::open_scope`].
    /// `progress` is called with a phase and a count.
    pub fn open(
        root: StoreRoot,
        settings: &StoreSettings,
        pending: &[Pending],
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Arc<Store>> {
        let attached = legacy::attach(&root, settings.attach.as_ref(), pending)?;
        let data = root.data()?;
        root.note_closed(false);
        let stopped_at = root.dir.stat(layout::CHECKPOINT)?.map(|file| file.mtime).unwrap_or_default();
        let stop = root.spare.retry(|| recovery::checkpoint::take_mark(&data))?;
        let disk = disk::Disk::open(data)?;
        let space = disk.data().space()?;
        let quota = settings.quota.size_bytes.unwrap_or(space.total_bytes / 10 * 9);
        let root_attr = namespace::top_mode::top_attr(disk.tenants())?;
        let policy = if settings.evicts { evict::new } else { evict::keeping_all };
        let order = evict::Order::new(policy(settings.policy, settings.evict));
        let store = Arc::new(Store {
            settings: settings.clone(),
            index: index::check::Checked::new(index::Index::new(order, root_attr)),
            keys: key_locks::KeyLocks::default(),
            tenant_changes: Mutex::new(()),
            nearby: nearby::Nearby::on(disk.data(), stopped_at),
            read_ahead: threads::chore::Chore::new("fencefs-ahead"),
            writes: Arc::new(writing::Writes::new()),
            capacity: space::Capacity::new(quota, &space),
            ttls: space::ttl::Ttls::of(disk.data())?,
            removing: removal::Removing::new(pending),
            recovery: root.spare.retry(|| recovery::Recovery::open(disk.data()))?,
            attached,
            stopping: AtomicBool::new(false),
            events: events::Events::default(),
            errors: Mutex::default(),
            undecided: hits::Undecided::default(),
            sizing: sizing::Sizing::new(settings),
            clients: client_threads::ClientThreads::default(),
            counters: counters::Counters::default(),
            disk,
            root,
        });
        store.load_tenants()?;
        store.check_reserves(quota)?;
        store.recover(stop, progress)?;
        store.take_up_horizon()?;
        store.ttls.start_round();
        // A wrong sum is no reason to keep the store shut.
        if let Err(e) = store.count_removed() {
            store.note_error(format!("cannot count the bytes that removals have yet to delete: {e}"));
        }
        store.start_watch()?;
        store.start_keeper()?;
        store.capacity.wake_keeper();
        Ok(store)
    }

    /// Ends every mutation and writes what a clean stop leaves. Called once, after the last mount is gone.
    pub fn close(&self) -> Result<()> {
        self.stop_keeper();
        self.leave_writers();
        self.settle_relocations(crate::config::limits::FOLLOWERS_AT_ONCE);
        self.recount_waiting();
        self.settle_order();
        self.settle_look();
        self.write_stop()?;
        self.note_clean()?;
        self.root.note_closed(true);
        Ok(())
    }

    /// Ends the threads that go their rounds.
    pub(crate) fn stop_keeper(&self) {
        self.capacity.stop();
        self.writes.stop();
        self.recovery.stop();
    }

    /// Where the store is.
    pub fn path(&self) -> &Path {
        &self.root.path
    }

    /// Whether its filesystem may stand on another one.
    pub fn is_stacked(&self) -> bool {
        // As if it did: then the kernel backs files there in any case.
        os::kernel::is_stacked(self.disk.data()).unwrap_or(true)
    }

    /// What the storage keeps of itself.
    pub fn storage(&self) -> &Arc<StorageFile> {
        &self.root.storage
    }

    /// How it was opened.
    pub fn settings(&self) -> &StoreSettings {
        &self.settings
    }

    /// The events from now on, for the one that caches the namespace.
    pub fn subscribe(&self) -> mpsc::Receiver<Event> {
        self.events.subscribe()
    }

    /// A file of the store's filesystem without a name, to try things with.
    pub fn probe_file(&self) -> Result<std::fs::File> {
        let name = format!("probe.{}", self.disk.next_serial());
        let file = self.disk.staging().create_file(&name, 0o600)?;
        self.disk.staging().unlink(&name)?;
        Ok(file)
    }

    fn durable(&self) -> bool {
        self.settings.durability == Durability::Fsync
    }

    /// Replaces a small file at the root of the store, durably.
    fn replace_root_file(&self, name: &str, bytes: &[u8]) -> Result<()> {
        recovery::root::write_root_file(&self.root.dir, name, bytes)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.stop_keeper();
        self.read_ahead.settle();
    }
}
