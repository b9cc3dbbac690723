//! `KeyTree` answers questions about keys, directories and tenants, and counts the references to their nodes. It owns
//! no state. It changes a record only to move an invalid one to the quarantine.

pub(crate) mod entry_name;
mod listing;
mod longest_key;
pub(in crate::store) mod nodes;
mod tenants;

use std::sync::Arc;

use crate::store::base::Base;
use crate::store::records::Records;
use crate::store::space::lifetimes::KeyLifetimes;

/// Looks up and lists nodes, and counts the references to them.
pub(crate) struct KeyTree {
    lifetimes: Arc<KeyLifetimes>,
    records: Arc<Records>,
    base: Arc<Base>,
}

impl KeyTree {
    pub(in crate::store) fn new(
        base: &Arc<Base>,
        records: &Arc<Records>,
        lifetimes: &Arc<KeyLifetimes>,
    ) -> Self {
        KeyTree { lifetimes: Arc::clone(lifetimes), records: Arc::clone(records), base: Arc::clone(base) }
    }
}
