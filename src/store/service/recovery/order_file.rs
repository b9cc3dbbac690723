//! The file `order`, which saves the eviction order for a start that scans the records.
//!
//! The file is only a hint, and never proves that a key exists. It is written at a clean stop, and periodically by a
//! background thread. Keys that the file lists are evicted first, in the listed order; other keys count as newer.

use std::io::{BufReader, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Recovery;
use crate::config::Durability;
use crate::error::Result;
use crate::format::{layout, order};
use crate::key::Digest;
use crate::long_step::{LongStep, LongStepKind};
use crate::os::Dir;
use crate::os::OpenFor;
use crate::store::base::index::{Index, NodeId};
use crate::store::base::policy::Heat;
use crate::store::base::root::root_file::RootFileReplacement;

/// The rank of a value that the file `order` does not list. It sorts after all others.
pub(in crate::store) const NO_SAVED_EVICTION_RANK: u32 = u32::MAX;

/// Progress is reported after this many keys.
const KEYS_PER_PROGRESS_REPORT: usize = 1 << 12;
/// The average number of keys in a hash bucket of the saved eviction order, which one look-up has to search.
const AVERAGE_KEYS_PER_BUCKET: usize = 8;

/// A key's position in the saved eviction order, and the state that the eviction policy kept for the key (`Heat`).
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct SavedEvictionRank {
    pub(in crate::store) rank: u32,
    pub(super) heat: Heat,
}

impl SavedEvictionRank {
    fn unknown() -> SavedEvictionRank {
        SavedEvictionRank { rank: NO_SAVED_EVICTION_RANK, heat: Heat::default() }
    }
}

/// The saved eviction order, indexed by the high 64 bits of each key's digest. Those bits also choose the shard, so the
/// keys of a shard are neighbours in memory. Keys that collide share a position, which is harmless because the order is
/// only a hint.
#[derive(Default)]
pub(in crate::store) struct SavedEvictionOrder {
    sorted: Vec<(u64, SavedEvictionRank)>,
    /// Where each bucket of digests begins in `sorted`, and where the last one ends. A search of all keys would miss the
    /// processor's cache at every step.
    starts: Vec<u32>,
}

/// The hash bucket for a digest's high bits, in a table of `keys` keys.
fn bucket_of(high: u64, keys: usize) -> usize {
    ((u128::from(high) * keys.div_ceil(AVERAGE_KEYS_PER_BUCKET) as u128) >> 64) as usize
}

impl SavedEvictionOrder {
    /// Parses the file `order`, as far as it is complete. Returns `None` if its header is unknown.
    pub(in crate::store) fn read(file: impl Read) -> Option<SavedEvictionOrder> {
        let entries = order::decode(file)?;
        let mut saved_order = Vec::new();
        let step = LongStep::begin(LongStepKind::ReadingOrder);
        for (rank, (digest, heat)) in (0..NO_SAVED_EVICTION_RANK).zip(entries) {
            let heat = heat.map_or_else(Heat::default, Heat::from_byte);
            saved_order.push((digest.high(), SavedEvictionRank { rank, heat }));
            if saved_order.len().is_multiple_of(KEYS_PER_PROGRESS_REPORT) {
                step.advance(KEYS_PER_PROGRESS_REPORT);
            }
        }
        saved_order.sort_unstable_by_key(|(high, saved_rank)| (*high, saved_rank.rank));
        let mut starts = vec![0];
        for ((high, _), at) in saved_order.iter().zip(0..) {
            starts.resize(bucket_of(*high, saved_order.len()) + 1, at);
        }
        starts.push(saved_order.len() as u32);
        Some(SavedEvictionOrder { sorted: saved_order, starts })
    }

    pub(in crate::store) fn rank_of(&self, digest: Digest) -> SavedEvictionRank {
        let bucket = bucket_of(digest.high(), self.sorted.len());
        let Some(&[start, end]) = self.starts.get(bucket..bucket + 2) else {
            return SavedEvictionRank::unknown();
        };
        let keys = &self.sorted[start as usize..end as usize];
        let found = keys.get(keys.partition_point(|(high, _)| *high < digest.high()));
        found
            .filter(|(high, _)| *high == digest.high())
            .map_or(SavedEvictionRank::unknown(), |(_, saved_rank)| *saved_rank)
    }
}

/// Creates the temporary file that will replace `order`, the saved eviction order, and writes its header.
pub(super) fn create_order_file(root: &Dir) -> Result<RootFileReplacement<'_>> {
    step!("order.write");
    let mut file = RootFileReplacement::create(root, layout::ORDER, Durability::Fsync)?;
    file.write(order::MAGIC)?;
    Ok(file)
}

