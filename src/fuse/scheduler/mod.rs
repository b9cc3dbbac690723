//! `RequestScheduler` decides when and on which thread the work of a higher component runs. It owns no state.

mod pending_close;
mod plans;
pub(super) mod schedule;

use std::sync::Arc;

use crate::fuse::node_view::NodeView;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::shared::Shared;
use crate::store::Store;

/// Runs a request after the closes, writes and removals that it must wait for.
pub(super) struct RequestScheduler {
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
    ) -> Arc<Self> {
        Arc::new(RequestScheduler {
            publisher: Arc::clone(publisher),
            view: Arc::clone(view),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
