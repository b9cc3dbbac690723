//! `FileIo` reads, writes and syncs open files, where the kernel does not do so by itself. It owns no state, and may call
//! the components `RequestScheduler`, `ValuePublisher` and `NodeView`.

mod io;
mod read_ahead;
mod sync;
mod transfer;
mod write_behind;

use std::sync::Arc;

use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::pending_write::PendingWriteTable;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::store::attributes::AttributeWriter;
use crate::store::counters::Counters;
use crate::store::disk::Disk;
use crate::store::space::SpaceAllocator;
use crate::store::writing::ValueWriter;
use crate::workers::Workers;

pub(super) struct FileIo {
    scheduler: Arc<RequestScheduler>,
    publisher: Arc<ValuePublisher>,
    view: Arc<NodeView>,
    writes: Arc<PendingWriteTable>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    writer: Arc<ValueWriter>,
    attributes: Arc<AttributeWriter>,
    capacity: Arc<SpaceAllocator>,
    disk: Arc<Disk>,
    counters: Arc<Counters>,
}

impl Scheduled for FileIo {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl FileIo {
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<PendingWriteTable>,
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
            writer: Arc::clone(&store.writer),
            attributes: Arc::clone(&store.attributes),
            capacity: Arc::clone(&store.capacity),
            disk: Arc::clone(&store.base.disk),
            counters: Arc::clone(&store.base.counters),
        })
    }
}
