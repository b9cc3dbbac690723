//! `RequestScheduler` decides when and on which thread the work of a higher component runs. It is the only component that
//! changes `DirectoryLockRetryTracker`.

mod locked;
mod pending_close;
pub(super) mod schedule;
mod stale_retry;

use std::sync::Arc;

use crate::fuse::node_view::NodeView;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::retry::tickets::Tickets;
use crate::fuse::shared::Shared;
use crate::store::Store;

/// Runs a request after the closes, writes and removals that it must wait for.
pub(super) struct RequestScheduler {
    is_stand_in: bool,
    tickets: Arc<Tickets>,
    publisher: Arc<ValuePublisher>,
    view: Arc<NodeView>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

impl RequestScheduler {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        view: &Arc<NodeView>,
        publisher: &Arc<ValuePublisher>,
        tickets: &Arc<Tickets>,
    ) -> Arc<Self> {
        Arc::new(RequestScheduler {
            is_stand_in: store.disk.is_stand_in_store(),
            tickets: Arc::clone(tickets),
            publisher: Arc::clone(publisher),
            view: Arc::clone(view),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
