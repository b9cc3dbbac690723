//! `NameResolver` answers look-ups, listings and GETATTR. It owns no state.

mod find;
mod lookup;
mod readdir;
pub(super) mod readdir_reply;

use std::sync::Arc;

use crate::fuse::access::AccessControl;
use crate::fuse::cut_off::DescriptorRevoker;
use crate::fuse::lender::Lender;
use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::node_view::NodeView;
use crate::fuse::retry::{Retried, Retrier};
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::shared::Shared;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::Store;

/// Serves the requests of a path walk, and listings.
pub(super) struct NameResolver {
    is_stand_in: bool,
    lender: Arc<Lender>,
    revoker: Arc<DescriptorRevoker>,
    virtual_files: Arc<VirtualFiles>,
    scheduler: Arc<RequestScheduler>,
    retrier: Arc<Retrier>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    lookups: Arc<LookupCounter>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

impl Scheduled for NameResolver {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl Retried for NameResolver {
    fn retrier(&self) -> &Arc<Retrier> {
        &self.retrier
    }
}

impl NameResolver {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the component uses")]
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        lookups: &Arc<LookupCounter>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        retrier: &Arc<Retrier>,
        scheduler: &Arc<RequestScheduler>,
        virtual_files: &Arc<VirtualFiles>,
        revoker: &Arc<DescriptorRevoker>,
        lender: &Arc<Lender>,
    ) -> Arc<Self> {
        Arc::new(NameResolver {
            is_stand_in: store.disk.is_stand_in_store(),
            lender: Arc::clone(lender),
            revoker: Arc::clone(revoker),
            virtual_files: Arc::clone(virtual_files),
            scheduler: Arc::clone(scheduler),
            retrier: Arc::clone(retrier),
            access: Arc::clone(access),
            view: Arc::clone(view),
            lookups: Arc::clone(lookups),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
