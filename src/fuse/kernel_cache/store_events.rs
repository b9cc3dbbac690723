//! Passes the store's events on: deleted entries, shortened times to live, emptied tenants and ended removals.
//!
//! The listening thread must not wait for a kernel lock, whose holder may itself be waiting for a removal to end. So
//! invalidations that need such a lock go to other threads.

use std::sync::Arc;

use super::KernelCache;
use super::invalidate::Invalidator;
use crate::config::limits;
use crate::error::Result;
use crate::store::Event;
use crate::sync::{Mutex, spawn};
use crate::workers::Workers;
use crate::workers::pool::Pool;

/// Starts the thread that turns the store's events, such as evictions, into invalidations of the kernel's cache.
pub(in crate::fuse) fn start_forwarding_store_events(
    cache: &Arc<KernelCache>,
    workers: &Arc<Workers>,
    invalidator: Invalidator,
) -> Result<()> {
    let events = cache.store.events.subscribe();
    let cache = Arc::downgrade(cache);
    let workers = Arc::downgrade(workers);
    // A removal may have millions of entries, and other tenants' events and removals must not wait for them.
    let removals = Pool::with_threads_on_demand("fencefs-removed", limits::REMOVALS_AT_ONCE);
    let invalidator = Arc::new(Mutex::new(invalidator));
    spawn("fencefs-events", move || {
        while let Ok(event) = events.recv() {
            let Some(cache) = cache.upgrade() else { return };
            match event {
                Event::Gone { parent, name, node } => {
                    stall!("events.gone");
                    cache.invalidate_listing(parent);
                    cache.invalidate_attributes_and_entry(parent, name, node);
                }
                Event::Emptied { directories, known, forgotten } => {
                    let invalidator = Arc::clone(&invalidator);
                    removals.run(move || {
                        cache.invalidate_removed_nodes(&invalidator, &directories, known);
                        drop(forgotten);
                    });
                }
                Event::Ages { parent, name, node } => {
                    cache.invalidate_attributes_and_entry(parent, name, node)
                }
                Event::Opened => {
                    workers.upgrade().iter().for_each(|workers| workers.removal_wait_queue().notify_change())
                }
            }
        }
    })
}
