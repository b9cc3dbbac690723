//! The recovery scan, which validates every record before the store is ready.
//!
//! Valid records are kept and invalid ones quarantined. Links, special files and other foreign files are logged and
//! left in place. Any other error aborts the start and names the path. A failed scan leaves the index empty, and the
//! next start scans from the beginning.

use std::collections::HashSet;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Recovery;
use super::bulk_load::{ScannedRecord, ScannedRecordBatch};
use super::checkpoint::CleanStopMark;
use super::horizon::is_safe_to_keep_after_power_loss;
use super::order_file::SavedEvictionOrder;
use crate::config::limits;
use crate::error::{Kind, Result};
use crate::format::layout;
use crate::format::record::{self, Record};
use crate::key::{Digest, Key, RecordKind, Tenant};
use crate::long_step::{LongStep, LongStepKind};
use crate::os::OpenFor;
use crate::os::{self, Attr, Dir, DirEntry, EntryType, Timespec};
use crate::store::base::epoch::evidence::ShardChangeAndListingTimes;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::retentions::RetentionEndUnixSeconds;
use crate::store::base::root::copied;
use crate::store::base::threads::walkers::WalkThread;
use crate::store::record_file::{LENGTH_MISMATCH_REASON, RecordLookup, is_obstructed_path_error, judge};
use crate::store::records::lost::WRITE_ERROR_QUARANTINE_REASON;
use crate::store::records::quarantine::FullQuarantineAction;
use crate::store::removal::trash::UsageAwaitingDeletion;
use crate::store::values::survivors::find::{InterruptedEdit, PossiblyOpenFiles};
use crate::sync::Mutex;

/// One unit of the scan: a tenant's top-level shard directory.
struct ShardScanJob {
    tenant_epoch: Arc<TenantEpoch>,
    upper: Vec<u8>,
}

struct RecoveryScanner<'a> {
    recovery: &'a Recovery,
    saved_order: SavedEvictionOrder,
    /// The digests and inode numbers of the records that programs have seen go.
    ended: HashSet<(Digest, u64)>,
    /// Locked while a thread counts the quarantine's entries and adds one, so that parallel threads cannot overfill it.
    quarantine: Mutex<()>,
    /// The number of files without a record attribute that did not fit in the quarantine.
    left: AtomicU64,
    /// The values that were being edited when the last daemon ended.
    interrupted: Mutex<Vec<InterruptedEdit>>,
    /// The values that are still protected from eviction until a deadline, each with that deadline.
    retained: Mutex<Vec<(Tenant, Key, RetentionEndUnixSeconds)>>,
    has_lent: bool,
}

