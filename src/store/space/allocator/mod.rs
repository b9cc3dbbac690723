//! `SpaceAllocator` finds space for every write: it reserves space for publications and open files, and has keys evicted if too
//! little is free. It owns the locks for freeing disk space. Nothing here is called while a key's lock is held.

mod disk_room;
mod filesystem_quota;
pub mod growth;
mod hard_quota;
mod make_room;
mod queued;
pub mod quota;

use std::sync::{Arc, Once};
use std::time::Instant;

use crate::store::base::Base;
use crate::store::space::evictor::Evictor;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;
use crate::sync::{Mutex, MutexGuard};

/// Reserves space for publications and for open files, and has keys evicted when too little is free.
pub(crate) struct SpaceAllocator {
    /// Locked during each fallocate, so that each call's check for room sees the space that earlier calls took.
    allocations: Mutex<()>,
    /// Locked while a writer evicts for a quota of the filesystem.
    filesystem_quota: Mutex<()>,
    filesystem_quota_warning: Once,
    /// When a write that `--min-free` refused was last logged.
    min_free_logged_at: Mutex<Option<Instant>>,
    evictor: Arc<Evictor>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    base: Arc<Base>,
}

impl SpaceAllocator {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        evictor: &Arc<Evictor>,
    ) -> Self {
        SpaceAllocator {
            allocations: Mutex::default(),
            filesystem_quota: Mutex::default(),
            filesystem_quota_warning: Once::new(),
            min_free_logged_at: Mutex::default(),
            evictor: Arc::clone(evictor),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            base: Arc::clone(base),
        }
    }

    /// Takes the lock that lets only one fallocate run at a time.
    pub(in crate::store) fn lock_fallocate(&self) -> MutexGuard<'_, ()> {
        self.allocations.lock()
    }
}
