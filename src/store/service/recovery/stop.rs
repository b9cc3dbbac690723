//! Saves directory times, the eviction order and the checkpoint at a clean stop or a hand-over to the next daemon.
//!
//! Clients wait through a hand-over's stop, so whatever can be done earlier is done while the daemon still serves
//! ([`Recovery::save_state_ahead_of_stop`]).

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hashbrown::HashMap;
use uuid::Uuid;

use super::checkpoint::{CleanStopMark, save_trash_bytes};
use super::{Recovery, order_file};
use crate::config::Durability;
use crate::error::{Error, Kind, Result};
use crate::format::checkpoint::{
    CheckpointEntry, DirectoryPart, Moment, RunningChecksum, SHARD_COUNT_MEANING_REMOVED, TenantPart,
    encode_entry, encode_head, encode_unverified_entry,
};
use crate::format::retentions::{self, Retention};
use crate::format::{layout, order};
use crate::key::{Digest, RecordKind, Tenant};
use crate::long_step::{LongStep, LongStepKind};
use crate::os::{self, Timespec};
use crate::scope::Scope;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::retentions::Retentions;
use crate::store::base::index::tenant_entry::{TenantEntry, Usage};
use crate::store::base::index::{Index, Node, NodeId, NodeState, NodeTable, ROOT};
use crate::store::base::policy::{EvictionOrderCursor, Heat, Slot};
use crate::store::base::root::root_file::{RootFileReplacement, write_root_file};
use crate::store::base::threads::pipeline;
use crate::store::base::threads::walkers::ParallelWalkSettings;

/// The keys that one thread encodes at a time.
const KEYS_PER_ENCODING_JOB: usize = 4096;
/// How many keys' nodes are prefetched into the processor's cache in one batch.
const KEYS_PER_CPU_CACHE_PREFETCH_BATCH: usize = 32;

/// What a checkpoint will hold, apart from the values.
#[derive(Default)]
struct CheckpointPlan {
    parts: Vec<TenantPart>,
    /// By tenant number: its name, or `None` if its keys are left out.
    tenants: Vec<Option<Tenant>>,
    /// The directories below the tenants, each after its parent.
    directories: Vec<Slot>,
    /// The number by which checkpoint entries refer to each directory, by its slot.
    numbers: HashMap<Slot, u32>,
    keys: u64,
    /// The bytes of removed files in the trash. `None` unless these and `parts` cover all that removals must still delete.
    trash_bytes: Option<u64>,
}

/// The encoded entries of some keys, for the checkpoint and for the file of the saved eviction order.
#[derive(Default)]
struct EncodedCheckpointChunk {
    checkpoint: Vec<u8>,
    order: Vec<u8>,
    /// The keys that are protected from eviction until a deadline, each by its position in this chunk.
    retained: Vec<Retention>,
    keys: usize,
}

impl Recovery {
    /// Does the part of a stop that can be done while clients are served. A failure is only logged: the stop tries again.
    pub(crate) fn save_state_ahead_of_stop(&self) {
        let prepared = self.write_unsaved_directory_times().and_then(|()| self.save_eviction_order());
        self.is_prepared.store(prepared.is_ok(), Ordering::Relaxed);
        if let Err(e) = prepared.and_then(|()| self.base.horizon.sync_filesystem_and_save_time()) {
            log::info!("cannot prepare the hand-over: {e}");
        }
    }

    /// Notes that the next daemon will open the store as soon as this one has closed it.
    pub(crate) fn note_next_daemon_follows(&self) {
        self.hands_over.store(true, Ordering::Relaxed);
    }

    /// Writes the state of a clean stop: unsaved directory times, the eviction order and the checkpoint.
    pub(in crate::store) fn save_clean_stop_state(&self) -> Result<()> {
        let live = self.base.tenant_epochs_in(&Scope::Global);
        self.records.ensure_all_tenant_dirs();
        self.write_unsaved_directory_times()?;
        step!("checkpoint.begin");
        // Block new changes, and wait for those in progress. In a tenant that is being removed they are blocked already.
        let fenced = live.iter().map(|tenant| &tenant.fence).try_for_each(|fence| match fence.hold() {
            Err(_) if fence.closed_towards().is_some() => {
                fence.drain();
                Ok(())
            }
            fenced => fenced,
        });
        // Sync even if no checkpoint follows: after a clean stop, values are trusted without verification.
        self.base.horizon.sync_filesystem_and_save_time()?;
        let hands_over = self.hands_over.load(Ordering::Relaxed);
        let with_order = !(hands_over && self.is_prepared.load(Ordering::Relaxed));
        let stop = Uuid::new_v4().as_u128();
        let edits = self.survivors.save_open_files_at_stop(stop);
        let written = match fenced {
            Ok(()) => self.write_checkpoint_and_order_file(stop, &live, &edits, with_order, hands_over),
            Err(_) => Err(no_checkpoint_error("a tenant is being changed")),
        };
        match written {
            Err(e) if e.kind() == Kind::Busy => {
                log::info!("no checkpoint is written, because {e}: the next start scans every record");
                return if with_order { self.save_eviction_order() } else { Ok(()) };
            }
            Err(e) => {
                // The file of the eviction order is much smaller than the checkpoint, and may still fit on the disk.
                if with_order && let Err(e) = self.save_eviction_order() {
                    log::warn!("cannot write the eviction order: {e}");
                }
                return Err(e);
            }
            Ok(()) => {}
        }
        step!("checkpoint.mark");
        let has_pending_renames =
            live.iter().any(|tenant| tenant.relocation.has_unfinished_directory_rename());
        CleanStopMark { stop, has_pending_renames, has_edits: !edits.is_empty() }
            .set(self.base.disk.data_dir())?;
        step!("checkpoint.marked");
        self.base.disk.data_dir().sync()
    }

