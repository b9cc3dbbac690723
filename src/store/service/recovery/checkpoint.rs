//! The checkpoint: a copy of the index, written at a clean stop and loaded at most once, by the next start.
//!
//! A checkpoint is valid only together with its *mark*: an extended attribute of the data directory that holds the ID
//! of the stop that wrote the checkpoint. The mark is set and synced once the store accepts no more changes and all its
//! data is durable. A start removes the mark, durably, before it changes anything. So a store has no mark if it was
//! opened after that stop or was not fully closed, and a checkpoint from an earlier stop does not match the mark's ID.

use std::collections::HashMap;
use std::fs::File;
use std::io::Seek;

use uuid::Uuid;
use xxhash_rust::xxh3::Xxh3;

use super::Recovery;
use crate::error::{Error, Kind, Result};
use crate::format::checkpoint::{
    CheckpointEntry, EncodedEntryBatch, Head, Moment, Reader, SHARD_COUNT_MEANING_REMOVED, TenantPart,
};
use crate::format::layout;
use crate::format::retentions::{self, Retention};
use crate::key::TenantNumber;
use crate::ledger::Applied;
use crate::long_step::{LongStep, LongStepKind};
use crate::os::OpenFor;
use crate::os::{self, Dir, FileHandle, Timespec, XattrMode};
use crate::scope::Scope;
use crate::store::base::index::bulk::{BulkLoad, ConsecutiveNodeGroup, ParentDirAndTenant, SavedNode};
use crate::store::base::index::retentions::RetentionEndUnixSeconds;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::base::index::{DirAttr, Directory, Index};
use crate::store::base::policy::Heat;
use crate::store::base::root::root_file::read_root_file;
use crate::store::base::threads::pipeline;
use crate::store::removal::trash::UsageAwaitingDeletion;

/// The attribute of the data directory that holds the [`CleanStopMark`] of the last clean stop.
const CLEAN_STOP_MARK_XATTR: &str = "user.fencefs.stopped";
/// The attribute of the checkpoint that holds the bytes in the trash. It is there only if removals have records left to delete.
const TRASH_BYTES_XATTR: &str = "user.fencefs.trash";
/// Progress is reported after this many entries, so a smaller load reports none.
const ENTRIES_PER_PROGRESS_REPORT: u64 = 1 << 14;

/// Identifies the clean stop whose checkpoint matches the data.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct CleanStopMark {
    pub(super) stop: u128,
    /// Whether a directory rename still has records to move.
    pub(super) has_pending_renames: bool,
    /// Whether values were being edited in place at the stop. The store's file `open-files` lists them.
    pub(super) has_edits: bool,
}

/// The flags add a byte to the clean-stop attribute, so a release that does not know them rejects it and scans the store.
const STOP_FLAG_PENDING_RENAMES: u8 = 1;
const STOP_FLAG_OPEN_EDITS: u8 = 2;

impl CleanStopMark {
    /// Writes this clean-stop mark as an attribute of the data directory. The caller must sync the directory.
    pub(super) fn set(self, data: &Dir) -> Result<()> {
        let flags = (u8::from(self.has_pending_renames) * STOP_FLAG_PENDING_RENAMES)
            | (u8::from(self.has_edits) * STOP_FLAG_OPEN_EDITS);
        let bytes = self.stop.to_le_bytes().into_iter().chain((flags != 0).then_some(flags));
        os::xattr_set(data, CLEAN_STOP_MARK_XATTR, &bytes.collect::<Vec<_>>(), XattrMode::Set)
    }

    fn decode(bytes: &[u8]) -> Option<CleanStopMark> {
        let (stop, rest @ ([] | [1..=3])) = bytes.split_first_chunk()? else { return None };
        let has = |flag| rest.first().is_some_and(|flags| flags & flag != 0);
        Some(CleanStopMark {
            stop: u128::from_le_bytes(*stop),
            has_pending_renames: has(STOP_FLAG_PENDING_RENAMES),
            has_edits: has(STOP_FLAG_OPEN_EDITS),
        })
    }
}

/// Durably removes the attribute that marks the last stop as clean, and returns it. Must run before the store changes.
pub(in crate::store) fn take_clean_stop_mark(data: &Dir) -> Result<Option<CleanStopMark>> {
    let mark = os::xattr_get(data, CLEAN_STOP_MARK_XATTR, 64)?;
    if mark.is_none() {
        return Ok(None);
    }
    step!("checkpoint.unmark");
    os::xattr_remove(data, CLEAN_STOP_MARK_XATTR)?;
    data.sync()?;
    step!("checkpoint.unmarked");
    Ok(mark.and_then(|bytes| CleanStopMark::decode(&bytes)))
}

