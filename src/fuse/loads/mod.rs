//! `RecordLender` looks up many keys in one request, and passes read-only descriptors of their records to the client. It
//! owns the sockets that carry those descriptors. It may call the components `DescriptorRevoker`, `VirtualFiles`,
//! `RequestScheduler`, `AccessControl` and `NodeView`.
//!
//! A client can thus load all the values of a prompt without a FUSE request for each key.

mod batches;
mod channels;

use std::sync::Arc;

use crate::config::MountSettings;
use crate::fuse::access::AccessControl;
use crate::fuse::cut_off::DescriptorRevoker;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::loads::channels::DescriptorPassingSockets;
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::pending_write::PendingWriteTable;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::takeover::gate::HandOverGate;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::hits::HitCounter;
use crate::store::reading::ValueReader;
use crate::store::records::Records;
use crate::workers::Workers;

/// Serves the ioctls with which the client library loads values.
pub(super) struct RecordLender {
    channels: DescriptorPassingSockets,
    revoker: Arc<DescriptorRevoker>,
    virtual_files: Arc<VirtualFiles>,
    scheduler: Arc<RequestScheduler>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    gate: Arc<HandOverGate>,
    writes: Arc<PendingWriteTable>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    inodes: Arc<InodeNumberMap>,
    settings: Arc<MountSettings>,
    reader: Arc<ValueReader>,
    hits: Arc<HitCounter>,
    records: Arc<Records>,
}

tables!(RecordLender {
    channels
} except {
    revoker, virtual_files, scheduler, access, view, gate, writes, opens, workers, inodes, settings, reader, hits, records
});

impl Scheduled for RecordLender {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl RecordLender {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the component uses")]
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        settings: &Arc<MountSettings>,
        inodes: &Arc<InodeNumberMap>,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<PendingWriteTable>,
        gate: &Arc<HandOverGate>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        scheduler: &Arc<RequestScheduler>,
        virtual_files: &Arc<VirtualFiles>,
        revoker: &Arc<DescriptorRevoker>,
    ) -> Arc<Self> {
        Arc::new(RecordLender {
            channels: DescriptorPassingSockets::default(),
            revoker: Arc::clone(revoker),
            virtual_files: Arc::clone(virtual_files),
            scheduler: Arc::clone(scheduler),
            access: Arc::clone(access),
            view: Arc::clone(view),
            gate: Arc::clone(gate),
            writes: Arc::clone(writes),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            inodes: Arc::clone(inodes),
            settings: Arc::clone(settings),
            reader: Arc::clone(&store.reader),
            hits: Arc::clone(&store.hits),
            records: Arc::clone(&store.records),
        })
    }
}
