//! What the kernel remembers of a scope whose removal was accepted: nothing, before anybody is told of that.

use std::sync::Arc;

use super::KernelCache;
use crate::error::{Error, Result};
use crate::fuse::Fs;
use crate::store::NodeId;

/// Has the store ask this mount whenever it accepts a removal.
pub(in crate::fuse) fn start(fs: &Arc<Fs>) {
    let store = Arc::clone(&fs.store);
    let fs = Arc::downgrade(fs);
    store.on_accepted(Arc::new(move || fs.upgrade().is_none_or(|fs| fs.cache.forget_names())));
}

impl KernelCache {
    /// Has the kernel look up every name again before it uses it: one word, which takes no lock there, whatever number of keys
    /// that is. A look-up that was answered before counts as one from before, too. `false` where the kernel knows no such word
    /// (before Linux 6.16).
    ///
    /// What is open stays as it is. A listing that the kernel has kept goes with the times of its directory.
    fn forget_names(&self) -> bool {
        let listed: Vec<NodeId> = self.listed.lock().iter().copied().collect();
        for dir in listed {
            if self.store.home_of(dir).is_ok_and(|home| home.fence.closed_towards().is_some()) {
                self.listing_changed(dir);
            }
        }
        match self.new_epoch() {
            Err(e) => {
                log::debug!("the kernel forgets name by name: {e}");
                false
            }
            Ok(()) => true,
        }
    }

    fn new_epoch(&self) -> Result<()> {
        step!("boundary.epoch");
        match self.notifier() {
            Some(notifier) => notifier.inc_epoch().map_err(|e| Error::os("cannot begin a new epoch", e)),
            // Nobody is left who remembers.
            None => Ok(()),
        }
    }
}
