//! Defers the deletion of evicted values from their buckets until the batch of evictions ends.
//!
//! A crash during the batch brings the evicted values back, but never a value that has since been overwritten: if a key
//! gets a newer record, its old value is deleted from the bucket before that record can be unlinked. All deferred
//! deletions are also carried out before a directory or tenant is removed or renamed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::thread::ThreadId;

use super::packs::MooncakePackFiles;
use super::take_out::Punch;
use crate::error::Result;
use crate::format::legacy::{Pack, Place};
use crate::sync::{Mutex, scheduled_thread_id};

/// Once a thread has deferred this many bytes, the values are deleted without waiting for its batch to end. If more
/// evicted bytes stayed on disk, the free-space check would conclude that another program is filling the disk.
const MAX_DEFERRED_BYTES_PER_THREAD: u64 = 8 << 20;
/// A deferred deletion counts as at least this many bytes towards a thread's limit, which bounds the number of tiny values.
const MIN_COUNTED_BYTES_PER_VALUE: u64 = 4096;

#[derive(Debug, Default)]
pub(in crate::store) struct DeferredBucketDeletions(Mutex<DeferredDeletionState>);

tables!(DeferredBucketDeletions { 0 });

#[derive(Debug, Default)]
struct DeferredDeletionState {
    values: BTreeMap<Pack, BTreeSet<Place>>,
    /// The threads that are in a batch of evictions, each with the bytes of the values whose deletion it has deferred.
    batches: HashMap<(ThreadId, usize), u64>,
    /// Whether the last attempt to delete the deferred values failed. Until one succeeds, no deletion is deferred, so that
    /// each eviction sees its own error.
    has_failed: bool,
}

tables!(DeferredDeletionState { values, batches });

fn this_thread() -> (ThreadId, usize) {
    (std::thread::current().id(), scheduled_thread_id())
}

impl DeferredBucketDeletions {
    /// Begins a batch of evictions on this thread. Returns `false` if the thread is already in a batch.
    pub(in crate::store) fn begin_eviction_batch(&self) -> bool {
        let mut state = self.0.lock();
        !state.batches.contains_key(&this_thread()) && state.batches.insert(this_thread(), 0).is_none()
    }

    /// Ends this thread's batch of evictions. If the thread has deferred any deletions, carries them out now.
    pub(in crate::store) fn end_batch_and_delete(&self, packs: &MooncakePackFiles) -> Result<()> {
        let bytes = self.0.lock().batches.remove(&this_thread());
        if bytes.is_some_and(|bytes| bytes > 0) { self.delete_all_now(packs) } else { Ok(()) }
    }

    /// Leaves a value in its bucket until this thread's batch ends. Returns `false` if the caller must delete
    /// it now.
    pub(in crate::store) fn try_defer(&self, packs: &MooncakePackFiles, pack: Pack, place: Place) -> bool {
        let (bytes, has_failed) = {
            let state = self.0.lock();
            (state.batches.get(&this_thread()).copied(), state.has_failed)
        };
        let Some(mut bytes) = bytes else { return false };
        if has_failed || bytes >= MAX_DEFERRED_BYTES_PER_THREAD {
            if self.delete_all_now(packs).is_err() {
                return false;
            }
            bytes = 0;
        }
        let mut state = self.0.lock();
        state.batches.insert(this_thread(), bytes + place.value.bytes.max(MIN_COUNTED_BYTES_PER_VALUE));
        state.values.entry(pack).or_default().insert(place);
        true
    }

    pub(in crate::store) fn is_empty(&self) -> bool {
        self.0.lock().values.is_empty()
    }

    /// If the value at `place` is deferred, deletes it now, with the other deferred values of its bucket.
    pub(in crate::store) fn delete_value_now_if_deferred(
        &self,
        packs: &MooncakePackFiles,
        pack: Pack,
        place: Place,
    ) -> Result<()> {
        let is_deferred = self.0.lock().values.get(&pack).is_some_and(|places| places.contains(&place));
        if is_deferred { self.delete_from_bucket_now(packs, pack) } else { Ok(()) }
    }

    /// Deletes all deferred values from their buckets now.
    pub(in crate::store) fn delete_all_now(&self, packs: &MooncakePackFiles) -> Result<()> {
        let buckets: Vec<Pack> = self.0.lock().values.keys().copied().collect();
        let flushed = buckets
            .into_iter()
            .map(|pack| self.delete_from_bucket_now(packs, pack))
            .fold(Ok(()), Result::and);
        self.0.lock().has_failed = flushed.is_err();
        flushed
    }

    fn delete_from_bucket_now(&self, packs: &MooncakePackFiles, pack: Pack) -> Result<()> {
        // Keep the values in the deferred list until they are deleted, so that a concurrent `delete_value_now_if_deferred`
        // still finds them and waits for the deletion.
        let Some(places) = self.0.lock().values.get(&pack).cloned() else { return Ok(()) };
        packs.delete_selected_values(pack, Punch::DeletedValues, &|value| places.contains(&value.place))?;
        let mut state = self.0.lock();
        if let Some(left) = state.values.get_mut(&pack) {
            left.retain(|place| !places.contains(place));
            if left.is_empty() {
                state.values.remove(&pack);
            }
        }
        Ok(())
    }
}
