//! `DirectoryEditor` makes, links, renames and removes the entries of directories. It owns no state.

pub(super) mod dirs;
mod link;
mod link_batch;
mod rename;

use std::sync::Arc;

use crate::fuse::access::AccessControl;
use crate::fuse::node_view::NodeView;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::retry::{Retried, Retrier};
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::shared::Shared;
use crate::store::Store;

/// Serves the requests that change names, except CREATE.
pub(super) struct DirectoryEditor {
    scheduler: Arc<RequestScheduler>,
    retrier: Arc<Retrier>,
    publisher: Arc<ValuePublisher>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

impl Scheduled for DirectoryEditor {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl Retried for DirectoryEditor {
    fn retrier(&self) -> &Arc<Retrier> {
        &self.retrier
    }
}

impl DirectoryEditor {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        publisher: &Arc<ValuePublisher>,
        retrier: &Arc<Retrier>,
        scheduler: &Arc<RequestScheduler>,
    ) -> Arc<Self> {
        Arc::new(DirectoryEditor {
            scheduler: Arc::clone(scheduler),
            retrier: Arc::clone(retrier),
            publisher: Arc::clone(publisher),
            access: Arc::clone(access),
            view: Arc::clone(view),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
