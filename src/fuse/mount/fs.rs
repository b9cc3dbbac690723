//! `Fs` builds the shared tables and the components, lowest first, and keeps them for the dispatcher.
//!
//! This module is private, so no component can name `Fs`.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::config::MountSettings;
use crate::control::removals::{MountServingStatus, Removals};
use crate::error::Result;
use crate::fuse::access::AccessControl;
use crate::fuse::attributes::AttributeEditor;
use crate::fuse::closer::FileCloser;
use crate::fuse::cut_off::DescriptorRevoker;
use crate::fuse::event_loops::{EventLoopCounts, EventLoops};
use crate::fuse::file_io::FileIo;
use crate::fuse::hand_over::HandOver;
use crate::fuse::identify::IdmappedMountSupport;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::lender::Lender;
use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::namespace::DirectoryEditor;
use crate::fuse::node_view::NodeView;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::opener::FileOpener;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::reply::report_disk_errors_to;
use crate::fuse::resolver::NameResolver;
use crate::fuse::retry::Retrier;
use crate::fuse::retry::locked_dirs::DirectoryLockRetryTracker;
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::shared::Shared;
use crate::fuse::stand_in::StandInRequestFilter;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::Store;
use crate::workers::Workers;

/// The filesystem, shared by the event loops. Each component is dropped before those that it calls, and the store last.
pub(in crate::fuse) struct Fs {
    pub(crate) idmap: IdmappedMountSupport,
    /// Whether the kernel has sent INIT.
    pub(crate) is_greeted: AtomicBool,
    pub(crate) hand_over: Arc<HandOver>,
    pub(crate) event_loops: Arc<EventLoops>,
    /// Holds or refuses requests while a stand-in store serves in place of the real one. Otherwise it is `None`.
    pub(crate) stand_in: Option<Arc<StandInRequestFilter>>,
    pub(crate) opener: Arc<FileOpener>,
    pub(crate) resolver: Arc<NameResolver>,
    pub(crate) directory_editor: Arc<DirectoryEditor>,
    pub(crate) attribute_editor: Arc<AttributeEditor>,
    pub(crate) lender: Arc<Lender>,
    pub(crate) revoker: Arc<DescriptorRevoker>,
    pub(crate) virtual_files: Arc<VirtualFiles>,
    pub(crate) closer: Arc<FileCloser>,
    pub(crate) io: Arc<FileIo>,
    pub(crate) scheduler: Arc<RequestScheduler>,
    pub(crate) retrier: Arc<Retrier>,
    pub(crate) publisher: Arc<ValuePublisher>,
    pub(crate) access: Arc<AccessControl>,
    pub(crate) view: Arc<NodeView>,
    pub(crate) lookups: Arc<LookupCounter>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) removals: Arc<Removals>,
    pub(crate) store: Arc<Store>,
}

tables!(Fs { event_loops, stand_in, opener, lender, revoker, virtual_files, publisher, shared, store } except {
    hand_over, resolver, directory_editor, attribute_editor, closer, io, scheduler, retrier, access, view, lookups, removals
});

impl Fs {
    /// Builds all components of the filesystem. No kernel is connected yet.
    pub(in crate::fuse) fn new(
        removals: Arc<Removals>,
        settings: &MountSettings,
        inodes: InodeNumberMap,
        loops: EventLoopCounts,
    ) -> Result<Arc<Fs>> {
        let store = Arc::clone(removals.store());
        let inodes = Arc::new(inodes);
        let workers = Arc::new(Workers::start(store.settings().keep_awake, loops.least)?);
        *removals.serving.lock() = Some(MountServingStatus {
            event_loops: loops.all,
            keeps_awake: workers.cpus_kept_awake(),
            lending: Some(false),
            lending_off_reason: None,
        });
        report_disk_errors_to(&store.disk_check);
        let shared = Arc::new(Shared {
            held: Default::default(),
            locked: DirectoryLockRetryTracker::new(),
            retries: Default::default(),
            gate: Default::default(),
            writes: Arc::default(),
            opens: OpenFileTable::new(inodes.daemon_sequence_number()),
            workers,
            cache: Arc::new(KernelCache::new(&store, &inodes)),
            inodes,
            settings: settings.clone(),
        });
        let lookups = LookupCounter::new(&store, &shared);
        let view = NodeView::new(&store, &shared, &lookups);
        let access = AccessControl::new(&store, &shared, &view);
        let publisher = ValuePublisher::new(&store, &shared);
        let retrier = Retrier::new(&store, &shared, &lookups, &view, &publisher);
        let scheduler = RequestScheduler::new(&store, &shared, &view, &publisher);
        let io = FileIo::new(&store, &shared, &view, &publisher, &scheduler);
        let closer = FileCloser::new(&store, &shared, &publisher, &scheduler);
        let virtual_files = VirtualFiles::new(&store, &shared, &removals, &view, &access);
        let revoker = DescriptorRevoker::new(&store, &shared, &lookups, &view);
        let lender = Lender::new(&store, &shared, &view, &access, &scheduler, &virtual_files, &revoker);
        let attribute_editor =
            AttributeEditor::new(&store, &shared, &view, &access, &retrier, &scheduler, &virtual_files);
        let directory_editor =
            DirectoryEditor::new(&store, &shared, &view, &access, &publisher, &retrier, &scheduler);
        let resolver = NameResolver::new(
            &store,
            &shared,
            &lookups,
            &view,
            &access,
            &retrier,
            &scheduler,
            &virtual_files,
            &revoker,
            &lender,
        );
        let opener = FileOpener::new(
            &store,
            &shared,
            &lookups,
            &view,
            &access,
            &publisher,
            &retrier,
            &scheduler,
            &closer,
            &virtual_files,
            &attribute_editor,
        );
        let stand_in =
            store.disk.is_stand_in_store().then(|| StandInRequestFilter::new(&store, &shared, &access));
        let event_loops = EventLoops::new(&shared);
        let hand_over = HandOver::new(&store, &shared, &virtual_files, &lender, &event_loops);

        Ok(Arc::new(Fs {
            idmap: IdmappedMountSupport::default(),
            is_greeted: AtomicBool::new(false),
            hand_over,
            event_loops,
            stand_in,
            opener,
            resolver,
            directory_editor,
            attribute_editor,
            lender,
            revoker,
            virtual_files,
            closer,
            io,
            scheduler,
            retrier,
            publisher,
            access,
            view,
            lookups,
            shared,
            removals,
            store,
        }))
    }
}
