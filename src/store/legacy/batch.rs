//! Batches of evictions: the victims in one bucket share one new index and its syncs.

use super::attach::Attached;
use super::entry::Layout;
use crate::error::Result;
use crate::key::{Key, Tenant};
use crate::store::Store;

/// While this lives, what its thread evicts from buckets is deferred. Dropping it writes to the disk: not under the index lock.
pub(in crate::store) struct EvictionBatch<'a>(Option<(&'a Store, &'a Attached)>);

impl Drop for EvictionBatch<'_> {
    fn drop(&mut self) {
        if let Some((store, attached)) = self.0
            && let Err(e) = attached.deferred.end(attached.tree.packs())
        {
            let sentence = format!("cannot yet delete evicted values from their legacy buckets: {e}");
            log::warn!("{sentence}");
            store.note_error(sentence);
        }
    }
}

impl Store {
    /// Begins a batch of evictions on this thread, unless it is in one.
    pub(in crate::store) fn batch_evictions(&self) -> EvictionBatch<'_> {
        let attached = self.attached.as_ref().filter(|attached| attached.deferred.begin());
        EvictionBatch(attached.map(|attached| (self, attached)))
    }

    /// Takes all evicted values out of their buckets, before a directory loses its name: a crash would bring them back under it.
    pub(in crate::store) fn flush_evictions(&self) -> Result<()> {
        let attached = self.attached.as_ref().filter(|attached| !attached.deferred.is_empty());
        attached.map_or(Ok(()), |attached| attached.deferred.flush(attached.tree.packs()))
    }
}

impl Attached {
    /// Defers the deletion of a key's only copy, if that is in a bucket and this thread in a batch; whether it did.
    pub(super) fn defer(&self, tenant: &Tenant, key: &Key) -> Result<bool> {
        Ok(match self.tree.find(tenant, key)?.map(|(_, found)| found.layout) {
            Some(Layout::Packed(pack, place)) => self.deferred.defer(self.tree.packs(), pack, place),
            _ => false,
        })
    }

    /// Takes an evicted value of a key out of its bucket, if it is still there.
    pub(super) fn flush_key(&self, tenant: &Tenant, key: &Key) -> Result<()> {
        if self.deferred.is_empty() {
            return Ok(());
        }
        let packs = self.tree.packs();
        let spellings = self.tree.tenants().spellings(tenant, key);
        let mut places = spellings.iter().filter_map(|storage_key| packs.find(storage_key.as_bytes()));
        places.try_for_each(|(pack, place)| self.deferred.flush_value(packs, pack, place))
    }
}
