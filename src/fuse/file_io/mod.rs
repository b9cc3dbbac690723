//! `FileIo` reads, writes and syncs open files, where the kernel does not do so by itself. It owns no state.

mod io;
mod read_ahead;
mod sync;
mod transfer;
mod write_behind;

use std::sync::Arc;

use crate::fuse::node_view::NodeView;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::shared::Shared;
use crate::store::Store;

pub(super) struct FileIo {
    scheduler: Arc<RequestScheduler>,
    publisher: Arc<ValuePublisher>,
    view: Arc<NodeView>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

impl Scheduled for FileIo {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl FileIo {
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        view: &Arc<NodeView>,
        publisher: &Arc<ValuePublisher>,
        scheduler: &Arc<RequestScheduler>,
    ) -> Arc<Self> {
        Arc::new(FileIo {
            scheduler: Arc::clone(scheduler),
            publisher: Arc::clone(publisher),
            view: Arc::clone(view),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
