//! `NodeView` resolves a node for one caller: which file the caller means by it, and that file's attributes. It owns no
//! state.

mod attr;
mod statfs;
pub(super) mod subject;

use std::sync::Arc;

use crate::fuse::lookup_counts::LookupCounter;
use crate::fuse::shared::Shared;
use crate::store::Store;

/// Combines what the store, the open files and the staged writes know about a node.
pub(super) struct NodeView {
    is_stand_in: bool,
    lookups: Arc<LookupCounter>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

impl NodeView {
    pub(super) fn new(store: &Arc<Store>, shared: &Arc<Shared>, lookups: &Arc<LookupCounter>) -> Arc<Self> {
        Arc::new(NodeView {
            is_stand_in: store.disk.is_stand_in_store(),
            lookups: Arc::clone(lookups),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
