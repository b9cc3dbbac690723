//! The mount: close-to-open semantics over the store, and the virtual files.
//!
//! `Fs` is thin: `dispatch` hands each request to the folder that holds its group of operations.

#[cfg(feature = "failpoints")]
mod at_rest;
mod caller;
mod dispatch;
mod event_loops;
mod forget;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod identify;
mod in_hand;
mod init;
mod inodes;
mod kernel_cache;
mod loads;
mod locked_dirs;
mod mount;
mod namespace;
mod open_files;
mod passthrough;
mod read_window;
mod reply;
mod schedule;
mod stand_in;
mod takeover;
#[cfg(test)]
mod tests;
mod virtual_files;
mod writes;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use fuser::INodeNo;

use crate::config::MountSettings;
use crate::control::removals::Removals;
use crate::error::{Error, Kind, Result};
use crate::key::RESERVED;
use crate::os::mountinfo;
use crate::store::{NodeId, Store};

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
    Virtual(virtual_files::VirtualIno),
}

/// The filesystem, shared by the event loops and the threads beside them. Each part keeps its fields to its own file or folder.
struct Fs {
    /// For work that a method without an `Arc` hands to another thread.
    me: Weak<Fs>,
    store: Arc<Store>,
    removals: Arc<Removals>,
    settings: MountSettings,
    inodes: Arc<inodes::Inodes>,
    cache: kernel_cache::KernelCache,
    workers: crate::workers::Workers,
    /// The descriptors that added event loops read from.
    added_loops: parking_lot::Mutex<Vec<crate::os::device::Number>>,
    opens: open_files::table::OpenFileTable,
    writes: Arc<open_files::pending_write::Writes>,
    deferred: open_files::deferred::Deferred,
    aliases: open_files::cut_off::Aliases,
    channels: loads::channels::Channels,
    /// Threads whose request was answered with ESTALE, which the kernel retries.
    retries: open_files::retried_lookups::Retries,
    locked: locked_dirs::LockedDirs,
    streams: virtual_files::streams::Streams,
    gate: takeover::gate::Gate,
    /// Set in a stand-in.
    stand_in: Option<stand_in::StandIn>,
    held: takeover::held::HeldRequests,
    /// Set if another daemon may take the connection over.
    backings: OnceLock<Arc<takeover::backings::Backings>>,
    idmap: identify::Idmap,
    passthrough: AtomicBool,
    /// `--direct-io native`.
    has_native_direct_io: AtomicBool,
    /// `--uncached-writes`.
    has_uncached_writes: AtomicBool,
    /// An on-access scanner has opened a file that was being written.
    has_scanner: AtomicBool,
    /// The kernel has sent INIT.
    is_greeted: AtomicBool,
}

tables!(Fs {
    store, inodes, cache, workers, added_loops, opens, writes, deferred, aliases, channels, retries, locked,
    streams, gate, stand_in, held, backings
} except { removals, settings });

impl Fs {
    fn inode(&self, ino: INodeNo) -> Inode {
        match self.inodes.virtual_number(ino) {
            Some(number) => Inode::Virtual(virtual_files::VirtualIno::from_number(number)),
            None => Inode::Node(self.inodes.node_or_nowhere(ino)),
        }
    }

    fn virtual_ino(&self, v: virtual_files::VirtualIno) -> INodeNo {
        INodeNo(self.inodes.incarnation().mark(v.number()))
    }

    /// Whether the mount is read-only now. The kernel does not tell the daemon of a remount.
    fn is_read_only(&self) -> bool {
        let mut mounts = mountinfo::read().unwrap_or_default();
        mounts.retain(|mount| mount.is_of(self.store.path()));
        if mounts.is_empty() { self.began_read_only() } else { mounts.iter().all(|mount| mount.is_read_only) }
    }

    fn began_read_only(&self) -> bool {
        self.settings.kernel_options.iter().any(|option| option == "ro")
    }

    fn is_passthrough(&self) -> bool {
        self.passthrough.load(Ordering::Relaxed)
    }

    /// Whether `.fencefs` is the reserved name in this directory.
    fn reserves(&self, parent: NodeId, name: &[u8]) -> bool {
        name == RESERVED && (parent == self.inodes.top() || self.store.records().is_tenant_dir(parent))
    }

    /// Refuses changes of the reserved name.
    fn unreserved(&self, parent: NodeId, name: &[u8]) -> Result<()> {
        if self.reserves(parent, name) {
            Err(Error::new(Kind::NotPermitted, "the name .fencefs is reserved here"))
        } else {
            Ok(())
        }
    }
}