    /// Writes directory times that changed only in memory to disk, where a scan finds them.
    fn write_unsaved_directory_times(&self) -> Result<()> {
        let step = LongStep::begin(LongStepKind::SavingDirectories);
        let is_dirty = |node: &Node| node.dir.as_ref().is_some_and(|dir| dir.dirty && dir.recorded);
        let dirs: Vec<NodeId> = self.base.index.nodes_where(is_dirty).collect();
        // Use many threads: each uncached record costs a read of a busy disk, and clients may be waiting for all of them.
        ParallelWalkSettings::for_disk_bound_jobs(dirs.len(), &AtomicBool::new(false)).for_each(
            &dirs,
            |id, _| {
                self.write_times_of_directory(*id)?;
                step.advance(1);
                Ok(())
            },
        )
    }

    fn write_times_of_directory(&self, id: NodeId) -> Result<()> {
        stall!("checkpoint.times");
        let times = self.base.index.lock().dir(id).map(|d| (d.attr.atime, d.attr.mtime));
        let Ok((atime, mtime)) = times else { return Ok(()) };
        match self.set_times_on_disk(id, os::SetTime::At(atime), os::SetTime::At(mtime)) {
            // The directory is gone, or a removal has closed its tenant and will delete it.
            Err(e)
                if matches!(e.kind(), Kind::Busy | Kind::Stale)
                    || self.base.index.lock().dir(id).is_err() =>
            {
                return Ok(());
            }
            set => set?,
        }
        if let Ok(dir) = self.base.index.lock().dir_mut(id) {
            dir.dirty = (dir.attr.atime, dir.attr.mtime) != (atime, mtime);
        }
        Ok(())
    }

    fn set_times_on_disk(&self, dir: NodeId, atime: os::SetTime, mtime: os::SetTime) -> Result<()> {
        if !self.base.index.lock().is_tenant_dir(dir.slot()) {
            return os::set_times(&self.mover.open_or_create_directory_record(dir)?, atime, mtime);
        }
        self.base.tenant_epoch_of(dir)?.top.with(|top| os::set_times(top, atime, mtime))
    }

