//! The tables and threads that the mount's components share. They call no component.

use std::sync::Arc;

use crate::config::MountSettings;
use crate::fuse::inodes::InodeNumberMap;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::open_files::pending_write::PendingWriteTable;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::retry::locked_dirs::DirectoryLockRetryTracker;
use crate::fuse::retry::table::RetryTable;
use crate::fuse::takeover::gate::HandOverGate;
use crate::fuse::takeover::held::RequestsHeldForNextDaemon;
use crate::workers::Workers;

/// The parts that every component reaches through its field `shared`.
pub(super) struct Shared {
    pub(super) held: RequestsHeldForNextDaemon,
    pub(super) locked: DirectoryLockRetryTracker,
    pub(super) retries: RetryTable,
    pub(super) gate: HandOverGate,
    pub(super) writes: Arc<PendingWriteTable>,
    pub(super) opens: OpenFileTable,
    pub(super) workers: Arc<Workers>,
    pub(super) cache: Arc<KernelCache>,
    pub(super) inodes: Arc<InodeNumberMap>,
    pub(super) settings: MountSettings,
}

tables!(Shared { held, locked, retries, gate, writes, opens, workers, cache, inodes } except { settings });
