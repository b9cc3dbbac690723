//! Names that a create, an unlink or a rename is changing, or under which an overwrite begins.
//!
//! Each of these changes the key and then the values that are being written under its name, and nothing may come in between. The kernel's
//! lock on the directory keeps out neither a close, which publishes, nor a request that names the key through `by-key`.

use std::sync::Arc;

use super::pending_write::PendingWrite;
use crate::fuse::writes::EntryName;
use crate::store::{NodeId, Staged};
use crate::sync::{Condvar, Mutex, MutexGuard};

#[derive(Default)]
pub(in crate::fuse) struct NameLocks {
    held: Mutex<Vec<Arc<Held>>>,
    freed: Condvar,
}

struct Held {
    names: Vec<EntryName>,
    /// The unpublished value that the holder publishes itself.
    own: Option<NodeId>,
}

pub(in crate::fuse) struct NameGuard<'a>(&'a NameLocks, Arc<Held>);

impl Drop for NameGuard<'_> {
    fn drop(&mut self) {
        self.0.held.lock().retain(|other| !Arc::ptr_eq(other, &self.1));
        self.0.freed.notify_all();
    }
}

impl NameLocks {
    /// Waits for names. Until the guard is dropped, no publication under them begins but that of `own`.
    pub(in crate::fuse) fn lock(&self, names: &[(NodeId, &[u8])], own: Option<NodeId>) -> NameGuard<'_> {
        let wanted =
            Arc::new(Held { names: names.iter().map(|&(dir, name)| (dir, name.into())).collect(), own });
        let mut held = self.held.lock();
        while held.iter().any(|other| other.names.iter().any(|name| wanted.names.contains(name))) {
            self.freed.wait(&mut held);
        }
        held.push(Arc::clone(&wanted));
        NameGuard(self, wanted)
    }

    /// Locks a value for its publication, once nobody holds its name.
    pub(super) fn lock_to_publish<'a>(&self, writing: &'a PendingWrite) -> MutexGuard<'a, Staged> {
        loop {
            let staged = writing.staged.lock();
            let mut held = self.held.lock();
            let is_in_the_way =
                |other: &Arc<Held>| other.own != Some(writing.node) && other.names.contains(&writing.place());
            if !staged.is_staged() || !held.iter().any(is_in_the_way) {
                return staged;
            }
            drop(staged);
            self.freed.wait(&mut held);
        }
    }
}
