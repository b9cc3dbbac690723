//! `FileOpener` decides which value an open or a create gets, and makes its handle.
//! It owns the backing ids, the inodes that are open from earlier daemons, and the options that say how the kernel uses a handle.
//! It may call the components `AttributeEditor`, `VirtualFiles`, `FileCloser`, `RequestScheduler`, `EstaleRetryTracker`,
//! `ValuePublisher`, `AccessControl`, `NodeView` and `LookupCounter`.

mod create;
mod handles;
mod inherited;
mod locks;
mod open;
mod overwrite;
mod scanner;
#[cfg(test)]
mod tests;
mod unnamed;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use hashbrown::HashMap;

use self::inherited::InheritedOpen;
use crate::config::DirectIo;
use crate::fuse::access::AccessControl;
use crate::fuse::attributes::AttributeEditor;
use crate::fuse::closer::FileCloser;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::pending_write::PendingWriteTable;
use crate::fuse::open_files::retried_lookups::EstaleRetryTable;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::takeover::backings::BackingFileRegistry;
use crate::fuse::takeover::gate::HandOverGate;
use crate::fuse::tickets::EstaleRetryTracker;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::attributes::AttributeWriter;
use crate::store::editing::ValueEditor;
use crate::store::hits::HitCounter;
use crate::store::lifetimes::KeyLifetimes;
use crate::store::namespace::NamespaceEditor;
use crate::store::reading::ValueReader;
use crate::store::records::Records;
use crate::store::space::SpaceAllocator;
use crate::store::survivors::InheritedOpenFileTracker;
use crate::store::tree::KeyTree;
use crate::store::writing::ValueWriter;
use crate::sync::Mutex;
use crate::workers::Workers;

/// Serves OPEN, CREATE and TMPFILE.
pub(super) struct FileOpener {
    /// The passthrough backing ids that are in use. Set only if another daemon may take the connection over.
    backings: OnceLock<Arc<BackingFileRegistry>>,
    /// The inodes that programs may have open from earlier daemons, by number.
    inherited: Mutex<HashMap<u64, InheritedOpen>>,
    /// Whether the mount has `--direct-io native`.
    has_native_direct_io: AtomicBool,
    /// Whether the mount has `--uncached-writes`.
    has_uncached_writes: AtomicBool,
    /// An on-access virus scanner has opened a file that was being written.
    has_scanner: AtomicBool,
    attribute_editor: Arc<AttributeEditor>,
    virtual_files: Arc<VirtualFiles>,
    closer: Arc<FileCloser>,
    scheduler: Arc<RequestScheduler>,
    tickets: Arc<EstaleRetryTracker>,
    publisher: Arc<ValuePublisher>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    lookups: Arc<LookupCounter>,
    retries: Arc<EstaleRetryTable>,
    gate: Arc<HandOverGate>,
    writes: Arc<PendingWriteTable>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<InodeNumberMap>,
    namespace: Arc<NamespaceEditor>,
    writer: Arc<ValueWriter>,
    survivors: Arc<InheritedOpenFileTracker>,
    editor: Arc<ValueEditor>,
    attributes: Arc<AttributeWriter>,
    reader: Arc<ValueReader>,
    hits: Arc<HitCounter>,
    tree: Arc<KeyTree>,
    capacity: Arc<SpaceAllocator>,
    lifetimes: Arc<KeyLifetimes>,
    records: Arc<Records>,
}

tables!(FileOpener {
    backings, inherited
} except {
    attribute_editor, virtual_files, closer, scheduler, tickets, publisher, access, view, lookups, retries,
    gate, writes, opens, workers, cache, inodes, namespace, writer, survivors, editor, attributes, reader, hits, tree, capacity, lifetimes, records
});

impl Scheduled for FileOpener {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl FileOpener {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the component uses")]
    #[expect(clippy::disallowed_types, reason = "the store hands out the parts that are kept")]
    pub(super) fn new(
        store: &crate::store::Store,
        inodes: &Arc<InodeNumberMap>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<PendingWriteTable>,
        gate: &Arc<HandOverGate>,
        retries: &Arc<EstaleRetryTable>,
        lookups: &Arc<LookupCounter>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        publisher: &Arc<ValuePublisher>,
        tickets: &Arc<EstaleRetryTracker>,
        scheduler: &Arc<RequestScheduler>,
        closer: &Arc<FileCloser>,
        virtual_files: &Arc<VirtualFiles>,
        attribute_editor: &Arc<AttributeEditor>,
    ) -> Arc<Self> {
        Arc::new(FileOpener {
            backings: Default::default(),
            inherited: Mutex::default(),
            has_native_direct_io: AtomicBool::new(false),
            has_uncached_writes: AtomicBool::new(false),
            has_scanner: AtomicBool::new(false),
            attribute_editor: Arc::clone(attribute_editor),
            virtual_files: Arc::clone(virtual_files),
            closer: Arc::clone(closer),
            scheduler: Arc::clone(scheduler),
            tickets: Arc::clone(tickets),
            publisher: Arc::clone(publisher),
            access: Arc::clone(access),
            view: Arc::clone(view),
            lookups: Arc::clone(lookups),
            retries: Arc::clone(retries),
            gate: Arc::clone(gate),
            writes: Arc::clone(writes),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            namespace: Arc::clone(&store.namespace),
            writer: Arc::clone(&store.writer),
            survivors: Arc::clone(&store.survivors),
            editor: Arc::clone(&store.editor),
            attributes: Arc::clone(&store.attributes),
            reader: Arc::clone(&store.reader),
            hits: Arc::clone(&store.hits),
            tree: Arc::clone(&store.tree),
            capacity: Arc::clone(&store.capacity),
            lifetimes: Arc::clone(&store.lifetimes),
            records: Arc::clone(&store.records),
        })
    }

    pub(super) fn set_direct_io(&self, rules: DirectIo) {
        self.has_native_direct_io.store(rules == DirectIo::Native, Ordering::Relaxed);
    }

    pub(super) fn set_uncached_writes(&self, is_uncached: bool) {
        self.has_uncached_writes.store(is_uncached, Ordering::Relaxed);
    }

    /// Starts to record the passthrough backing ids in `backings`, so that the next daemon can close them.
    pub(super) fn set_backing_id_registry(&self, backings: BackingFileRegistry) {
        self.backings.get_or_init(|| Arc::new(backings));
    }

    pub(super) fn backing_id_registry(&self) -> Option<&Arc<BackingFileRegistry>> {
        self.backings.get()
    }
}