/// Returns the number of records at the last clean stop, as its checkpoint gives it. Returns `None` if the store has
/// been opened since that stop, or if the checkpoint is unreadable.
pub(super) fn record_count_at_last_stop(root: &Dir, data: &Dir, storage_id: Uuid) -> Option<u64> {
    let mark = CleanStopMark::decode(&os::xattr_get(data, CLEAN_STOP_MARK_XATTR, 64).ok()??)?;
    let file = root.open_file(layout::CHECKPOINT, OpenFor::Read).ok()??;
    let (head, records) = count_records(&file).ok()?;
    (head.storage_id == storage_id && mark.stop == head.stop).then_some(records)
}

fn reader_of(mut file: &File) -> Result<Reader<&File>> {
    if !os::stat(file)?.is_file() {
        return Err(unusable_checkpoint_error("it is not a regular file"));
    }
    file.rewind().map_err(|e| Error::os("cannot read it", e))?;
    Reader::new(file)
}

/// Verifies a checkpoint. Returns its head, and how many of its entries have a record on disk.
fn count_records(file: &File) -> Result<(Head, u64)> {
    let mut reader = reader_of(file)?;
    let step = LongStep::begin(LongStepKind::Reading);
    let mut records = 0;
    while let Some(piece) = reader.read_entry_batch(ENTRIES_PER_PROGRESS_REPORT as usize, |_, _| Ok(()))? {
        for entry in piece.entries() {
            records += u64::from(entry?.0.directory.is_none_or(|directory| directory.recorded));
        }
        step.raise_count_to(records);
    }
    let head = reader.preface.head.clone();
    reader.verify_trailing_checksum().map(|()| (head, records))
}

/// Stores the trash's size on the checkpoint. If this fails, the next start counts the trash by opening its records.
pub(super) fn save_trash_bytes(checkpoint: &File, bytes: u64) {
    if let Err(e) = os::xattr_set(checkpoint, TRASH_BYTES_XATTR, &bytes.to_le_bytes(), XattrMode::Set) {
        log::info!("cannot save the size of the trash: {e}");
    }
}

fn saved_trash_bytes(checkpoint: &File) -> Option<u64> {
    Some(u64::from_le_bytes(os::xattr_get(checkpoint, TRASH_BYTES_XATTR, 8).ok()??.try_into().ok()?))
}

fn unusable_checkpoint_error(why: impl Into<std::borrow::Cow<'static, str>>) -> Error {
    Error::new(Kind::Corrupt, why)
}

fn hash_of_applied_removals(applied: &Applied) -> u64 {
    let mut sum = Xxh3::new();
    sum.update(&applied.global.0.to_le_bytes());
    for (tenant, generation) in &applied.tenants {
        sum.update(&[tenant.as_str().len() as u8]);
        sum.update(tenant.as_str().as_bytes());
        sum.update(&generation.0.to_le_bytes());
    }
    sum.digest()
}

/// What a start has got from the checkpoint, besides the index.
pub(in crate::store) struct CheckpointLoadSummary {
    entries: u64,
    pub(super) undeleted: Option<UsageAwaitingDeletion>,
}

/// A tenant that the checkpoint describes.
struct SavedTenant {
    number: TenantNumber,
    usage: Usage,
    /// A removal of the tenant is pending, so its entries are left out.
    is_removed: bool,
}

