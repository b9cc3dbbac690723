//! Loads the records that a start has scanned into the index, in one step after all scans have succeeded.
//!
//! The scans deliver batches in any order. Directories are linked first, parents before children. Values follow in
//! eviction order, starting with the value to evict first (the coldest). A batch's memory is released as its values are
//! linked, so that the batches and the whole index are never in memory together.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Instant;

use super::Recovery;
use super::order_file::{NO_SAVED_EVICTION_RANK, SavedEvictionRank};
use crate::error::{Error, Kind, Result};
use crate::key::{Key, RecordKind};
use crate::long_step::{LongStep, LongStepKind};
use crate::os::Timespec;
use crate::os::{Attr, FileHandle, has_excess_blocks, memory};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::load_row::{
    CompactScannedRecord, FLAG_ATTACHED, FLAG_HAS_PREALLOCATED_BLOCKS, FLAG_PINNED, FLAG_SYMLINK,
    FLAG_UNVERIFIED, add_directory_without_record, link_recovered_node,
};
use crate::store::base::index::{DirAttr, Directory, Index, NodeId};
use crate::store::base::policy::Slot;

/// Progress is reported after this many keys.
const KEYS_PER_PROGRESS_REPORT: usize = 1 << 10;
/// The batches' memory is released about this many times during a load.
const MEMORY_RELEASES_PER_LOAD: usize = 32;

/// Returns a record's ctime in nanoseconds, as its sort key for eviction. The result is at least `NO_SAVED_EVICTION_RANK`,
/// so that the record sorts after every record that has a position in the saved eviction order.
fn ctime_rank(attr: &Attr) -> u64 {
    let sec = u64::try_from(attr.ctime.sec).unwrap_or(0);
    sec.saturating_mul(1_000_000_000)
        .saturating_add(attr.ctime.nsec.into())
        .max(NO_SAVED_EVICTION_RANK.into())
}

/// A valid record found by a scan of the store or of the attached Mooncake directory.
#[derive(Debug)]
pub(in crate::store) struct ScannedRecord<'a> {
    pub(in crate::store) key: &'a Key,
    pub(in crate::store) kind: RecordKind,
    pub(in crate::store) pinned: bool,
    /// The content must be checked against its checksum before its first use.
    pub(in crate::store) unverified: bool,
    /// The record is a file of the attached Mooncake directory, not of the store.
    pub(in crate::store) attached: bool,
    pub(in crate::store) attr: &'a Attr,
    /// The file handle, to track the record after its deletion. Read only if descriptors were ever passed to clients.
    pub(in crate::store) handle: FileHandle,
    /// The record's position in the saved eviction order.
    pub(in crate::store) saved_rank: SavedEvictionRank,
}

/// A directory's scanned record, with the attributes that its node keeps.
#[derive(Debug)]
struct ScannedDirectory {
    row: CompactScannedRecord,
    attr: DirAttr,
}

/// Scanned records of one tenant. Their keys are concatenated in one buffer.
#[derive(Debug)]
pub(in crate::store) struct ScannedRecordBatch {
    tenant_epoch: Arc<TenantEpoch>,
    keys: Vec<u8>,
    values: Vec<CompactScannedRecord>,
    dirs: Vec<ScannedDirectory>,
}

