//! Scans an attached Mooncake directory at a start, and deletes the files that the store's own records hide.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Recovery;
use super::bulk_load::{ScannedRecord, ScannedRecordBatch};
use super::order_file::SavedEvictionRank;
use crate::error::{Kind, Result};
use crate::format::legacy::Pack;
use crate::key::TenantNumber;
use crate::key::{Digest, Key, RecordKind, Tenant};
use crate::long_step::{LongStep, LongStepKind};
use crate::os::OpenFor;
use crate::store::base::disk::ended::ATTACHED_INODE;
use crate::store::base::disk::owner::Owner;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::mooncake::attach::AttachedStatus;
use crate::store::mooncake::attached::AttachedMooncakeDir;
use crate::store::mooncake::entry::{Layout, LegacyFile, Rejected, TreeEntry, Why};
use crate::store::record_file::{RecordLookup as InStore, RecordPath};
use crate::store::values::mover::copy::owner_of_copy;
use crate::sync::Mutex;

/// A start logs at most this many rejected entries individually. The rest are only counted.
const MOST_LOGGED_REJECTIONS: u64 = 100;

/// The result of scanning the attached Mooncake directory, before it is loaded into the index.
#[derive(Default)]
pub(in crate::store) struct LegacyDirScanResult {
    batches: BTreeMap<Tenant, ScannedRecordBatch>,
    /// The usage of tenants that are being removed, by tenant number. Their keys are counted but get no nodes.
    hidden: BTreeMap<TenantNumber, Usage>,
    /// Keys whose legacy file is outdated and must be deleted, because the store has its own record of the key.
    stale: BTreeSet<(Tenant, Key)>,
    /// Legacy files hidden by another legacy file of the same key.
    duplicates: Vec<LegacyFile>,
    /// Outdated values to delete from Mooncake's buckets (files of many values), each given by its key's offset there.
    packed: BTreeMap<Pack, BTreeSet<u64>>,
}

impl LegacyDirScanResult {
    /// Takes the scanned records as sorted batches, ready to load into the index.
    pub(in crate::store) fn take_batches(&mut self) -> Vec<ScannedRecordBatch> {
        let mut batches: Vec<ScannedRecordBatch> = std::mem::take(&mut self.batches).into_values().collect();
        batches.iter_mut().for_each(ScannedRecordBatch::sort_for_eviction_order);
        batches
    }
}

struct LegacyDirScanner<'a> {
    recovery: &'a Recovery,
    attached: &'a AttachedMooncakeDir,
    saved_rank: &'a (dyn Fn(Digest) -> SavedEvictionRank + Sync),
    /// The records that had ended when the drive failed.
    ended: &'a HashSet<(Digest, u64)>,
    found: Mutex<LegacyDirScanResult>,
}

impl Recovery {
    /// Scans the attached Mooncake directory and deletes the files whose keys have a newer record in the store. Runs after
    /// the store's own scan.
    pub(in crate::store) fn scan_legacy_directory(
        &self,
        saved_rank: &(dyn Fn(Digest) -> SavedEvictionRank + Sync),
        ended: &HashSet<(Digest, u64)>,
        progress: &mut dyn FnMut(&str, u64),
    ) -> Result<LegacyDirScanResult> {
        let Some(attached) = self.records.attached_legacy_dir() else {
            return Ok(LegacyDirScanResult::default());
        };
        attached.empty_staging()?;
        let scan = LegacyDirScanner { recovery: self, attached, saved_rank, ended, found: Mutex::default() };
        let step = LongStep::begin(LongStepKind::ReadingLegacy);
        let count = &mut |count| {
            step.raise_count_to(count);
            progress(LongStepKind::ReadingLegacy.name(), count);
        };
        attached.tree.walk(&self.remover.walk_settings_for_startup(), &|entry| scan.visit(entry), count)?;
        let mut found = scan.found.into_inner();
        for (tenant, key) in std::mem::take(&mut found.stale) {
            step!("attach.retire");
            attached.unlink_files_of_key(&self.base, &tenant, &key)?.outcome?;
        }
        self.delete_duplicate_legacy_files(attached, &mut found)?;
        attached.delete_values_and_clean_buckets(&std::mem::take(&mut found.packed))?;
        let rejected = attached.rejected.load(Ordering::Relaxed);
        if rejected > 0 {
            let at = attached.tree.path().display();
            log::warn!(
                "{rejected} entries in or beside {at} are not valid records or belong to no tenant; they \
                 are not served"
            );
        }
        Ok(found)
    }

