//! `ValueReader` opens values, passes their descriptors to clients, and computes and checks checksums. It owns no state.

mod batches;
pub(crate) mod get;
mod hottest;
mod verify;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::space::lifetimes::KeyLifetimes;
use crate::store::values::hits::HitCounter;
use crate::store::values::tree::KeyTree;

/// Opens values for reading, by the daemon or by a client that gets the descriptor, and verifies their checksums.
pub(crate) struct ValueReader {
    hits: Arc<HitCounter>,
    tree: Arc<KeyTree>,
    lifetimes: Arc<KeyLifetimes>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl ValueReader {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        lifetimes: &Arc<KeyLifetimes>,
        tree: &Arc<KeyTree>,
        hits: &Arc<HitCounter>,
    ) -> Self {
        ValueReader {
            hits: Arc::clone(hits),
            tree: Arc::clone(tree),
            lifetimes: Arc::clone(lifetimes),
            records: Arc::clone(records),
            base: Arc::clone(base),
        }
    }
}
