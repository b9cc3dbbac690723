//! A Mooncake directory that is served in place (attached), and the deferred deletion of its values.

use std::sync::atomic::AtomicU64;

use super::deferred::DeferredBucketDeletions;
use super::entry::Layout;
use super::tree::Tree;
use crate::error::Result;
use crate::key::{Key, Tenant};

/// A Mooncake directory that is served in place.
#[derive(Debug)]
pub(in crate::store) struct AttachedMooncakeDir {
    /// The Mooncake directory. Its open descriptor holds the flock that keeps other daemons from serving it.
    pub(in crate::store) tree: Tree,
    pub(in crate::store) deferred: DeferredBucketDeletions,
    /// The number of rejected entries, not counting files that are merely superseded by another file of the same key.
    pub(in crate::store) rejected: AtomicU64,
    /// Failed attempts to unlink a Mooncake file whose key has a newer value in the store.
    pub(in crate::store) failed_retirements: AtomicU64,
    /// The number of values that were copied from this directory into the store.
    pub(in crate::store) migrated: AtomicU64,
}

tables!(AttachedMooncakeDir { tree, deferred });

impl AttachedMooncakeDir {
    /// Postpones deleting the evicted `key`'s value from its Mooncake bucket until this thread's batch of evictions ends.
    /// That value must be the key's only copy. Returns `false` if the value is not in a bucket or the deletion cannot be
    /// deferred; the caller must then delete the value now.
    pub(in crate::store) fn defer_deletion_of_evicted(&self, tenant: &Tenant, key: &Key) -> Result<bool> {
        Ok(match self.tree.find(tenant, key)?.map(|(_, found)| found.layout) {
            Some(Layout::Packed(pack, place)) => self.deferred.try_defer(self.tree.packs(), pack, place),
            _ => false,
        })
    }

    /// Carries out the deferred deletion of `key` from its bucket, if one is pending.
    pub(in crate::store) fn carry_out_deferred_deletion(&self, tenant: &Tenant, key: &Key) -> Result<()> {
        if self.deferred.is_empty() {
            return Ok(());
        }
        let packs = self.tree.packs();
        let spellings = self.tree.tenants().spellings(tenant, key);
        let mut places = spellings.iter().filter_map(|storage_key| packs.find(storage_key.as_bytes()));
        places.try_for_each(|(pack, place)| self.deferred.delete_value_now_if_deferred(packs, pack, place))
    }
}