    /// Cleans up keys that have several legacy files. If Mooncake stored the same storage key in both the legacy and
    /// the canonical layout, deletes the file in the legacy layout. Other duplicates have a different storage key that
    /// maps to the same fencefs key, so Mooncake sees them as separate records. They stay on disk, and count as usage,
    /// as long as the fencefs key exists.
    fn delete_duplicate_legacy_files(
        &self,
        attached: &AttachedMooncakeDir,
        found: &mut LegacyDirScanResult,
    ) -> Result<()> {
        for duplicate in std::mem::take(&mut found.duplicates) {
            let canonical = duplicate.layout == Layout::Legacy
                && attached.tree.open_record(Layout::Canonical, &duplicate.storage_key)?.is_some();
            if canonical {
                step!("attach.retire");
                attached.unlink_file_unless_replaced(&self.base, &duplicate)?.outcome?;
            } else if attached.tree.open_record(duplicate.layout, &duplicate.storage_key)?.is_some() {
                found.duplicates.push(duplicate);
            }
        }
        Ok(())
    }

    /// Counts as usage the scanned files that take disk space but have no node in the index: duplicates, and files of
    /// tenants that are being removed.
    pub(in crate::store) fn count_usage_of_unindexed_files(&self, found: LegacyDirScanResult) -> Result<()> {
        let Some(attached) = self.records.attached_legacy_dir() else { return Ok(()) };
        for (number, usage) in found.hidden {
            self.base.index.lock().count_hidden(number, usage);
        }
        for duplicate in found.duplicates {
            let tenant_epoch = self.base.tenant_epoch(&duplicate.tenant)?;
            let bytes = duplicate.attr.allocated_bytes();
            let mut index = self.base.index.lock();
            if tenant_epoch.fence.closed_towards().is_some() {
                index.count_hidden(tenant_epoch.number, Usage { bytes, keys: 0 });
            } else {
                index.add_shadow(tenant_epoch.number, duplicate.key, bytes);
            }
        }
        let inside = self.base.disk.data_dir().attr()?.dev;
        let outside = attached.tree.fsdir().attr()?.dev;
        self.base.index.lock().attached.is_on_other_filesystem = inside != outside;
        Ok(())
    }

    /// Returns the tenant's `TenantEpoch`. If the tenant does not exist, creates it with the owner and mode of the
    /// attached directory.
    fn ensure_tenant(&self, attached: &AttachedMooncakeDir, tenant: &Tenant) -> Result<Arc<TenantEpoch>> {
        match self.base.tenant_epoch(tenant) {
            Err(e) if e.kind() == Kind::UnknownTenant => {}
            known => return known,
        }
        let attr = attached.tree.fsdir().attr()?;
        let Owner { mode, uid, gid } = owner_of_copy(&self.base.disk, &attr);
        match self.tenants.make_tenant(tenant.as_str().as_bytes(), mode, uid, gid) {
            // Another scan thread created the tenant first.
            Err(e) if e.kind() == Kind::Exists => {}
            made => drop(made?),
        }
        self.base.tenant_epoch(tenant)
    }

