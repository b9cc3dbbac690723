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
use super::order_file::{NO_RANK, SavedRank};
use crate::error::{Error, Kind, Result};
use crate::key::{Key, RecordKind};
use crate::long_step::{LongStep, Phase};
use crate::os::{Attr, FileHandle, is_allocated_ahead, memory};
use crate::store::epoch::home::TenantEpoch;
use crate::store::evict::Slot;
use crate::store::index::load_row::{
    ALLOCATED_AHEAD, ATTACHED, LoadRow, PINNED, SYMLINK, UNVERIFIED, implied_dir, link,
};
use crate::store::index::{DirAttr, Directory, Index, NodeId};

/// Progress is reported after this many keys.
const REPORTED_AT_ONCE: usize = 1 << 10;
/// The batches' memory is released about this many times during a load.
const RELEASES: usize = 32;

/// Returns a record's ctime in nanoseconds, as its sort key for eviction. The result is at least `NO_RANK`, so that the
/// record sorts after every record that has a position in the saved eviction order.
fn ctime_rank(attr: &Attr) -> u64 {
    let sec = u64::try_from(attr.ctime.sec).unwrap_or(0);
    sec.saturating_mul(1_000_000_000).saturating_add(attr.ctime.nsec.into()).max(NO_RANK.into())
}

/// A valid record found by a scan of the store or the attached directory.
#[derive(Debug)]
pub(in crate::store) struct ScannedRecord<'a> {
    pub(in crate::store) key: &'a Key,
    pub(in crate::store) kind: RecordKind,
    pub(in crate::store) pinned: bool,
    /// The content must be checked against its checksum before its first use.
    pub(in crate::store) unverified: bool,
    /// The record is in the attached directory.
    pub(in crate::store) attached: bool,
    pub(in crate::store) attr: &'a Attr,
    /// The record's file handle. It is read only if the store has lent descriptors, to track records after their deletion.
    pub(in crate::store) handle: FileHandle,
    /// The record's position in the saved eviction order.
    pub(in crate::store) saved_rank: SavedRank,
}

/// A directory's scanned record, with the attributes that its node keeps.
#[derive(Debug)]
struct DirRow {
    row: LoadRow,
    attr: DirAttr,
}

/// Scanned records of one tenant. Their keys are concatenated in one buffer.
#[derive(Debug)]
pub(in crate::store) struct Batch {
    tenant_epoch: Arc<TenantEpoch>,
    keys: Vec<u8>,
    values: Vec<LoadRow>,
    dirs: Vec<DirRow>,
}

