//! `AttributeEditor` changes the length, owner, mode and times of a node, and serves its extended attributes.
//! It owns no state.
//! It may call the rooms `VirtualFiles`, `RequestScheduler`, `RetryTickets`, `AccessControl` and `NodeView`.

mod retain;
pub(super) mod setattr;
mod sharing;
pub(super) mod xattr;

use std::sync::Arc;

use crate::fuse::access::AccessControl;
use crate::fuse::inodes::Inodes;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::tickets::RetryTickets;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::Store;

/// Serves SETATTR, the extended attributes and retentions.
pub(super) struct AttributeEditor {
    virtual_files: Arc<VirtualFiles>,
    scheduler: Arc<RequestScheduler>,
    tickets: Arc<RetryTickets>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    opens: Arc<OpenFileTable>,
    cache: Arc<KernelCache>,
    inodes: Arc<Inodes>,
    store: Arc<Store>,
}

impl Scheduled for AttributeEditor {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl AttributeEditor {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the room uses")]
    pub(super) fn new(
        store: &Arc<Store>,
        inodes: &Arc<Inodes>,
        cache: &Arc<KernelCache>,
        opens: &Arc<OpenFileTable>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        tickets: &Arc<RetryTickets>,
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
            store: Arc::clone(store),
        })
    }
}
