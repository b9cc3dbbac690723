//! The mount: close-to-open semantics over the store, and the virtual files.
//!
//! `mount/dispatch.rs` hands each request to a *component*: a folder with one type. Its fields are its state, the lower
//! components that it calls, the shared tables (`shared`) and the store. `mount/fs.rs` builds the components, lowest first.

mod access;
#[cfg(feature = "failpoints")]
mod at_rest;
mod attributes;
mod caller;
mod closer;
mod cut_off;
mod event_loops;
mod file_io;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod hand_over;
mod identify;
mod inodes;
mod kernel_cache;
mod lender;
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
mod retry;
mod scheduler;
mod shared;
mod stand_in;
mod takeover;
#[cfg(test)]
mod tests;
mod virtual_files;
mod writes;

use std::time::Duration;

use crate::store::NodeId;
use inodes::virtual_ino::VirtualIno;

pub use inodes::incarnation::Incarnation;

pub(crate) use inodes::inherited::MissingDirectoryCreator;
pub(crate) use kernel_cache::declared_tenants::TenantsFileApplier;
pub use mount::{Mount, Stopper};
pub use takeover::connection::Connection;
pub use takeover::take::{ConnectionInfo, Takeover};

/// How long the kernel may cache entries and attributes. The daemon invalidates what changes.
const CACHE_TTL: Duration = Duration::from_secs(24 * 3600);
const ZERO_TTL: Duration = Duration::ZERO;
/// The kernel's clock is coarse, so a cached entry may outlive its timeout by this much.
const KERNEL_CLOCK_GRANULARITY: Duration = Duration::from_millis(20);
/// The kernel's longest WRITE.
const MAX_WRITE_BYTES: u32 = 1 << 20;

/// What an inode number stands for: a node of the store, or a file in `.fencefs`.
enum NodeOrVirtualInode {
    Node(NodeId),
    Virtual(VirtualIno),
}
