//! `Retrier` answers a call with ESTALE, and follows it through the kernel's single retry. It is the only component that
//! changes the tables in `table` and `locked_dirs`. The pure decision is with the model that tests it, in `writes/ticket.rs`.

mod locked;
pub(super) mod locked_dirs;
mod on_node;
pub(super) mod table;
mod tickets;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::node_view::NodeView;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::shared::Shared;
use crate::store::Store;

pub(super) struct Retrier {
    is_timer_set: AtomicBool,
    publisher: Arc<ValuePublisher>,
    view: Arc<NodeView>,
    lookups: Arc<LookupCounter>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

/// A component whose scheduled requests may be retried.
pub(super) trait Retried: Scheduled {
    fn retrier(&self) -> &Arc<Retrier>;
}

impl Retrier {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        lookups: &Arc<LookupCounter>,
        view: &Arc<NodeView>,
        publisher: &Arc<ValuePublisher>,
    ) -> Arc<Self> {
        Arc::new(Retrier {
            is_timer_set: AtomicBool::new(false),
            publisher: Arc::clone(publisher),
            view: Arc::clone(view),
            lookups: Arc::clone(lookups),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