impl Batch {
    pub(in crate::store) fn new(tenant_epoch: &Arc<TenantEpoch>) -> Batch {
        Batch {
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
        let row = LoadRow {
            blocks: seen.attr.blocks,
            warmth: if seen.saved_rank.rank == NO_RANK {
                ctime_rank(seen.attr)
            } else {
                seen.saved_rank.rank.into()
            },
            at: u32::try_from(self.keys.len()).map_err(too_much)?,
            parent: Slot::default(),
            length: u16::try_from(key.len()).map_err(too_much)?,
            heat: seen.saved_rank.heat,
            handle: seen.handle,
            marks: (u8::from(seen.pinned) * PINNED)
                | (u8::from(seen.unverified) * UNVERIFIED)
                | (u8::from(seen.attached) * ATTACHED)
                | (u8::from(is_allocated_ahead(seen.attr.blocks, seen.attr.size_bytes)) * ALLOCATED_AHEAD)
                | (u8::from(seen.kind == RecordKind::Symlink) * SYMLINK),
        };
        self.keys.extend_from_slice(key);
        match seen.kind {
            RecordKind::Directory => self.dirs.push(DirRow { row, attr: DirAttr::of(seen.attr) }),
            RecordKind::File | RecordKind::Symlink => self.values.push(row),
        }
        Ok(())
    }

    /// Sorts the batch's values and their keys, so that the next victim is the last. Call it after the last `push`.
    pub(in crate::store) fn finish(&mut self) {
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
    fn pop_coldest(&mut self) -> Option<(LoadRow, Result<Key>)> {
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
    pub(in crate::store) fn fill_index(&self, mut batches: Vec<Batch>) -> Result<()> {
        step!("recover.commit");
        memory::release_free_pages();
        let mut index = self.index.lock();
        index.reserve(batches.iter().map(Batch::len).sum());
        link_directories(&mut index, &mut batches)?;
        link_values(&mut index, batches)
    }
}

/// Links the directories that have records, and then the other parents of all values. As that precedes any value, a path
/// that is both a value's key and a directory goes to the directory.
fn link_directories(index: &mut Index, batches: &mut [Batch]) -> Result<()> {
    let step = LongStep::begin(Phase::FindingDirectories);
    let mut dirs: Vec<(&Batch, &DirRow)> =
        batches.iter().flat_map(|b| b.dirs.iter().map(move |d| (b, d))).collect();
    dirs.sort_by_key(|(_, DirRow { row, .. })| (row.length, row.warmth));
    for (batch, dir) in dirs {
        let key = Key::new(dir.row.key(&batch.keys))?;
        if directory_of(index, &batch.tenant_epoch, &key, Some(dir))?.is_none() {
            log::warn!(
                "the directory {key} of tenant {} is not shown: its key is not a valid path",
                batch.tenant_epoch.tenant
            );
        }
        step.advance(1);
    }
    batches.iter_mut().try_for_each(|batch| link_parents(index, batch, &step))
}

/// Links the missing parents of a batch's values, and notes each value's parent in its row.
fn link_parents(index: &mut Index, batch: &mut Batch, step: &LongStep) -> Result<()> {
    let Batch { tenant_epoch, keys, values, .. } = batch;
    let mut last_path: &[u8] = &[];
    let mut last_parent = index.tenants[tenant_epoch.number as usize].node;
    for rows in values.chunks_mut(REPORTED_AT_ONCE) {
        for row in &mut *rows {
            let key = row.key(keys);
            let path = &key[..key.iter().rposition(|byte| *byte == b'/').unwrap_or(0)];
            if path != last_path
                && let Some(parent) = directory_of(index, tenant_epoch, &Key::new(key)?, None)?
            {
                (last_path, last_parent) = (path, parent);
            }
            row.parent = last_parent.slot();
        }
        step.advance(rows.len());
    }
    Ok(())
}

/// Links the values of the sorted `batches` in eviction order, next victim first. Values that the saved eviction order
/// lists come first, followed by the rest in order of ctime.
fn link_values(index: &mut Index, mut batches: Vec<Batch>) -> Result<()> {
    let step = LongStep::begin(Phase::Indexing);
    let mut count = 0_usize;
    let released_at_once = (batches.iter().map(Batch::len).sum::<usize>() / RELEASES).max(REPORTED_AT_ONCE);
    let head_of = |batch: &Batch, number: usize| Some(Reverse((batch.values.last()?.warmth, number)));
    let mut heads: BinaryHeap<_> =
        batches.iter().zip(0..).filter_map(|(batch, n)| head_of(batch, n)).collect();
    while let Some(Reverse((_, number))) = heads.pop() {
        let batch = &mut batches[number];
        let Some((row, key)) = batch.pop_coldest() else { continue };
        link_value(index, batch, &row, &key?)?;
        heads.extend(head_of(batch, number));
        count += 1;
        if count.is_multiple_of(REPORTED_AT_ONCE) {
            step.advance(REPORTED_AT_ONCE);
        }
        if count.is_multiple_of(released_at_once) {
            batches.iter_mut().for_each(Batch::shrink);
            memory::release_free_pages();
        }
    }
    Ok(())
}

/// Adds the missing ancestors of `key` to the index, and returns its parent directory. If `key` itself names a
/// directory, pass that directory's record as `own`: the function then also adds the directory, and returns it instead
/// of the parent. Returns `None` if the key is not a valid path.
fn directory_of(
    index: &mut Index,
    tenant_epoch: &TenantEpoch,
    key: &Key,
    own: Option<&DirRow>,
) -> Result<Option<NodeId>> {
    let Some(path) = key.path() else { return Ok(None) };
    let mut at = index.tenants[tenant_epoch.number as usize].node;
    let mut parts = path.peekable();
    while let Some(part) = parts.next() {
        match (index.entry(at.slot(), part), parts.peek().is_none(), own) {
            (_, true, None) => {}
            (Some(id), _, _) => at = id,
            (None, false, _) => at = implied_dir(index, at, part)?,
            (None, true, Some(DirRow { row, attr })) => {
                at = link(index, at, part, row, Some(Directory::new(*attr, true)))?;
            }
        }
    }
    Ok(Some(at))
}

fn link_value(index: &mut Index, batch: &Batch, row: &LoadRow, key: &Key) -> Result<()> {
    let pathless_dir = index.tenants[batch.tenant_epoch.number as usize].unspelled;
    let id = match key.path().and_then(Iterator::last) {
        Some(name) if index.entry(row.parent, name).is_none() => {
            link(index, index.id_of(row.parent), name, row, None)?
        }
        _ => link(index, pathless_dir, key.as_bytes(), row, None)?,
    };
    index.get_mut(id)?.handle = row.handle;
    if row.is_marked(ALLOCATED_AHEAD) && !row.is_marked(ATTACHED) {
        index.recounts.begin(id, Instant::now());
    }
    Ok(())
}
