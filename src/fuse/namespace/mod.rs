//! `DirectoryEditor` makes, links, renames and removes the entries of directories. It owns no state, and may call the
//! components `RequestScheduler`, `ValuePublisher`, `AccessControl` and `NodeView`.

pub(super) mod dirs;
mod link;
mod link_batch;
mod rename;

use std::sync::Arc;

use crate::fuse::access::AccessControl;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::pending_write::PendingWriteTable;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::store::namespace::NamespaceEditor;
use crate::store::records::Records;
use crate::store::tree::KeyTree;
use crate::store::writing::ValueWriter;
use crate::workers::Workers;

/// Serves the requests that change names, except CREATE.
pub(super) struct DirectoryEditor {
    scheduler: Arc<RequestScheduler>,
    publisher: Arc<ValuePublisher>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    writes: Arc<PendingWriteTable>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<InodeNumberMap>,
    namespace: Arc<NamespaceEditor>,
    writer: Arc<ValueWriter>,
    tree: Arc<KeyTree>,
    records: Arc<Records>,
}

impl Scheduled for DirectoryEditor {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl DirectoryEditor {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the component uses")]
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        inodes: &Arc<InodeNumberMap>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<PendingWriteTable>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        publisher: &Arc<ValuePublisher>,
        scheduler: &Arc<RequestScheduler>,
    ) -> Arc<Self> {
        Arc::new(DirectoryEditor {
            scheduler: Arc::clone(scheduler),
            publisher: Arc::clone(publisher),
            access: Arc::clone(access),
            view: Arc::clone(view),
            writes: Arc::clone(writes),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            namespace: Arc::clone(&store.namespace),
            writer: Arc::clone(&store.writer),
            tree: Arc::clone(&store.tree),
            records: Arc::clone(&store.records),
        })
    }
}
