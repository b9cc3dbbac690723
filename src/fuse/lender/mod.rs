//! `Lender` looks up many keys in one request, and passes read-only descriptors of their records to the client. It
//! owns the sockets that carry those descriptors.
//!
//! A client can thus load all the values of a prompt without a FUSE request for each key.

mod batches;
mod channels;

use std::sync::Arc;

use crate::fuse::access::AccessControl;
use crate::fuse::cut_off::DescriptorRevoker;
use crate::fuse::lender::channels::DescriptorPassingSockets;
use crate::fuse::node_view::NodeView;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::shared::Shared;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::Store;

/// Serves the ioctls with which the client library loads values.
pub(super) struct Lender {
    channels: DescriptorPassingSockets,
    revoker: Arc<DescriptorRevoker>,
    virtual_files: Arc<VirtualFiles>,
    scheduler: Arc<RequestScheduler>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

tables!(Lender { channels } except { revoker, virtual_files, scheduler, access, view, shared, store });

impl Scheduled for Lender {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl Lender {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        scheduler: &Arc<RequestScheduler>,
        virtual_files: &Arc<VirtualFiles>,
        revoker: &Arc<DescriptorRevoker>,
    ) -> Arc<Self> {
        Arc::new(Lender {
            channels: DescriptorPassingSockets::default(),
            revoker: Arc::clone(revoker),
            virtual_files: Arc::clone(virtual_files),
            scheduler: Arc::clone(scheduler),
            access: Arc::clone(access),
            view: Arc::clone(view),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
