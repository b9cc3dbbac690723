//! `ValuePublisher` publishes or discards written files, and ends the opens of an inode. It owns the lists of closed
//! files that wait for their last RELEASE or their rename. It calls no other component of `fuse/`.

mod closed;
mod deferred;
mod ending;
pub(super) mod guards;
mod last_close;
mod lost_parts;
mod open_inodes;
mod publish;
mod rivals;

use std::sync::Arc;

use crate::config::StoreSettings;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::open_files::pending_write::PendingWriteTable;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::publisher::closed::ClosedValues;
use crate::fuse::publisher::deferred::DeferredPublications;
use crate::fuse::takeover::gate::HandOverGate;
use crate::store::attributes::AttributeWriter;
use crate::store::counters::Counters;
use crate::store::disk::Disk;
use crate::store::disk::horizon::LastSyncTracker;
use crate::store::editing::ValueEditor;
use crate::store::namespace::NamespaceEditor;
use crate::store::records::Records;
use crate::store::root::run_state::StartupRecoveryState;
use crate::store::tree::KeyTree;
use crate::store::writing::ValueWriter;
use crate::workers::Workers;

/// Publishes or discards each written file.
pub(super) struct ValuePublisher {
    closed: ClosedValues,
    deferred: DeferredPublications,
    gate: Arc<HandOverGate>,
    writes: Arc<PendingWriteTable>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<InodeNumberMap>,
    namespace: Arc<NamespaceEditor>,
    writer: Arc<ValueWriter>,
    editor: Arc<ValueEditor>,
    attributes: Arc<AttributeWriter>,
    tree: Arc<KeyTree>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    horizon: Arc<LastSyncTracker>,
    counters: Arc<Counters>,
    run_state: Arc<StartupRecoveryState>,
    store_settings: Arc<StoreSettings>,
}

tables!(ValuePublisher { closed, deferred, writes } except { gate, opens, workers, cache, inodes, namespace, writer, editor, attributes, tree, records, disk, horizon, store_settings });

impl ValuePublisher {
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        inodes: &Arc<InodeNumberMap>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<PendingWriteTable>,
        gate: &Arc<HandOverGate>,
    ) -> Arc<Self> {
        Arc::new(ValuePublisher {
            closed: ClosedValues::default(),
            deferred: DeferredPublications::default(),
            gate: Arc::clone(gate),
            writes: Arc::clone(writes),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            namespace: Arc::clone(&store.namespace),
            writer: Arc::clone(&store.writer),
            editor: Arc::clone(&store.editor),
            attributes: Arc::clone(&store.attributes),
            tree: Arc::clone(&store.tree),
            records: Arc::clone(&store.records),
            disk: Arc::clone(&store.base.disk),
            horizon: Arc::clone(&store.base.horizon),
            counters: Arc::clone(&store.base.counters),
            run_state: Arc::clone(&store.base.run_state),
            store_settings: Arc::clone(&store.base.settings),
        })
    }
}
