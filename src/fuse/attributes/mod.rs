//! `AttributeEditor` changes the length, owner, mode and times of a node, and serves its extended attributes. It owns no
//! state, and may call the components `VirtualFiles`, `RequestScheduler`, `EstaleRetryTracker`, `AccessControl` and `NodeView`.

mod checksum;
mod retain;
pub(super) mod setattr;
mod sharing;
pub(super) mod xattr;

use std::sync::Arc;

use crate::fuse::access::AccessControl;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::tickets::EstaleRetryTracker;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::StoreRoot;
use crate::store::attributes::AttributeWriter;
use crate::store::disk::Disk;
use crate::store::editing::ValueEditor;
use crate::store::hits::HitCounter;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::moving::RecordMover;
use crate::store::reading::ValueReader;
use crate::store::records::Records;
use crate::store::space::SpaceAllocator;
use crate::store::tree::KeyTree;
use crate::store::writing::ValueWriter;

/// Serves SETATTR, the extended attributes, and requests to pin keys until a deadline.
pub(super) struct AttributeEditor {
    virtual_files: Arc<VirtualFiles>,
    scheduler: Arc<RequestScheduler>,
    tickets: Arc<EstaleRetryTracker>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    opens: Arc<OpenFileTable>,
    cache: Arc<KernelCache>,
    inodes: Arc<InodeNumberMap>,
    writer: Arc<ValueWriter>,
    editor: Arc<ValueEditor>,
    attributes: Arc<AttributeWriter>,
    mover: Arc<RecordMover>,
    reader: Arc<ValueReader>,
    hits: Arc<HitCounter>,
    tree: Arc<KeyTree>,
    capacity: Arc<SpaceAllocator>,
    lifetimes: Arc<KeyLifetimes>,
    records: Arc<Records>,
    disk: Arc<Disk>,
    root: Arc<StoreRoot>,
}

impl Scheduled for AttributeEditor {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl AttributeEditor {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the component uses")]
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        inodes: &Arc<InodeNumberMap>,
        cache: &Arc<KernelCache>,
        opens: &Arc<OpenFileTable>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        tickets: &Arc<EstaleRetryTracker>,
        scheduler: &Arc<RequestScheduler>,
        virtual_files: &Arc<VirtualFiles>,
    ) -> Arc<Self> {
        Arc::new(AttributeEditor {
            virtual_files: Arc::clone(virtual_files),
            scheduler: Arc::clone(scheduler),
            tickets: Arc::clone(tickets),
            access: Arc::clone(access),
            view: Arc::clone(view),
            opens: Arc::clone(opens),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            writer: Arc::clone(&store.writer),
            editor: Arc::clone(&store.editor),
            attributes: Arc::clone(&store.attributes),
            mover: Arc::clone(&store.mover),
            reader: Arc::clone(&store.reader),
            hits: Arc::clone(&store.hits),
            tree: Arc::clone(&store.tree),
            capacity: Arc::clone(&store.capacity),
            lifetimes: Arc::clone(&store.lifetimes),
            records: Arc::clone(&store.records),
            disk: Arc::clone(&store.base.disk),
            root: Arc::clone(&store.base.root),
        })
    }
}
