//! `ValuePublisher` publishes or discards written files, and ends the opens of an inode.
//! It owns the list of deferred temporary files.
//! It calls no other room.

mod deferred;
mod ending;
pub(super) mod guards;
mod lost_parts;
mod publish;

use std::sync::Arc;

use crate::fuse::inodes::Inodes;
use crate::fuse::kernel_cache::KernelCache;
use crate::fuse::open_files::pending_write::Writes;
use crate::fuse::open_files::table::OpenFileTable;
use crate::fuse::takeover::gate::Gate;
use crate::store::Store;
use crate::workers::Workers;
use deferred::Deferred;

/// Gives each written file its end.
pub(super) struct ValuePublisher {
    deferred: Deferred,
    gate: Arc<Gate>,
    writes: Arc<Writes>,
    opens: Arc<OpenFileTable>,
    workers: Arc<Workers>,
    cache: Arc<KernelCache>,
    inodes: Arc<Inodes>,
    store: Arc<Store>,
}

tables!(ValuePublisher { deferred, writes } except { gate, opens, workers, cache, inodes, store });

impl ValuePublisher {
    pub(super) fn new(
        store: &Arc<Store>,
        inodes: &Arc<Inodes>,
        cache: &Arc<KernelCache>,
        workers: &Arc<Workers>,
        opens: &Arc<OpenFileTable>,
        writes: &Arc<Writes>,
        gate: &Arc<Gate>,
    ) -> Arc<Self> {
        Arc::new(ValuePublisher {
            deferred: Deferred::default(),
            gate: Arc::clone(gate),
            writes: Arc::clone(writes),
            opens: Arc::clone(opens),
            workers: Arc::clone(workers),
            cache: Arc::clone(cache),
            inodes: Arc::clone(inodes),
            store: Arc::clone(store),
        })
    }
}
