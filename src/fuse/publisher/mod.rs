//! `ValuePublisher` publishes or discards written files, and ends the opens of an inode. It owns the lists of closed
//! files that wait for their last RELEASE or their rename. It calls no other component of `fuse/`.

mod closed;
mod deferred;
mod ending;
pub(super) mod guards;
mod last_close;
mod lost_parts;
mod open_inodes;
mod publish;
mod rivals;

use std::sync::Arc;

use crate::fuse::publisher::closed::ClosedValues;
use crate::fuse::publisher::deferred::DeferredPublications;
use crate::fuse::shared::Shared;
use crate::store::Store;

/// Publishes or discards each written file.
pub(super) struct ValuePublisher {
    closed: ClosedValues,
    deferred: DeferredPublications,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

tables!(ValuePublisher { closed, deferred } except { shared, store });

impl ValuePublisher {
    pub(super) fn new(store: &Arc<Store>, shared: &Arc<Shared>) -> Arc<Self> {
        Arc::new(ValuePublisher {
            closed: ClosedValues::default(),
            deferred: DeferredPublications::default(),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }
}