impl Recovery {
    /// Fills the index from the checkpoint written by the stop with ID `stop`. On failure, sets `left` to the number of
    /// records in the checkpoint, if known, so that the scan can report missing records.
    pub(in crate::store) fn restore_index_from_checkpoint(
        &self,
        stop: Option<u128>,
        left: &mut Option<u64>,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Option<CheckpointLoadSummary> {
        let restored = stop.map_or(Ok(None), |stop| self.try_restore_from_checkpoint(stop, left, progress));
        // A checkpoint is never used twice. A leftover is ignored, since the clean-stop attribute that validates it
        // is gone.
        let retentions = self.lifetimes.has_had_retentions().then_some(layout::RETENTION_DEADLINES_FILE);
        // A killed daemon can leave half-written files. They contain names of keys, which must not outlast a removal.
        let unfinished = [layout::CHECKPOINT, layout::DIRECTORY_SKELETON_FILE]
            .map(crate::store::base::root::root_file::temporary_name_of);
        let unfinished = unfinished.iter().map(String::as_str);
        for name in unfinished.chain(retentions).chain([layout::CHECKPOINT]) {
            if let Err(e) = self.base.root.dir.unlink(name) {
                log::warn!("cannot delete the store's file `{name}`: {e}");
            }
        }
        let restored = restored.unwrap_or_else(|e| {
            log::warn!("cannot use the checkpoint ({e}); scanning every record instead");
            None
        })?;
        log::info!("loaded {} entries from the checkpoint of the last clean stop", restored.entries);
        Some(restored)
    }

    fn try_restore_from_checkpoint(
        &self,
        stop: u128,
        left: &mut Option<u64>,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<Option<CheckpointLoadSummary>> {
        let file = self.base.root.dir.open_file(layout::CHECKPOINT, OpenFor::Read)?;
        let file = file.ok_or_else(|| unusable_checkpoint_error("it is missing"))?;
        let reader = reader_of(&file)?;
        if reader.preface.head != self.checkpoint_header(stop) {
            count_records(&file)?;
            return Err(unusable_checkpoint_error(
                "it belongs to another store or another stop, or predates a removal",
            ));
        }
        let is_copy = os::born(self.base.disk.data_dir())? > os::stat(&file)?.mtime;
        let restored = if is_copy {
            Ok(None)
        } else {
            self.load_checkpoint(reader, saved_trash_bytes(&file), progress).map(Some)
        };
        if !matches!(restored, Ok(Some(_))) {
            // `count_records` verifies the checksum, so a damaged file is reported as such, whatever error the load had.
            *left = Some(count_records(&file)?.1);
        }
        if is_copy {
            log::info!(
                "the store was copied since its last stop, and the copy may be incomplete: scanning every \
                 record"
            );
        }
        restored
    }

    fn load_checkpoint(
        &self,
        reader: Reader<&File>,
        trash_bytes: Option<u64>,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<CheckpointLoadSummary> {
        let preface = &reader.preface;
        let tenants = self.check_tenants_match_checkpoint(&preface.tenants)?;
        let hidden = tenants.iter().filter(|it| it.is_removed).map(|it| (it.number, it.usage)).collect();
        // A removal that came after the stop has moved records of an unknown size to the trash.
        let is_late = |(it, part): (&SavedTenant, &TenantPart)| {
            it.is_removed && part.shards != SHARD_COUNT_MEANING_REMOVED
        };
        let trash_bytes = trash_bytes.filter(|_| !tenants.iter().zip(&preface.tenants).any(is_late));
        let mut amounts = preface.tenants.iter().flat_map(|part| [part.bytes, part.keys]).chain(trash_bytes);
        if amounts.try_fold(0_u64, u64::checked_add).is_none_or(|sum| sum > u64::MAX / 2) {
            return Err(unusable_checkpoint_error("its totals are wrong"));
        }
        // Use the saved file handles only if the data directory's own handle is unchanged. In a copy of the store they
        // are invalid.
        let entries = preface.entries;
        let handles = preface.data == self.records.handle_of(self.base.disk.data_dir()).to_bytes();
        let retained = match self.lifetimes.has_had_retentions() {
            true => read_retentions(&self.base.root.dir, preface.head.stop)?,
            false => Vec::new(),
        };
        if retained.iter().any(|(entry, _)| u64::from(*entry) >= entries) {
            return Err(unusable_checkpoint_error("one of its retentions has no entry"));
        }
        let retained = retained.into_iter().collect();
        load_entries(&mut self.base.index.lock(), reader, handles, &tenants, &retained, progress)?;
        Ok(CheckpointLoadSummary {
            entries,
            undeleted: trash_bytes.map(|trash_bytes| UsageAwaitingDeletion { hidden, trash_bytes }),
        })
    }

    /// Checks that the tenants on disk are as the checkpoint describes them, or have been removed since.
    fn check_tenants_match_checkpoint(&self, parts: &[TenantPart]) -> Result<Vec<SavedTenant>> {
        let changed = || unusable_checkpoint_error("the tenants have changed since it was written");
        let live = self.base.tenant_epochs_in(&Scope::Global);
        let mut on_disk: HashMap<_, _> = live.into_iter().map(|of| (of.tenant.clone(), of)).collect();
        let saved = |part: &TenantPart| {
            let found = on_disk.remove(&part.tenant).ok_or_else(changed)?;
            let shards = found.dir.entries()?.len() as u32;
            // The tenant is already in the empty epoch that follows its removal, so a scan would find nothing either.
            let is_removed = found.fence.closed_towards().is_some() && shards == 0;
            let is_same = (found.epoch, shards) == (part.epoch, part.shards);
            let usage = Usage { bytes: part.bytes, keys: part.keys };
            (is_removed || is_same)
                .then_some(SavedTenant { number: found.number, usage, is_removed })
                .ok_or_else(changed)
        };
        let tenants = parts.iter().map(saved).collect::<Result<_>>()?;
        if on_disk.is_empty() { Ok(tenants) } else { Err(changed()) }
    }

    pub(in crate::store) fn checkpoint_header(&self, stop: u128) -> Head {
        Head {
            storage_id: self.base.root.storage_id(),
            superblock: self.base.root.superblock_sum,
            applied: hash_of_applied_removals(&self.base.root.storage.applied()),
            stop,
        }
    }
}

/// Adds a checkpoint's entries to the index, or none of them. `retained` has the retentions by the entry's position.
fn load_entries(
    index: &mut Index,
    mut reader: Reader<&File>,
    handles: bool,
    tenants: &[SavedTenant],
    retained: &HashMap<u32, RetentionEndUnixSeconds>,
    progress: &mut dyn FnMut(&str, u64),
) -> Result<()> {
    let top =
        |it: &SavedTenant, node| (!it.is_removed).then_some(ParentDirAndTenant { node, tenant: it.number });
    let mut dirs: Vec<_> = tenants.iter().map(|it| top(it, index.tenant(it.number).node)).collect();
    dirs.extend(tenants.iter().map(|it| top(it, index.tenant(it.number).pathless)));
    let mut positions = 0..;
    let mut retentions = Vec::new();
    let (mut load, mut slots) = BulkLoad::begin(index);
    let threads = pipeline::thread_count_for_key_count(reader.preface.entries);
    let step = LongStep::begin(LongStepKind::Reading);
    let mut count = 0;
    let next_piece = || {
        let mut parents = Vec::new();
        let piece = reader.read_entry_batch(slots.group_size(), |parent, is_dir| {
            let parent = dirs.get(parent as usize).copied();
            let parent = parent
                .ok_or_else(|| unusable_checkpoint_error("one of its entries has no parent directory"))?;
            let until = positions.next().and_then(|position| retained.get(&position));
            let own = parent
                .map(|parent| slots.take().map(|node| ParentDirAndTenant { node, ..parent }))
                .transpose()?;
            retentions.extend(own.map(|own| own.node).zip(until.copied()));
            dirs.extend(is_dir.then_some(own));
            parents.push(parent);
            Ok(())
        })?;
        Ok(piece.map(|piece| (piece, parents, slots.take_group_for_allocated_slots())))
    };
    let decode = |(piece, parents, mut group): (
        EncodedEntryBatch,
        Vec<Option<ParentDirAndTenant>>,
        ConsecutiveNodeGroup,
    )| {
        for (entry, parent) in piece.entries().zip(&parents) {
            let (entry, unverified) = entry?;
            if let Some(parent) = parent {
                group.add(*parent, saved_node(&entry, unverified, handles));
            }
        }
        Ok((group, parents.len() as u64))
    };
    pipeline::run_parallel_in_order(threads, next_piece, decode, |(group, entries)| {
        load.append(group);
        count += entries;
        step.raise_count_to(count);
        if count >= ENTRIES_PER_PROGRESS_REPORT {
            progress(LongStepKind::Reading.name(), count);
        }
        Ok(())
    })?;
    reader.verify_trailing_checksum()?;
    let expected = |it: &SavedTenant| (it.number, if it.is_removed { Usage::default() } else { it.usage });
    load.finish(&tenants.iter().map(expected).collect::<Vec<_>>())?;
    retentions.into_iter().try_for_each(|(id, until)| index.set_retained_until(id, Some(until)))
}

fn saved_node<'a>(entry: &CheckpointEntry<'a>, unverified: bool, handles: bool) -> SavedNode<'a> {
    let &CheckpointEntry { name, kind, pinned, blocks, cookie, .. } = entry;
    let dir = entry.directory.map(|d| {
        let [atime, mtime, ctime] = d.times.map(|(sec, nsec): Moment| Timespec { sec, nsec });
        let attr = DirAttr { mode: d.mode, uid: d.uid, gid: d.gid, atime, mtime, ctime };
        if d.recorded { Directory::recorded(attr) } else { Directory::implied(attr) }
    });
    let handle = FileHandle::from_bytes(if handles { entry.handle } else { &[] });
    SavedNode {
        name,
        kind,
        pinned,
        unverified,
        blocks,
        cookie,
        heat: Heat::from_byte(entry.heat),
        handle,
        dir,
    }
}

/// Reads the retentions for the checkpoint of the stop with the ID `stop`. Without them, the start must scan the records.
fn read_retentions(root: &Dir, stop: u128) -> Result<Vec<Retention>> {
    let bytes = read_root_file(root, layout::RETENTION_DEADLINES_FILE, "its retentions")?.unwrap_or_default();
    let why = "its retentions are missing or damaged, as after a stop of an earlier release";
    retentions::decode(&bytes, stop).ok_or_else(|| Error::new(Kind::Corrupt, why))
}