impl Recovery {
    /// Fills the index from the checkpoint of the clean stop `mark` or, if that is unusable, by scanning the store. Returns
    /// what removals have yet to delete, if the checkpoint says so, and the files that may still be open.
    pub(in crate::store) fn recover(
        &self,
        mark: Option<CleanStopMark>,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<(Option<UsageAwaitingDeletion>, PossiblyOpenFiles)> {
        let mut open = self.survivors.reopen_files_from_saved_list(mark.map(|mark| mark.stop));
        self.empty_staging(&mut open)?;
        // Use no checkpoint if a legacy directory is attached, since other programs may have changed that directory.
        let usable = mark.filter(|mark| {
            self.records.attached_legacy_dir().is_none() && (!mark.has_edits || open.stop == Some(mark.stop))
        });
        let stop = usable.map(|mark| mark.stop);
        let mut left = None;
        let tenant_epochs: Vec<_> =
            self.base.index.lock().tenants().iter().map(|t| Arc::clone(&t.tenant_epoch)).collect();
        if let Some(restored) = self.restore_index_from_checkpoint(stop, &mut left, progress) {
            if mark.is_some_and(|mark| mark.has_pending_renames) {
                self.mover.resume_renames_after_clean_stop(&tenant_epochs)?;
            } else {
                self.base.disk.remove_pending_rename_xattrs(&tenant_epochs)?;
            }
            self.load_ownership_checksums();
            self.base.run_state.from_checkpoint.store(true, Ordering::Relaxed);
            return Ok((restored.undeleted, open));
        }
        self.mover.resume_directory_renames_before_scan(&tenant_epochs)?;
        let found = self.scan(tenant_epochs, &mut open, progress)?;
        // Look for missing records only if no removal is pending. Tenants with a pending removal are not scanned, so
        // their records would seem to be missing.
        if let Some(left) = left.filter(|_| self.remover.closed_scopes().is_empty()) {
            self.report_missing_records(left, found);
        }
        Ok((None, open))
    }

    /// Reports missing records if the scan has `found` fewer than `left`, the number at the last clean stop.
    fn report_missing_records(&self, left: u64, found: u64) {
        let Some(gone @ 1..) = left.checked_sub(found) else { return };
        let message = format!(
            "{gone} of the {left} records that existed at the last clean stop are gone: the store was \
             copied in part, or files in it were deleted. The others are served. If it is a copy, copy it \
             again into an empty directory"
        );
        log::warn!("{message}");
        self.base.errors.note_error(message);
    }

    fn empty_staging(&self, open: &mut PossiblyOpenFiles) -> Result<()> {
        for entry in self.base.disk.staging().entries()? {
            let path = format!("{}/{}/{}", layout::DATA, layout::STAGING, entry.name.escape_ascii());
            if entry.kind == EntryType::File {
                self.finish_closed_value(&entry.name).map_err(|e| e.context(path.clone()))?;
                self.survivors
                    .discard_leftover_staged_file(&entry.name, open)
                    .map_err(|e| e.context(path))?;
            } else {
                log::warn!("{path} is not a staged value; it is left where it is");
            }
        }
        Ok(())
    }

    /// Scans every tenant and fills the index. Returns the number of records found, valid or not.
    fn scan(
        &self,
        tenant_epochs: Vec<Arc<TenantEpoch>>,
        open: &mut PossiblyOpenFiles,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<u64> {
        let mut jobs = Vec::new();
        for tenant_epoch in tenant_epochs {
            let entries =
                tenant_epoch.dir.entries().map_err(|e| e.context(display_path(&tenant_epoch, "")))?;
            let uppers = shard_directory_names(&tenant_epoch, entries, "");
            jobs.extend(
                uppers
                    .into_iter()
                    .map(|upper| ShardScanJob { tenant_epoch: Arc::clone(&tenant_epoch), upper }),
            );
        }
        let walk = RecoveryScanner {
            recovery: self,
            saved_order: self.read_saved_eviction_order(),
            ended: self.base.horizon.records_ended_before_loss()?,
            quarantine: Mutex::new(()),
            left: AtomicU64::new(0),
            interrupted: Mutex::default(),
            retained: Mutex::default(),
            has_lent: self.records.may_have_passed_fds_to_clients(),
        };
        let upper = |job: &ShardScanJob, walker: &WalkThread<'_>| walk.scan_top_level_shard(job, walker);
        let step = LongStep::begin(LongStepKind::Reading);
        let count = &mut |count| {
            step.raise_count_to(count);
            progress(LongStepKind::Reading.name(), count);
        };
        let mut batches = self.remover.walk_settings_for_startup().map(&jobs, upper, count)?;
        let found = batches.iter().map(|b| b.len() as u64).sum();
        let mut attached =
            self.scan_legacy_directory(&|digest| walk.saved_order.rank_of(digest), &walk.ended, progress)?;
        let unsound =
            walk.report_quarantine_overflow() + self.base.counters.quarantined.load(Ordering::Relaxed);
        let interrupted = walk.interrupted.into_inner();
        drop(walk.saved_order);
        batches.extend(attached.take_batches());
        self.fill_index(batches)?;
        for (tenant, key, until) in walk.retained.into_inner() {
            let id = self.records.find_key(&tenant, &key)?;
            id.map_or(Ok(()), |id| self.base.index.lock().set_retained_until(id, Some(until)))?;
        }
        self.survivors.collect_interrupted_edits(interrupted, open)?;
        self.count_usage_of_unindexed_files(attached)?;
        self.base.counters.scanned.store(found, Ordering::Relaxed);
        Ok(found + unsound)
    }
}

impl RecoveryScanner<'_> {
    fn scan_top_level_shard(
        &self,
        job: &ShardScanJob,
        walker: &WalkThread<'_>,
    ) -> Result<ScannedRecordBatch> {
        let ShardScanJob { tenant_epoch, upper } = job;
        let name = String::from_utf8_lossy(upper).into_owned();
        let mut batch = ScannedRecordBatch::new(tenant_epoch);
        let in_upper = |e: crate::error::Error| e.context(display_path(tenant_epoch, &name));
        let Some(dir) = tenant_epoch.dir.open_dir_if_any(upper).map_err(in_upper)? else { return Ok(batch) };
        for lower in shard_directory_names(tenant_epoch, dir.entries().map_err(in_upper)?, &name) {
            if walker.should_stop() {
                return Ok(batch);
            }
            let shard = format!("{name}/{}", String::from_utf8_lossy(&lower));
            let before = batch.len();
            self.scan_leaf_shard(tenant_epoch, &dir, [upper, &lower], &shard, &mut batch, walker)?;
            if batch.len() == before {
                remove_empty_shard_dir(|| dir.rmdir(&lower))
                    .map_err(|e| e.context(display_path(tenant_epoch, &shard)))?;
            }
        }
        if batch.len() == 0 {
            remove_empty_shard_dir(|| tenant_epoch.dir.rmdir(upper)).map_err(in_upper)?;
        }
        batch.sort_for_eviction_order();
        Ok(batch)
    }

    fn scan_leaf_shard(
        &self,
        tenant_epoch: &TenantEpoch,
        above: &Dir,
        levels: [&[u8]; 2],
        shard: &str,
        batch: &mut ScannedRecordBatch,
        walker: &WalkThread<'_>,
    ) -> Result<()> {
        let list = || -> Result<Option<(Dir, Timespec, Vec<DirEntry>)>> {
            step!("recover.list");
            let Some(dir) = above.open_dir_if_any(levels[1])? else { return Ok(None) };
            let changed = dir.attr()?.ctime;
            let mut entries = dir.entries_once()?;
            // Read in inode order, since neighbouring inodes share a block of the disk.
            entries.sort_unstable_by_key(|entry| entry.inode);
            Ok(Some((dir, changed, entries)))
        };
        let listed = Timespec::now();
        let found = list().map_err(|e| e.context(display_path(tenant_epoch, shard)))?;
        let Some((dir, changed, entries)) = found else { return Ok(()) };
        let number = tenant_epoch.shards.number(levels);
        for part in entries.chunks(limits::SCANNED_AT_ONCE) {
            if walker.should_stop() {
                return Ok(());
            }
            let before = batch.len();
            for entry in part {
                let named =
                    Digest::parse(&entry.name).filter(|digest| tenant_epoch.shards.of(*digest) == number);
                let (Some(digest), EntryType::File) = (named, entry.kind) else {
                    warn_of_foreign_file(tenant_epoch, shard, &entry.name);
                    continue;
                };
                self.validate_and_collect_record(tenant_epoch, &dir, digest, &entry.name, batch).map_err(
                    |e| {
                        let path = tenant_epoch.shards.canonical_path(
                            &tenant_epoch.tenant,
                            tenant_epoch.epoch,
                            digest,
                        );
                        e.context(format!("cannot recover {path}"))
                    },
                )?;
            }
            walker.add_progress((batch.len() - before) as u64);
        }
        tenant_epoch.known.save_shard_ctime_if_ownership_verified(
            number,
            ShardChangeAndListingTimes { changed, listed },
            &entries,
        );
        Ok(())
    }

    fn validate_and_collect_record(
        &self,
        tenant_epoch: &TenantEpoch,
        dir: &Dir,
        digest: Digest,
        name: &[u8],
        batch: &mut ScannedRecordBatch,
    ) -> Result<()> {
        step!("recover.open");
        let file = match dir.open_file(name, OpenFor::Read) {
            Ok(Some(file)) => file,
            Ok(None) => return Ok(()),
            Err(e) if is_obstructed_path_error(&e) => {
                warn_of_foreign_file(tenant_epoch, &tenant_epoch.shards.path(digest), name);
                return Ok(());
            }
            Err(e) => return Err(e),
        };
        let (is_plain, never_evicts) = {
            let index = self.recovery.base.index.lock();
            let tenant = index.tenant(tenant_epoch.number);
            (tenant.is_plain(), tenant.never_evicts())
        };
        // A plain tenant keeps whatever a power loss has left of a file, as ext4 does.
        let may_be_torn = !is_plain && self.recovery.base.horizon.may_be_torn_by_power_loss(&file)?;
        step!("recover.judge");
        let mut judged = judge(file, tenant_epoch, digest)?;
        if !may_be_torn
            && matches!(judged.0, RecordLookup::Invalid(LENGTH_MISMATCH_REASON))
            && let Some(file) = dir.open_file(name, OpenFor::Read)?
        {
            self.recovery.mark_edited_after_power_loss(&file, is_plain)?;
            judged = judge(file, tenant_epoch, digest)?;
        }
        let records = &self.recovery.records;
        match judged {
            (RecordLookup::Record(_, attr, record), _)
                if self.ended.contains(&(digest, attr.ino)) && !record.pinned && !never_evicts =>
            {
                dir.unlink(name).map(drop)
            }
            (RecordLookup::Record(file, attr, record), _)
                if self.recovery.base.run_state.was_last_stop_unclean()
                    && record.kind != RecordKind::Directory
                    && self.recovery.base.horizon.may_be_damaged_before_start(&file, &attr)? =>
            {
                if !record.pinned && !never_evicts && !is_plain {
                    return self.delete_incomplete_record(dir, name);
                }
                let _one = self.quarantine.lock();
                self.recovery.base.disk.health().count_lost_value();
                records.quarantine(tenant_epoch, digest, WRITE_ERROR_QUARANTINE_REASON)
            }
            (RecordLookup::Record(_, _, record), _)
                if may_be_torn && !is_safe_to_keep_after_power_loss(&record) =>
            {
                self.delete_incomplete_record(dir, name)
            }
            (RecordLookup::Invalid(why), _) if lacks_record_xattr(dir, name)? => {
                self.quarantine_or_leave_in_place(tenant_epoch, digest, why)
            }
            (RecordLookup::Invalid(_), _) if may_be_torn => self.delete_incomplete_record(dir, name),
            (RecordLookup::Record(file, attr, record), Some(key)) => {
                let Some(key) = records.key_after_pending_rename(tenant_epoch, key, record.kind)? else {
                    let _one = self.quarantine.lock();
                    let why = "a directory rename has already copied it to its new key";
                    return records.quarantine(tenant_epoch, digest, why);
                };
                let kind = record.kind;
                let pinned = record.pinned;
                let unverified = self.recovery.base.run_state.was_last_stop_unclean()
                    && record.checksum.is_some()
                    && !record.editing
                    && !is_plain;
                let is_written = record.editing && os::is_written(&file);
                if record.editing {
                    let tenant = tenant_epoch.tenant.clone();
                    let key = key.clone();
                    let has_grown = attr.size_bytes > record.payload_bytes;
                    self.interrupted.lock().push(InterruptedEdit { tenant, key, is_written, has_grown });
                }
                if let Some(until) = self.recovery.lifetimes.read_retention_end(&file)? {
                    self.retained.lock().push((tenant_epoch.tenant.clone(), key.clone(), until));
                }
                // A record that is still open for writing keeps its editing flag.
                let attr = if is_written { attr } else { self.finish_interrupted_edit(&file, attr, record)? };
                let saved_rank = self.saved_order.rank_of(digest);
                tenant_epoch.known.add_record(digest, attr.ino);
                batch.push(&ScannedRecord {
                    key: &key,
                    kind,
                    pinned,
                    unverified,
                    attached: false,
                    attr: &attr,
                    handle: if self.has_lent { records.handle_of(&file) } else { Default::default() },
                    saved_rank,
                })
            }
            (RecordLookup::Invalid(why), _) => {
                let _one = self.quarantine.lock();
                step!("recover.quarantine");
                records.quarantine(tenant_epoch, digest, why)
            }
            _ => Ok(()),
        }
    }

    /// Quarantines a file that has no record attribute. It may be the last copy of a value, so it is never
    /// deleted: if the quarantine is full, it stays in place and is not served.
    fn quarantine_or_leave_in_place(
        &self,
        tenant_epoch: &TenantEpoch,
        digest: Digest,
        why: &str,
    ) -> Result<()> {
        let _one = self.quarantine.lock();
        step!("recover.quarantine");
        let is_full = self.left.load(Ordering::Relaxed) > 0;
        if is_full
            || !self.recovery.records.try_quarantine_record(
                tenant_epoch,
                digest,
                why,
                FullQuarantineAction::Leave,
            )?
        {
            self.left.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Reports the files that did not fit in the quarantine, and returns their number.
    fn report_quarantine_overflow(&self) -> u64 {
        let left = self.left.load(Ordering::Relaxed);
        if left > 0 {
            let message = format!(
                "{left} files lack the record attribute {}, and {}/{} has no room: they are left where they \
                 are, and not served (was the store copied without attributes? Copy it with {})",
                record::XATTR,
                layout::DATA,
                layout::QUARANTINE,
                copied::COPY_WITH_XATTRS_ADVICE
            );
            log::warn!("{message}");
            self.recovery.base.errors.note_error(message);
        }
        left
    }

    /// Deletes a record that a power loss or a write error may have left incomplete, and counts it as lost.
    fn delete_incomplete_record(&self, dir: &Dir, name: &[u8]) -> Result<()> {
        step!("recover.lose");
        dir.unlink(name)?;
        self.recovery.base.disk.health().count_lost_value();
        Ok(())
    }

    /// If the last daemon died while this record was being edited, finishes the edit: clears the editing flag, stores
    /// the file's current length in the attribute, and drops the outdated checksum. Returns the file's attributes.
    fn finish_interrupted_edit(&self, file: &File, attr: Attr, record: Record) -> Result<Attr> {
        if !record.editing {
            return Ok(attr);
        }
        let record = Record { editing: false, payload_bytes: attr.size_bytes, checksum: None, ..record };
        step!("recover.settle");
        self.recovery.base.disk.update_record_xattr(file, &record)?;
        os::stat(file)
    }
}

/// Returns whether the file `name` exists and lacks the record attribute.
fn lacks_record_xattr(dir: &Dir, name: &[u8]) -> Result<bool> {
    dir.open_file(name, OpenFor::Read)?.map_or(Ok(false), |file| copied::lacks_record_xattr(&file))
}

/// Calls `remove` to delete a shard directory that holds no records. If foreign files keep the directory from being
/// deleted, that is not an error.
fn remove_empty_shard_dir(remove: impl FnOnce() -> Result<bool>) -> Result<()> {
    step!("recover.prune");
    match remove() {
        Err(e) if e.kind() != Kind::NotEmpty => Err(e),
        _ => Ok(()),
    }
}

/// Returns the names of the shard directories among `entries`, and logs all other entries as foreign.
fn shard_directory_names(tenant_epoch: &TenantEpoch, entries: Vec<DirEntry>, at: &str) -> Vec<Vec<u8>> {
    let mut levels = Vec::new();
    for entry in entries {
        if entry.kind == EntryType::Dir && tenant_epoch.shards.is_level(&entry.name) {
            levels.push(entry.name);
        } else {
            warn_of_foreign_file(tenant_epoch, at, &entry.name);
        }
    }
    levels
}

/// Formats a path below a tenant's epoch directory, for messages.
fn display_path(tenant_epoch: &TenantEpoch, at: &str) -> String {
    let top = format!("{}/{}/{}/{}", layout::DATA, layout::TENANTS, tenant_epoch.tenant, tenant_epoch.epoch);
    if at.is_empty() { top } else { format!("{top}/{at}") }
}

fn warn_of_foreign_file(tenant_epoch: &TenantEpoch, at: &str, name: &[u8]) {
    log::warn!(
        "{}/{} is not a record; it is left where it is",
        display_path(tenant_epoch, at),
        name.escape_ascii()
    );
}