impl Index {
    /// Encodes a node's entry in the file `order`. Returns `None` if the node is not a linked value.
    fn order_file_entry_of(&self, id: NodeId, heat: Heat) -> Option<[u8; order::ENTRY_BYTES]> {
        let node = self.linked(id).ok().filter(|n| n.dir.is_none())?;
        let tenant_epoch = &self.tenant_of(id).ok()?.tenant_epoch;
        let key = self.key_of(id.slot()).ok()?;
        Some(order::encode_entry(Digest::of(&tenant_epoch.tenant, key.as_bytes(), node.kind), heat.byte()))
    }
}

impl Recovery {
    /// Reads the saved eviction order. It is empty if the file is missing or unreadable.
    pub(in crate::store) fn read_saved_eviction_order(&self) -> SavedEvictionOrder {
        let Ok(Some(file)) = self.base.root.dir.open_file(layout::ORDER, OpenFor::Read) else {
            return SavedEvictionOrder::default();
        };
        SavedEvictionOrder::read(BufReader::new(file)).unwrap_or_else(|| {
            log::warn!(
                "the store's file `order` cannot be read; the eviction order is rebuilt from the records' \
                 timestamps"
            );
            SavedEvictionOrder::default()
        })
    }

    /// Writes the file `order`, while clients go on. Keys that are used meanwhile may be missing from the file; all others
    /// are listed.
    pub(in crate::store) fn save_eviction_order(&self) -> Result<()> {
        self.save_eviction_order_unless(|| false)
    }

    /// Like [`Recovery::save_eviction_order`], but keeps the old file as soon as `is_over` returns true.
    fn save_eviction_order_unless(&self, is_over: impl Fn() -> bool) -> Result<()> {
        let _alone = self.writing_order.lock();
        let mut file = create_order_file(&self.base.root.dir)?;
        let step = LongStep::begin(LongStepKind::SavingOrder);
        for (line, count) in
            self.base.index.map_keys_in_eviction_order(Index::order_file_entry_of).zip(1_usize..)
        {
            file.write(&line)?;
            if count.is_multiple_of(KEYS_PER_PROGRESS_REPORT) {
                step.advance(KEYS_PER_PROGRESS_REPORT);
                if is_over() {
                    return Ok(());
                }
            }
        }
        file.commit_by_rename()
    }

    /// Writes the file `order` in the background, if its interval has passed and keys were used since the
    /// last write.
    pub(in crate::store) fn save_eviction_order_if_due(self: &Arc<Self>) {
        let uses = self.base.index.lock().order.uses();
        if uses == self.uses_in_order_file.load(Ordering::Relaxed) {
            return;
        }
        self.order_writer.start_if_due(self.base.settings.order_interval, || {
            self.uses_in_order_file.store(uses, Ordering::Relaxed);
            let recovery = Arc::clone(self);
            Some(move || {
                let written =
                    recovery.save_eviction_order_unless(|| recovery.remover.are_long_walks_told_to_stop());
                recovery.base.errors.note_task_outcome("cannot write the eviction order", &written);
            })
        });
    }

    /// Waits for a background write of the file `order` to finish.
    pub(in crate::store) fn join_eviction_order_writer(&self) {
        self.order_writer.join();
    }
}
