//! The mount: close-to-open semantics over the store, and the virtual files.
//!
//! `Fs` is thin: `dispatch` hands each request to the folder that holds its group of operations.

mod access;
#[cfg(feature = "failpoints")]
mod at_rest;
mod attributes;
mod caller;
mod closer;
mod cut_off;
mod dispatch;
mod event_loops;
mod file_io;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod hand_over;
mod identify;
mod in_hand;
mod init;
mod inodes;
mod kernel_cache;
mod loads;
mod locked_dirs;
mod lookup_counts;
mod mount;
mod namespace;
mod node_view;
mod open_files;
mod opener;
mod passthrough;
mod publisher;
mod read_window;
mod reply;
mod resolver;
mod scheduler;
mod stand_in;
mod takeover;
#[cfg(test)]
mod tests;
mod tickets;
mod virtual_files;
mod writes;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use crate::config::MountSettings;
use crate::control::removals::Removals;
use crate::store::{NodeId, Store};
use crate::workers::Workers;
use access::AccessControl;
use attributes::AttributeEditor;
use closer::FileCloser;
use cut_off::DescriptorRevoker;
use event_loops::EventLoops;
use file_io::FileIo;
use hand_over::HandOver;
use identify::Idmap;
use inodes::Inodes;
use inodes::virtual_ino::VirtualIno;
use kernel_cache::KernelCache;
use loads::RecordLender;
use locked_dirs::LockedDirs;
use lookup_counts::LookupCounter;
use namespace::DirectoryEditor;
use node_view::NodeView;
use open_files::pending_write::Writes;
use open_files::retried_lookups::Retries;
use open_files::table::OpenFileTable;
use opener::FileOpener;
use publisher::ValuePublisher;
use resolver::NameResolver;
use scheduler::RequestScheduler;
use scheduler::schedule::Scheduled;
use stand_in::StandInScreen;
use takeover::gate::Gate;
use takeover::held::HeldRequests;
use tickets::RetryTickets;
use virtual_files::VirtualFiles;

pub use crate::channels::threads::HELD_THREADS;
pub use crate::os::{fusermount, mounts::detach};
pub use inodes::incarnation::Incarnation;

pub(crate) use inodes::inherited::MakeDirectory;
pub(crate) use kernel_cache::declared_tenants::TenantDeclarer;
pub use mount::{Mount, Stopper};
pub use takeover::connection::Connection;
pub use takeover::take::{ConnectionInfo, Takeover};

/// How long the kernel may cache entries and attributes. The daemon invalidates what changes.
const CACHE_TTL: Duration = Duration::from_secs(24 * 3600);
const NO_CACHE: Duration = Duration::ZERO;
/// How much later than it was told the kernel's coarse clock may forget.
const CLOCK_TICK: Duration = Duration::from_millis(20);
/// The kernel's longest WRITE.
const MAX_WRITE_BYTES: u32 = 1 << 20;

/// What a number stands for.
enum Inode {
    Node(NodeId),
    Virtual(VirtualIno),
}

/// The filesystem, shared by the event loops and the threads beside them. Each part keeps its fields to its own file or folder.
struct Fs {
    idmap: Idmap,
    /// The kernel has sent INIT.
    is_greeted: AtomicBool,
    hand_over: Arc<HandOver>,
    event_loops: Arc<EventLoops>,
    /// Set in a stand-in.
    stand_in: Option<Arc<StandInScreen>>,
    opener: Arc<FileOpener>,
    resolver: Arc<NameResolver>,
    directory_editor: Arc<DirectoryEditor>,
    attribute_editor: Arc<AttributeEditor>,
    lender: Arc<RecordLender>,
    revoker: Arc<DescriptorRevoker>,
    virtual_files: Arc<VirtualFiles>,
    closer: Arc<FileCloser>,
    io: Arc<FileIo>,
    scheduler: Arc<RequestScheduler>,
    tickets: Arc<RetryTickets>,
    publisher: Arc<ValuePublisher>,
    access: Arc<AccessControl>,
    view: Arc<NodeView>,
    lookups: Arc<LookupCounter>,
    held: Arc<HeldRequests>,
    locked: Arc<LockedDirs>,
    retries: Arc<Retries>,
    gate: Arc<Gate>,
    writes: Arc<Writes>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<Inodes>,
    settings: Arc<MountSettings>,
    removals: Arc<Removals>,
    store: Arc<Store>,
}

tables!(Fs {
    hand_over, event_loops, stand_in, opener, lender, revoker, virtual_files, scheduler, tickets, publisher,
    gate, opens, workers, cache, inodes, store
} except {
    resolver, directory_editor, attribute_editor, closer, io, access, view, lookups, held, locked, retries,
    writes, settings, removals
});

impl Scheduled for Fs {
    fn scheduler(&self) -> &RequestScheduler {
        &self.scheduler
    }
}
