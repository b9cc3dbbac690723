//! A Mooncake directory that is served in place (attached): the opening of its values, and their deferred deletion.

use std::fs::File;
use std::sync::atomic::AtomicU64;

use super::deferred::DeferredBucketDeletions;
use super::entry::{Layout, LegacyFile};
use super::tree::Tree;
use crate::error::Result;
use crate::format::legacy::Span;
use crate::key::{Key, Tenant};
use crate::os::{self, RangeLock};
use crate::store::base::report::errors::BackgroundErrorLog;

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
    /// Opens the file that holds a key's value, to read the value. `None` if the file is gone or invalid.
    pub(in crate::store) fn open_value(
        &self,
        tenant: &Tenant,
        key: &Key,
    ) -> Result<Option<(File, LegacyFile)>> {
        let found = self.tree.find(tenant, key)?;
        Ok(found.filter(|(file, found)| lock_value_range_in_shared_file(file, found)))
    }

    /// Begins to defer this thread's deletions of evicted values from buckets. `None` if the thread does so already.
    pub(in crate::store) fn begin_eviction_batch<'a>(
        &'a self,
        errors: &'a BackgroundErrorLog,
    ) -> Option<EvictionBatch<'a>> {
        if !self.deferred.begin_eviction_batch() {
            return None;
        }
        Some(EvictionBatch { attached: self, errors })
    }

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

    /// Carries out the deferred deletions of all keys.
    pub(in crate::store) fn carry_out_all_deferred_deletions(&self) -> Result<()> {
        if self.deferred.is_empty() {
            return Ok(());
        }
        self.deferred.delete_all_now(self.tree.packs())
    }
}

/// While this guard lives, values that this thread evicts are not yet deleted from their buckets. Dropping the guard
/// deletes them on the disk.
pub(in crate::store) struct EvictionBatch<'a> {
    attached: &'a AttachedMooncakeDir,
    errors: &'a BackgroundErrorLog,
}

impl Drop for EvictionBatch<'_> {
    fn drop(&mut self) {
        if let Err(e) = self.attached.deferred.end_batch_and_delete(self.attached.tree.packs()) {
            let sentence = format!("cannot yet delete evicted values from their legacy buckets: {e}");
            log::warn!("{sentence}");
            self.errors.note_private_error(sentence);
        }
    }
}

/// For a value that is packed into one file with others, takes a shared lock on its byte range, so that the range
/// is not reused while `file` is open. Returns whether the value is safe to read, which is always so for a value
/// with a file of its own.
fn lock_value_range_in_shared_file(file: &File, found: &LegacyFile) -> bool {
    let Layout::Packed(_, place) = found.layout else { return true };
    let Span { offset, bytes } = found.value;
    os::lock_range(file, RangeLock::Shared, offset, bytes).is_ok_and(|is_free| is_free)
        && place.is_of(found.storage_key.as_bytes(), file).is_ok_and(|is_there| is_there)
}
