//! `AttributeEditor` changes the length, owner, mode and times of a node, and serves its extended attributes. It owns no
//! state.

mod checksum;
mod retain;
pub(super) mod setattr;
mod sharing;
pub(super) mod xattr;

use std::sync::Arc;

use crate::fuse::access::AccessControl;
use crate::fuse::node_view::NodeView;
use crate::fuse::retry::{Retried, Retrier};
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::shared::Shared;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::Store;

/// Serves SETATTR, the extended attributes, and requests to pin keys until a deadline.
pub(super) struct AttributeEditor {
    virtual_files: Arc<VirtualFiles>,
    scheduler: Arc<RequestScheduler>,
    retrier: Arc<Retrier>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

impl Scheduled for AttributeEditor {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl Retried for AttributeEditor {
    fn retrier(&self) -> &Arc<Retrier> {
        &self.retrier
    }
}

impl AttributeEditor {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        retrier: &Arc<Retrier>,
        scheduler: &Arc<RequestScheduler>,
        virtual_files: &Arc<VirtualFiles>,
    ) -> Arc<Self> {
        Arc::new(AttributeEditor {
            virtual_files: Arc::clone(virtual_files),
            scheduler: Arc::clone(scheduler),
            retrier: Arc::clone(retrier),
            access: Arc::clone(access),
            view: Arc::clone(view),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