    /// Writes the checkpoint and, in the same pass over the keys, the file of the eviction order. The index stays locked,
    /// since no client is left.
    ///
    /// # Errors
    /// [`Kind::Busy`], with the reason, if the index may differ from the disk.
    fn write_checkpoint_and_order_file(
        &self,
        stop: u128,
        live: &[Arc<TenantEpoch>],
        edits: &HashSet<NodeId>,
        with_order: bool,
        hands_over: bool,
    ) -> Result<()> {
        let head = self.checkpoint_header(stop);
        let data = self.records.handle_of(self.base.disk.data_dir()).to_bytes();
        let mut index = self.base.index.lock();
        let plan = self.plan_checkpoint(&index, live, edits)?;
        let mut order = with_order.then(|| order_file::create_order_file(&self.base.root.dir)).transpose()?;
        // Skip the sync if the next daemon follows at once: it soon deletes the file, and a torn one fails its checksum.
        let durability = if hands_over { Durability::Rename } else { Durability::Fsync };
        let mut file = RootFileReplacement::create(&self.base.root.dir, layout::CHECKPOINT, durability)?;
        let step = LongStep::begin(LongStepKind::SavingCheckpoint);
        let mut sum = RunningChecksum::default();
        let mut write = |bytes: &[u8]| file.write(sum.update_and_pass_through(bytes));
        write(&encode_head(&head, &data, &plan.parts, plan.directories.len() as u64 + plan.keys))?;
        for slots in plan.directories.chunks(KEYS_PER_ENCODING_JOB) {
            let mut bytes = Vec::new();
            for node in slots.iter().map(|slot| index.at(*slot)) {
                encode_entry(
                    &mut bytes,
                    &checkpoint_entry_of(node, plan.directory_number_in_checkpoint(node.parent)?),
                );
            }
            write(&bytes)?;
        }
        let (nodes, keys, retentions) = index.parts_for_checkpoint();
        let mut walk = EvictionOrderCursor::default();
        let mut has_ended = false;
        let mut count = 0;
        let next_keys = || {
            let mut slots = Vec::new();
            let had_ended = has_ended;
            has_ended = had_ended || keys.list_next_slots(&mut walk, KEYS_PER_ENCODING_JOB, &mut slots);
            Ok((!had_ended).then_some(slots))
        };
        let threads = pipeline::thread_count_for_key_count(plan.keys);
        let encode = |slots: Vec<_>| plan.encode(nodes, retentions, &slots, with_order);
        let mut retained = Vec::new();
        pipeline::run_parallel_in_order(threads, next_keys, encode, |encoded| {
            let first = plan.directories.len() as u32 + count as u32;
            retained.extend(encoded.retained.iter().map(|(entry, until)| (first + entry, *until)));
            count += encoded.keys as u64;
            step.advance(encoded.keys);
            order.iter_mut().try_for_each(|order| order.write(&encoded.order))?;
            if count > plan.keys { Err(eviction_order_mismatch_error()) } else { write(&encoded.checkpoint) }
        })?;
        drop(index);
        if count < plan.keys {
            return Err(eviction_order_mismatch_error());
        }
        order.map_or(Ok(()), RootFileReplacement::commit_by_rename)?;
        if let Err(e) = self.save_ownership_checksums() {
            log::warn!(
                "cannot save which records are verified, so each tenant's next removal checks them again: \
                 {e}"
            );
        }
        if self.lifetimes.has_had_retentions() {
            let bytes = retentions::encode(stop, &retained);
            write_root_file(&self.base.root.dir, layout::RETENTION_DEADLINES_FILE, &bytes, durability)?;
        }
        step!("checkpoint.write");
        file.write(&sum.digest_bytes())?;
        let is_removing = plan.parts.iter().any(|part| part.shards == SHARD_COUNT_MEANING_REMOVED);
        if let Some(bytes) = plan.trash_bytes.filter(|bytes| *bytes > 0 || is_removing) {
            save_trash_bytes(file.file(), bytes);
        }
        file.commit_by_rename()
    }

    /// Describes the tenants and numbers the directories. Only the values in `edits` may be open for writing.
    fn plan_checkpoint(
        &self,
        index: &Index,
        live: &[Arc<TenantEpoch>],
        edits: &HashSet<NodeId>,
    ) -> Result<CheckpointPlan> {
        if self.records.attached_legacy_dir().is_some() {
            return Err(no_checkpoint_error(
                "a legacy directory is attached, which other programs may change",
            ));
        }
        if self.base.run_state.checkpoint_invalid.load(Ordering::Relaxed) {
            return Err(no_checkpoint_error("an operation failed halfway"));
        }
        let trash_bytes = index.trash_bytes();
        let mut plan = CheckpointPlan { trash_bytes, ..CheckpointPlan::default() };
        plan.tenants.resize(index.tenants().len(), None);
        let tenants = || live.iter().map(|tenant| index.tenant(tenant.number));
        tenants().try_for_each(|tenant| plan.add_tenant(index, tenant))?;
        let tops = tenants().map(|tenant| tenant.node).chain(tenants().map(|tenant| tenant.pathless));
        plan.numbers.extend(tops.map(NodeId::slot).zip(0..));
        for (slot, node) in index.linked_slots().map(|slot| (slot, index.at(slot))) {
            if plan.tenant_of(node).is_none() {
                continue;
            }
            if node.writers > 0 && !edits.contains(&index.id_of(slot)) {
                return Err(no_checkpoint_error("values are being written"));
            }
            if node.dir.is_some() {
                plan.add_directory(index, slot)?;
            }
        }
        Ok(plan)
    }
}

