//! `FileOpener` decides which value an open or a create gets, and makes its handle. It owns the backing ids, the inodes that
//! are open from earlier daemons, and the options that say how the kernel uses a handle.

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
use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::node_view::NodeView;
use crate::fuse::publisher::ValuePublisher;
use crate::fuse::retry::{Retried, Retrier};
use crate::fuse::scheduler::RequestScheduler;
use crate::fuse::scheduler::schedule::Scheduled;
use crate::fuse::shared::Shared;
use crate::fuse::takeover::backings::BackingFileRegistry;
use crate::fuse::virtual_files::VirtualFiles;
use crate::store::Store;
use crate::sync::Mutex;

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
    retrier: Arc<Retrier>,
    publisher: Arc<ValuePublisher>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    lookups: Arc<LookupCounter>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

tables!(FileOpener { backings, inherited } except { attribute_editor, virtual_files, closer, scheduler, retrier, publisher, access, view, lookups, shared, store });

impl Scheduled for FileOpener {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}

impl Retried for FileOpener {
    fn retrier(&self) -> &Arc<Retrier> {
        &self.retrier
    }
}

impl FileOpener {
    #[expect(clippy::too_many_arguments, reason = "one for each part that the component uses")]
    pub(super) fn new(
        store: &Arc<Store>,
        shared: &Arc<Shared>,
        lookups: &Arc<LookupCounter>,
        view: &Arc<NodeView>,
        access: &Arc<AccessControl>,
        publisher: &Arc<ValuePublisher>,
        retrier: &Arc<Retrier>,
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
            retrier: Arc::clone(retrier),
            publisher: Arc::clone(publisher),
            access: Arc::clone(access),
            view: Arc::clone(view),
            lookups: Arc::clone(lookups),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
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
