//! `RequestScheduler` decides when and on which thread the work of a higher component runs.
//! It is the only component that changes `DirectoryLockRetryTracker`.
//! It may call the components `EstaleRetryTracker`, `ValuePublisher` and `NodeView`.

mod locked;
mod pending_close;
pub(super) mod schedule;
mod stale_retry;

use std::sync::Arc;

use crate::config::{MountSettings, StoreSettings};
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::locked_dirs::DirectoryLockRetryTracker;
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::pending_write::PendingWriteTable;
use crate::fuse::open_files::retried_lookups::EstaleRetryTable;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::takeover::gate::HandOverGate;
use crate::fuse::tickets::EstaleRetryTracker;
use crate::store::moving::RecordMover;
use crate::store::reading::ValueReader;
use crate::store::records::Records;
use crate::store::tree::KeyTree;
use crate::workers::Workers;

/// Runs a request after the closes, writes and removals that it must wait for.
pub(super) struct RequestScheduler {
    is_stand_in: bool,
    tickets: Arc<EstaleRetryTracker>,
    publisher: Arc<ValuePublisher>,
    view: Arc<NodeView>,
    locked: Arc<DirectoryLockRetryTracker>,
    retries: Arc<EstaleRetryTable>,
    gate: Arc<HandOverGate>,
    writes: Arc<PendingWriteTable>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<InodeNumberMap>,
    settings: Arc<MountSettings>,
    mover: Arc<RecordMover>,
    reader: Arc<ValueReader>,
    tree: Arc<KeyTree>,
    records: Arc<Records>,
    store_settings: Arc<StoreSettings>,
}

tables!(RequestScheduler {
    locked
} except {
    tickets, publisher, view, retries, gate, writes, opens, workers, cache, inodes, settings, mover, reader, tree, records, store_settings
});

impl RequestScheduler {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the component uses")]
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        settings: &Arc<MountSettings>,
        inodes: &Arc<InodeNumberMap>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<PendingWriteTable>,
        gate: &Arc<HandOverGate>,
        retries: &Arc<EstaleRetryTable>,
        locked: &Arc<DirectoryLockRetryTracker>,
        view: &Arc<NodeView>,
        publisher: &Arc<ValuePublisher>,
        tickets: &Arc<EstaleRetryTracker>,
    ) -> Arc<Self> {
        Arc::new(RequestScheduler {
            is_stand_in: store.base.disk.is_stand_in_store(),
            tickets: Arc::clone(tickets),
            publisher: Arc::clone(publisher),
            view: Arc::clone(view),
            locked: Arc::clone(locked),
            retries: Arc::clone(retries),
            gate: Arc::clone(gate),
            writes: Arc::clone(writes),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            settings: Arc::clone(settings),
            mover: Arc::clone(&store.mover),
            reader: Arc::clone(&store.reader),
            tree: Arc::clone(&store.tree),
            records: Arc::clone(&store.records),
            store_settings: Arc::clone(&store.base.settings),
        })
    }
}