    /// Returns whether the store has a valid file or symlink record for `key`.
    fn has_value_record_on_disk(&self, tenant_epoch: &TenantEpoch, key: &Key) -> Result<bool> {
        for kind in [RecordKind::File, RecordKind::Symlink] {
            let place = RecordPath::new(tenant_epoch, key.clone(), kind);
            if matches!(self.records.open_record(tenant_epoch, &place, OpenFor::Read)?, InStore::Record(..)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The number of entries in the attached legacy directory that removals leave in place. It is counted at the start
    /// and at each removal. `None` if no directory is attached.
    pub(crate) fn rejected_legacy_entry_count(&self) -> Option<u64> {
        self.records.attached_legacy_dir().map(|attached| attached.rejected.load(Ordering::Relaxed))
    }

    /// Returns the status of the Mooncake directory that is served in place, if there is one.
    pub(in crate::store) fn legacy_directory_status(&self) -> Option<AttachedStatus> {
        let attached = self.records.attached_legacy_dir()?;
        let index = self.base.index.lock();
        let served = index.attached.served;
        let shadows = index.attached.shadow_usage();
        Some(AttachedStatus {
            path: attached.tree.path().display().to_string(),
            records: served.keys,
            bytes: served.bytes,
            rejected: attached.rejected.load(Ordering::Relaxed),
            shadows: shadows.keys,
            shadow_bytes: shadows.bytes,
            migrated: attached.migrated.load(Ordering::Relaxed),
            failed_retirements: attached.failed_retirements.load(Ordering::Relaxed),
        })
    }
}

impl LegacyDirScanner<'_> {
    fn visit(&self, entry: TreeEntry) -> Result<()> {
        match entry {
            TreeEntry::Record(found) => self.add_legacy_file(&found),
            TreeEntry::Rejected(Rejected { path, at: Some(at), why: Why::Shadow { .. } }) => {
                let name = path.rsplit(|b| *b == b'/').next().unwrap_or_default();
                if let Some((pack, _)) = Pack::of(name) {
                    self.found.lock().packed.entry(pack).or_default().insert(at);
                }
                Ok(())
            }
            TreeEntry::Rejected(Rejected { path, why: Why::Shadow { .. }, .. }) => {
                let duplicate = self.attached.tree.record_at(&path)?;
                self.found.lock().duplicates.extend(duplicate);
                Ok(())
            }
            entry if !self.attached.counts_as_rejected_entry(&entry)? => Ok(()),
            TreeEntry::Rejected(Rejected { path, why, .. }) => {
                if self.attached.rejected.fetch_add(1, Ordering::Relaxed) < MOST_LOGGED_REJECTIONS {
                    let path = self.attached.tree.display_path(&path);
                    match why {
                        Why::NoIndex(Pack::Bucket(_)) | Why::NoValues(Pack::Bucket(_)) => log::warn!(
                            "deleting {path}, as Mooncake would: the other file of its bucket is missing"
                        ),
                        _ => log::warn!("{path} is ignored: {why}"),
                    }
                }
                Ok(())
            }
        }
    }

    fn add_legacy_file(&self, found: &LegacyFile) -> Result<()> {
        step!("attach.record");
        let tenant_epoch = self.recovery.ensure_tenant(self.attached, &found.tenant)?;
        if tenant_epoch.fence.closed_towards().is_some() {
            let mut scanned = self.found.lock();
            let hidden = scanned.hidden.entry(tenant_epoch.number).or_default();
            *hidden = Usage { bytes: hidden.bytes + found.attr.allocated_bytes(), keys: hidden.keys + 1 };
            return Ok(());
        }
        let digest = Digest::of(&tenant_epoch.tenant, found.key.as_bytes(), RecordKind::File);
        let has_ended = self.ended.contains(&(digest, ATTACHED_INODE));
        if has_ended || self.recovery.has_value_record_on_disk(&tenant_epoch, &found.key)? {
            if let Layout::Packed(pack, place) = found.layout {
                self.found.lock().packed.entry(pack).or_default().insert(place.key_at);
                return Ok(());
            }
            self.found.lock().stale.insert((found.tenant.clone(), found.key.clone()));
            return Ok(());
        }
        let seen = ScannedRecord {
            handle: Default::default(),
            key: &found.key,
            kind: RecordKind::File,
            pinned: false,
            unverified: false,
            attached: true,
            attr: &found.attr,
            saved_rank: (self.saved_rank)(digest),
        };
        let mut scanned = self.found.lock();
        let batch = scanned
            .batches
            .entry(found.tenant.clone())
            .or_insert_with(|| ScannedRecordBatch::new(&tenant_epoch));
        batch.push(&seen)
    }
}