impl ScannedRecordBatch {
    pub(in crate::store) fn new(tenant_epoch: &Arc<TenantEpoch>) -> ScannedRecordBatch {
        ScannedRecordBatch {
            tenant_epoch: Arc::clone(tenant_epoch),
            keys: Vec::new(),
            values: Vec::new(),
            dirs: Vec::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.values.len() + self.dirs.len()
    }

    pub(in crate::store) fn push(&mut self, seen: &ScannedRecord<'_>) -> Result<()> {
        let key = seen.key.as_bytes();
        let too_much = |_| Error::new(Kind::TooMany, "the store has more keys than the index can hold");
        let row = CompactScannedRecord {
            blocks: seen.attr.blocks,
            warmth: if seen.saved_rank.rank == NO_SAVED_EVICTION_RANK {
                ctime_rank(seen.attr)
            } else {
                seen.saved_rank.rank.into()
            },
            at: u32::try_from(self.keys.len()).map_err(too_much)?,
            changed: u32::try_from(seen.attr.ctime.sec.saturating_add(1)).unwrap_or(0),
            parent: Slot::default(),
            length: u16::try_from(key.len()).map_err(too_much)?,
            heat: seen.saved_rank.heat,
            handle: seen.handle,
            marks: (u8::from(seen.pinned) * FLAG_PINNED)
                | (u8::from(seen.unverified) * FLAG_UNVERIFIED)
                | (u8::from(seen.attached) * FLAG_ATTACHED)
                | (u8::from(has_excess_blocks(seen.attr.blocks, seen.attr.size_bytes))
                    * FLAG_HAS_PREALLOCATED_BLOCKS)
                | (u8::from(seen.kind == RecordKind::Symlink) * FLAG_SYMLINK),
        };
        self.keys.extend_from_slice(key);
        match seen.kind {
            RecordKind::Directory => self.dirs.push(ScannedDirectory { row, attr: DirAttr::of(seen.attr) }),
            RecordKind::File | RecordKind::Symlink => self.values.push(row),
        }
        Ok(())
    }

    /// Sorts the batch's values and their keys, so that the first to be evicted comes last. Call it after the last `push`.
    pub(in crate::store) fn sort_for_eviction_order(&mut self) {
        self.values.sort_unstable_by_key(|row| Reverse((row.warmth, row.at)));
        let mut keys = Vec::with_capacity(self.keys.len());
        for row in self.dirs.iter_mut().map(|dir| &mut dir.row).chain(&mut self.values) {
            let key = row.key(&self.keys);
            row.at = keys.len() as u32;
            keys.extend_from_slice(key);
        }
        self.keys = keys;
        self.shrink();
    }

    /// Takes the value that is to be evicted first.
    fn pop_coldest(&mut self) -> Option<(CompactScannedRecord, Result<Key>)> {
        let row = self.values.pop()?;
        let key = Key::new(row.key(&self.keys));
        self.keys.truncate(row.at as usize);
        Some((row, key))
    }

    fn shrink(&mut self) {
        self.keys.shrink_to_fit();
        self.values.shrink_to_fit();
        self.dirs.shrink_to_fit();
    }
}

impl Recovery {
    /// Links the records of all `batches` into the index.
    pub(in crate::store) fn fill_index(&self, mut batches: Vec<ScannedRecordBatch>) -> Result<()> {
        step!("recover.commit");
        memory::release_free_pages();
        let mut index = self.base.index.lock();
        index.reserve(batches.iter().map(ScannedRecordBatch::len).sum());
        link_directories(&mut index, &mut batches)?;
        link_values(&mut index, batches)
    }
}

/// Links the directories that have records, and then the other parents of all values. As that precedes any value, a path
/// that is both a value's key and a directory goes to the directory.
fn link_directories(index: &mut Index, batches: &mut [ScannedRecordBatch]) -> Result<()> {
    let step = LongStep::begin(LongStepKind::FindingDirectories);
    let mut dirs: Vec<(&ScannedRecordBatch, &ScannedDirectory)> =
        batches.iter().flat_map(|b| b.dirs.iter().map(move |d| (b, d))).collect();
    dirs.sort_by_key(|(_, ScannedDirectory { row, .. })| (row.length, row.warmth));
    for (batch, dir) in dirs {
        let key = Key::new(dir.row.key(&batch.keys))?;
        if ensure_ancestor_directories(index, &batch.tenant_epoch, &key, Some(dir))?.is_none() {
            log::warn!(
                "the directory {key} of tenant {} is not shown: its key is not a valid path",
                batch.tenant_epoch.tenant
            );
        }
        step.advance(1);
    }
    batches.iter_mut().try_for_each(|batch| add_missing_parent_dirs_to_index(index, batch, &step))
}

/// Adds the missing parent directories of a batch's values to the index, and notes each value's parent in the batch.
fn add_missing_parent_dirs_to_index(
    index: &mut Index,
    batch: &mut ScannedRecordBatch,
    step: &LongStep,
) -> Result<()> {
    let ScannedRecordBatch { tenant_epoch, keys, values, .. } = batch;
    let now = Timespec::now();
    let mut last_path: &[u8] = &[];
    let mut last_parent = index.tenant(tenant_epoch.number).node;
    for rows in values.chunks_mut(KEYS_PER_PROGRESS_REPORT) {
        for row in &mut *rows {
            let key = row.key(keys);
            let path = &key[..key.iter().rposition(|byte| *byte == b'/').unwrap_or(0)];
            if path != last_path
                && let Some(parent) = ensure_ancestor_directories(index, tenant_epoch, &Key::new(key)?, None)?
            {
                (last_path, last_parent) = (path, parent);
            }
            row.parent = last_parent.slot();
            raise_mtime(index, last_parent, Timespec { sec: row.changed.into(), nsec: 0 }.min(now))?;
        }
        step.advance(rows.len());
    }
    Ok(())
}

/// Makes a directory no older than an entry, since only a clean stop saves the times of directories. A directory without
/// a record may have been made for that entry, so its parent follows.
fn raise_mtime(index: &mut Index, mut at: NodeId, entry: Timespec) -> Result<()> {
    loop {
        let dir = index.dir_mut(at)?;
        if dir.attr.mtime < entry {
            dir.update_mtime_and_ctime(entry);
        }
        if dir.recorded {
            return Ok(());
        }
        at = index.parent_of(index.get(at)?);
    }
}

/// Links the values of the sorted `batches` in eviction order, next victim first. Values that the saved eviction order
/// lists come first, followed by the rest in order of ctime.
fn link_values(index: &mut Index, mut batches: Vec<ScannedRecordBatch>) -> Result<()> {
    let step = LongStep::begin(LongStepKind::Indexing);
    let mut count = 0_usize;
    let released_at_once = (batches.iter().map(ScannedRecordBatch::len).sum::<usize>()
        / MEMORY_RELEASES_PER_LOAD)
        .max(KEYS_PER_PROGRESS_REPORT);
    let head_of =
        |batch: &ScannedRecordBatch, number: usize| Some(Reverse((batch.values.last()?.warmth, number)));
    let mut heads: BinaryHeap<_> =
        batches.iter().zip(0..).filter_map(|(batch, n)| head_of(batch, n)).collect();
    while let Some(Reverse((_, number))) = heads.pop() {
        let batch = &mut batches[number];
        let Some((row, key)) = batch.pop_coldest() else { continue };
        link_value(index, batch, &row, &key?)?;
        heads.extend(head_of(batch, number));
        count += 1;
        if count.is_multiple_of(KEYS_PER_PROGRESS_REPORT) {
            step.advance(KEYS_PER_PROGRESS_REPORT);
        }
        if count.is_multiple_of(released_at_once) {
            batches.iter_mut().for_each(ScannedRecordBatch::shrink);
            memory::release_free_pages();
        }
    }
    Ok(())
}

/// Adds the missing ancestors of `key` to the index, and returns its parent directory. If `key` itself names a
/// directory, pass that directory's record as `own`: the function then also adds the directory, and returns it instead
/// of the parent. Returns `None` if the key is not a valid path.
fn ensure_ancestor_directories(
    index: &mut Index,
    tenant_epoch: &TenantEpoch,
    key: &Key,
    own: Option<&ScannedDirectory>,
) -> Result<Option<NodeId>> {
    let Some(path) = key.path() else { return Ok(None) };
    let mut at = index.tenant(tenant_epoch.number).node;
    let mut parts = path.peekable();
    while let Some(part) = parts.next() {
        match (index.entry(at.slot(), part), parts.peek().is_none(), own) {
            (_, true, None) => {}
            (Some(id), _, _) => at = id,
            (None, false, _) => {
                at = add_directory_without_record(index, at, part)?;
                // The directory may have lost a record that closed it.
                index.dir_mut(at)?.attr.mode &= !index.tenant(tenant_epoch.number).denied_bits;
            }
            (None, true, Some(ScannedDirectory { row, attr })) => {
                raise_mtime(index, at, attr.mtime)?;
                at = link_recovered_node(index, at, part, row, Some(Directory::recorded(*attr)))?;
            }
        }
    }
    Ok(Some(at))
}

fn link_value(
    index: &mut Index,
    batch: &ScannedRecordBatch,
    row: &CompactScannedRecord,
    key: &Key,
) -> Result<()> {
    let pathless_dir = index.tenant(batch.tenant_epoch.number).pathless;
    let id = match key.path().and_then(Iterator::last) {
        Some(name) if index.entry(row.parent, name).is_none() => {
            link_recovered_node(index, index.id_of(row.parent), name, row, None)?
        }
        _ => link_recovered_node(index, pathless_dir, key.as_bytes(), row, None)?,
    };
    index.get_mut(id)?.handle = row.handle;
    if row.has_flag(FLAG_HAS_PREALLOCATED_BLOCKS) && !row.has_flag(FLAG_ATTACHED) {
        index.recounts.schedule_first(id, Instant::now());
    }
    Ok(())
}
