//! `Evictor` chooses and deletes keys and empty directories, for a limit, a command or expiry. It owns the state of
//! the evictions that are under way. An eviction takes its victim's key lock, so nothing that may evict is called
//! while a key's lock is held.

pub(in crate::store) mod admission;
mod allowance;
mod deleted_files;
mod directories;
mod expiry;
pub(in crate::store) mod relief;
mod room;
mod swap;
mod victim;
pub(in crate::store) mod victims;
mod watermarks;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::base::index::open_nodes::BytesByTenant;
use crate::store::records::Records;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::space::meter::SpaceMeter;
use crate::store::space::quotas::Quotas;
use crate::sync::{Condvar, Mutex};

/// Evicts and expires keys.
pub(crate) struct Evictor {
    relief: Mutex<relief::DiskShortageHistory>,
    /// By tenant, the bytes that puts evicted needlessly from its guaranteed space. Its later puts evict that much less.
    swap_credits: Mutex<BytesByTenant>,
    /// Notified when a victim has been deleted or spared. Its waiters hold the lock of the index.
    departed: Condvar,
    unfinished: Mutex<watermarks::UnfinishedEvictions>,
    lifetimes: Arc<KeyLifetimes>,
    meter: Arc<SpaceMeter>,
    quotas: Arc<Quotas>,
    records: Arc<Records>,
    base: Arc<Base>,
}

tables!(Evictor { swap_credits, unfinished } except { lifetimes, meter, quotas, records, base });

impl Evictor {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        quotas: &Arc<Quotas>,
        meter: &Arc<SpaceMeter>,
        lifetimes: &Arc<KeyLifetimes>,
    ) -> Self {
        Evictor {
            relief: Mutex::default(),
            swap_credits: Mutex::default(),
            departed: Condvar::new(),
            unfinished: Mutex::default(),
            lifetimes: Arc::clone(lifetimes),
            meter: Arc::clone(meter),
            quotas: Arc::clone(quotas),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
