//! Survivors: files that programs opened under an earlier daemon and still have open. With passthrough their reads and writes
//! go on without a daemon.
//!
//! A start gives each survivor a node (`find.rs`), so that it counts for its tenant like any other open file. The write
//! watch samples a survivor that is written as an edit in place. Two things differ. The store must ask the disk's filesystem whether
//! the file is still open. And it can stop the descriptors only by revoking them, or else by making the file immutable, which only
//! ext4 applies to descriptors that are open already.

mod adopted;
pub(crate) mod descriptors;
pub(super) mod find;
mod list;

use std::collections::HashMap;
use std::sync::Arc;

use super::Store;
use super::index::NodeId;
use crate::sync::Mutex;

/// The state that only [`Survivors`] uses.
pub(super) struct SurvivorsState {
    by_node: Mutex<HashMap<NodeId, Arc<adopted::Survivor>>>,
    mount: Mutex<Option<Arc<dyn descriptors::Descriptors>>>,
    listing: list::Listing,
    /// The device of the data directory.
    device: u64,
}

impl SurvivorsState {
    pub(super) fn new(device: u64) -> Self {
        SurvivorsState {
            by_node: Mutex::default(),
            mount: Mutex::default(),
            listing: list::Listing::new(),
            device,
        }
    }
}

/// Finds, counts and lists the files that outlive a daemon. It acts for their programs as the mount would, so
/// it uses the store's operations.
#[derive(Clone, Copy)]
pub(crate) struct Survivors<'a> {
    state: &'a SurvivorsState,
    store: &'a Store,
}

impl<'a> Survivors<'a> {
    pub(super) fn new(store: &'a Store) -> Self {
        Survivors { state: &store.survivors, store }
    }
}