impl CheckpointPlan {
    fn add_tenant(&mut self, index: &Index, entry: &TenantEntry) -> Result<()> {
        let TenantEntry { tenant_epoch, usage, hidden, .. } = entry;
        let tenant = tenant_epoch.tenant.clone();
        let epoch = tenant_epoch.epoch;
        let has_hidden = *hidden != Usage::default();
        if entry.is_hidden_by_removal() || has_hidden && index.is_tenant_empty(tenant_epoch.number) {
            let Usage { keys, bytes } = *usage;
            self.parts.push(TenantPart { tenant, epoch, shards: SHARD_COUNT_MEANING_REMOVED, keys, bytes });
            return Ok(());
        }
        if tenant_epoch.relocation.has_obsolete_records() {
            return Err(no_checkpoint_error(
                "a renamed directory has yet to replace the record of its target",
            ));
        }
        // The number of shards lets the next start notice if the epoch directory was emptied or swapped.
        let shards = tenant_epoch.dir.entries()?.len() as u32;
        let keys = usage.keys - hidden.keys;
        let bytes = usage.bytes - hidden.bytes;
        self.tenants[tenant_epoch.number.index()] = Some(tenant.clone());
        self.parts.push(TenantPart { tenant, epoch, shards, keys, bytes });
        self.keys += keys;
        self.trash_bytes = self.trash_bytes.filter(|_| !has_hidden);
        Ok(())
    }

    /// Numbers a directory, after those of its ancestors that have no number yet.
    fn add_directory(&mut self, index: &Index, slot: Slot) -> Result<()> {
        let first = self.directories.len();
        let mut at = slot;
        while !self.numbers.contains_key(&at) {
            if at == ROOT.slot() {
                return Err(no_checkpoint_error("a directory is in no tenant"));
            }
            self.directories.push(at);
            at = index.at(at).parent;
        }
        self.directories[first..].reverse();
        let numbers = self.numbers.len() as u32..;
        self.numbers.extend(self.directories[first..].iter().copied().zip(numbers));
        Ok(())
    }

    fn tenant_of(&self, node: &Node) -> Option<&Tenant> {
        self.tenants.get(node.tenant.index())?.as_ref()
    }

    fn directory_number_in_checkpoint(&self, dir: Slot) -> Result<u32> {
        self.numbers.get(&dir).copied().ok_or_else(|| no_checkpoint_error("a value has no directory"))
    }

    fn encode(
        &self,
        nodes: &NodeTable,
        retentions: &Retentions,
        slots: &[(Slot, Heat)],
        with_order: bool,
    ) -> Result<EncodedCheckpointChunk> {
        let mut encoded = EncodedCheckpointChunk::default();
        let mut key = Vec::new();
        for slots in slots.chunks(KEYS_PER_CPU_CACHE_PREFETCH_BATCH) {
            nodes.prefetch_into_cpu_cache(slots.iter().map(|(slot, _)| *slot));
            for &(slot, heat) in slots {
                let node =
                    nodes.get(slot as usize).filter(|n| n.state == NodeState::Linked && n.dir.is_none());
                let node = node.ok_or_else(eviction_order_mismatch_error)?;
                let Some(tenant) = self.tenant_of(node) else { continue };
                let mut handle = [0; _];
                let entry = checkpoint_entry_of(node, self.directory_number_in_checkpoint(node.parent)?);
                let handle = node.handle.encode(&mut handle);
                let until = entry.pinned.then(|| retentions.of(slot)).flatten();
                encoded.retained.extend(until.map(|until| (encoded.keys as u32, until)));
                let pinned = entry.pinned && until.is_none();
                let entry = CheckpointEntry { heat: heat.byte(), handle, pinned, ..entry };
                if node.content.unverified {
                    encode_unverified_entry(&mut encoded.checkpoint, &entry);
                } else {
                    encode_entry(&mut encoded.checkpoint, &entry);
                }
                encoded.keys += 1;
                if with_order {
                    nodes.write_key_into(slot, &mut key);
                    let digest = Digest::of(tenant, &key, node.kind);
                    encoded.order.extend(order::encode_entry(digest, heat.byte()));
                }
            }
        }
        Ok(encoded)
    }
}

fn no_checkpoint_error(reason: &'static str) -> Error {
    Error::new(Kind::Busy, reason)
}

fn eviction_order_mismatch_error() -> Error {
    no_checkpoint_error("the eviction order does not hold exactly the keys")
}

fn checkpoint_entry_of(node: &Node, parent: u32) -> CheckpointEntry<'_> {
    let moment = |t: Timespec| -> Moment { (t.sec, t.nsec) };
    let directory = node.dir.as_ref().map(|d| DirectoryPart {
        recorded: d.recorded,
        mode: d.attr.mode,
        uid: d.attr.uid,
        gid: d.attr.gid,
        times: [moment(d.attr.atime), moment(d.attr.mtime), moment(d.attr.ctime)],
    });
    let kind = if directory.is_some() { RecordKind::Directory } else { node.kind };
    let name = &*node.name;
    let pinned = node.pinned;
    let blocks = node.blocks();
    let cookie = node.cookie;
    CheckpointEntry { parent, name, kind, pinned, blocks, cookie, heat: 0, handle: &[], directory }
}
