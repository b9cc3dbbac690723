//! `NodeView` resolves a node for one caller: which file the caller means by it, and that file's attributes.
//! It owns no state, and may call the component `LookupCounter`.

mod attr;
mod statfs;
pub(super) mod subject;

use std::sync::Arc;

use crate::config::{MountSettings, StoreSettings};
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::locked_dirs::DirectoryLockRetryTracker;
use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::open_files::pending_write::PendingWriteTable;
use crate::fuse::open_files::retried_lookups::EstaleRetryTable;
use crate::fuse::open_files::table::OpenFileTable;
use crate::store::attributes::AttributeWriter;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::reading::ValueReader;
use crate::store::records::Records;
use crate::store::reporting::StatusReporter;
use crate::store::tree::KeyTree;

/// Combines what the store, the open files and the staged writes know about a node.
pub(super) struct NodeView {
    is_stand_in: bool,
    lookups: Arc<LookupCounter>,
    locked: Arc<DirectoryLockRetryTracker>,
    retries: Arc<EstaleRetryTable>,
    writes: Arc<PendingWriteTable>,
    opens: Arc<OpenFileTable>,
    cache: Arc<KernelCache>,
    inodes: Arc<InodeNumberMap>,
    settings: Arc<MountSettings>,
    reporter: Arc<StatusReporter>,
    attributes: Arc<AttributeWriter>,
    reader: Arc<ValueReader>,
    tree: Arc<KeyTree>,
    lifetimes: Arc<KeyLifetimes>,
    records: Arc<Records>,
    store_settings: Arc<StoreSettings>,
}

impl NodeView {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the component uses")]
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        settings: &Arc<MountSettings>,
        inodes: &Arc<InodeNumberMap>,
        cache: &Arc<KernelCache>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<PendingWriteTable>,
        retries: &Arc<EstaleRetryTable>,
        locked: &Arc<DirectoryLockRetryTracker>,
        lookups: &Arc<LookupCounter>,
    ) -> Arc<Self> {
        Arc::new(NodeView {
            is_stand_in: store.base.disk.is_stand_in_store(),
            lookups: Arc::clone(lookups),
            locked: Arc::clone(locked),
            retries: Arc::clone(retries),
            writes: Arc::clone(writes),
            opens: Arc::clone(opens),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            settings: Arc::clone(settings),
            reporter: Arc::clone(&store.reporter),
            attributes: Arc::clone(&store.attributes),
            reader: Arc::clone(&store.reader),
            tree: Arc::clone(&store.tree),
            lifetimes: Arc::clone(&store.lifetimes),
            records: Arc::clone(&store.records),
            store_settings: Arc::clone(&store.base.settings),
        })
    }
}
