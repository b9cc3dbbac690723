//! `FileIo` reads, writes and syncs open files, where the kernel does not do so by itself.
//! It owns no state.
//! It may call the rooms `RequestScheduler`, `ValuePublisher` and `NodeView`.

mod io;
mod read_ahead;
mod sync;
mod transfer;
mod write_behind;

use std::sync::Arc;

use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::pending_write::Writes;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::store::Store;
use crate::workers::Workers;

/// Moves the data of open files.
pub(super) struct FileIo {
    scheduler: Arc<RequestScheduler>,
    publisher: Arc<ValuePublisher>,
    view: Arc<NodeView>,
    writes: Arc<Writes>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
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
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<Writes>,
        view: &Arc<NodeView>,
        publisher: &Arc<ValuePublisher>,
        scheduler: &Arc<RequestScheduler>,
    ) -> Arc<Self> {
        Arc::new(FileIo {
            scheduler: Arc::clone(scheduler),
            publisher: Arc::clone(publisher),
            view: Arc::clone(view),
            writes: Arc::clone(writes),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            store: Arc::clone(store),
        })
    }
}
