//! `NameResolver` answers look-ups, listings and GETATTR. It owns no state, and may call the components `RecordLender`,
//! `DescriptorRevoker`, `VirtualFiles`, `RequestScheduler`, `EstaleRetryTracker`, `AccessControl`, `NodeView` and
//! `LookupCounter`.

mod find;
mod lookup;
mod readdir;
pub(super) mod readdir_reply;

use std::sync::Arc;

use crate::fuse::access::AccessControl;
use crate::fuse::cut_off::DescriptorRevoker;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::loads::RecordLender;
use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::pending_write::PendingWriteTable;
use crate::fuse::open_files::retried_lookups::EstaleRetryTable;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::tickets::EstaleRetryTracker;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::attributes::AttributeWriter;
use crate::store::disk::Disk;
use crate::store::hits::HitCounter;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::reading::ValueReader;
use crate::store::records::Records;
use crate::store::tree::KeyTree;
use crate::workers::Workers;

/// Serves the requests of a path walk, and listings.
pub(super) struct NameResolver {
    is_stand_in: bool,
    lender: Arc<RecordLender>,
    revoker: Arc<DescriptorRevoker>,
    virtual_files: Arc<VirtualFiles>,
    scheduler: Arc<RequestScheduler>,
    tickets: Arc<EstaleRetryTracker>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    lookups: Arc<LookupCounter>,
    retries: Arc<EstaleRetryTable>,
    writes: Arc<PendingWriteTable>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<InodeNumberMap>,
    attributes: Arc<AttributeWriter>,
    reader: Arc<ValueReader>,
    hits: Arc<HitCounter>,
    tree: Arc<KeyTree>,
    lifetimes: Arc<KeyLifetimes>,
    records: Arc<Records>,
    disk: Arc<Disk>,
}

impl Scheduled for NameResolver {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl NameResolver {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the component uses")]
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        inodes: &Arc<InodeNumberMap>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<PendingWriteTable>,
        retries: &Arc<EstaleRetryTable>,
        lookups: &Arc<LookupCounter>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        tickets: &Arc<EstaleRetryTracker>,
        scheduler: &Arc<RequestScheduler>,
        virtual_files: &Arc<VirtualFiles>,
        revoker: &Arc<DescriptorRevoker>,
        lender: &Arc<RecordLender>,
    ) -> Arc<Self> {
        Arc::new(NameResolver {
            is_stand_in: store.base.disk.is_stand_in_store(),
            lender: Arc::clone(lender),
            revoker: Arc::clone(revoker),
            virtual_files: Arc::clone(virtual_files),
            scheduler: Arc::clone(scheduler),
            tickets: Arc::clone(tickets),
            access: Arc::clone(access),
            view: Arc::clone(view),
            lookups: Arc::clone(lookups),
            retries: Arc::clone(retries),
            writes: Arc::clone(writes),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            attributes: Arc::clone(&store.attributes),
            reader: Arc::clone(&store.reader),
            hits: Arc::clone(&store.hits),
            tree: Arc::clone(&store.tree),
            lifetimes: Arc::clone(&store.lifetimes),
            records: Arc::clone(&store.records),
            disk: Arc::clone(&store.base.disk),
        })
    }
}
