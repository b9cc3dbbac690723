//! Checks an unmounted store, and optionally repairs it. No repair loses data that a mount would serve. Findings go to
//! a callback; nothing is printed here.
//!
//! INVARIANT: each repair is one rename, unlink, rmdir or attribute change, and leaves a store that the next
//! check or a mount can continue from. The ledger is read from a copy and never written.
//!
//! A check holds the store's lock, so it excludes a mount.

use std::fs::File;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use super::checkpoint::{record_count_at_last_stop, take_clean_stop_mark};
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::format::layout::{self, Shards};
use crate::format::record::{self, Record};
use crate::format::renamed_directory;
use crate::key::{Digest, Epoch, Key, RecordKind, Tenant};
use crate::os::OpenFor;
use crate::os::{self, Attr, Dir, DirEntry, EntryType, RenameHow, Timespec, XattrMode};
use crate::scope::Generation;
use crate::store::base::disk::checksum::read_sum;
use crate::store::base::disk::record_attribute::record_of;
use crate::store::base::disk::trash::{self, TrashedEpochDir};
use crate::store::base::root::store_root::{AppliedAndPendingRemovals, FsckLockedStore};
use crate::store::base::threads::walkers::ParallelWalkSettings;
use crate::store::record_file::{self, RecordValidationResult, is_obstructed_path_error};
use crate::store::removal::ownership::{EpochDir, Visitor};
use crate::store::values::mover::noted_rename::StoredDirectoryRename;
use crate::sync::Mutex;

/// Options of [`check`].
#[derive(Debug, Clone, Copy, Default)]
pub struct FsckOptions {
    /// Repair the errors that can be repaired.
    pub repair: bool,
    /// Compare each value with its checksum.
    pub verify_data: bool,
}

/// The kind of problem that a check found.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FsckIssue {
    /// The format file cannot be read.
    Superblock,
    /// The ledger is missing, damaged, another store's, or older than the data.
    Ledger,
    /// An epoch directory that should be gone, because it is older than the last removal applied to its tenant.
    Epoch,
    /// An unfinished directory rename that predates the tenant's last removal.
    Rename,
    /// A value that was never published.
    Staging,
    /// An epoch directory that a removal moved to the trash and has not deleted.
    Trash,
    /// A record that fails validation.
    Record,
    /// A record whose content does not match its checksum.
    Content,
    /// A record that was being edited when its daemon ended.
    Unsettled,
    /// A file or directory that cannot be read.
    Unreadable,
    /// A file or directory that is not part of the store.
    Stranger,
    /// A symbolic link inside the store's data.
    Symlink,
    /// A device, socket or FIFO.
    Special,
    /// A file that was quarantined earlier.
    Quarantined,
    /// A key that exists both as a value and as a directory.
    Duplicate,
    /// An epoch directory that a pending removal will delete.
    Pending,
    /// Records that existed at the last clean stop and are gone.
    Missing,
}

impl FsckIssue {
    /// Returns the one-word name of the issue, as listings print it.
    pub fn as_str(self) -> &'static str {
        match self {
            FsckIssue::Superblock => "superblock",
            FsckIssue::Ledger => "ledger",
            FsckIssue::Epoch => "epoch",
            FsckIssue::Rename => "rename",
            FsckIssue::Staging => "staging",
            FsckIssue::Trash => "trash",
            FsckIssue::Record => "record",
            FsckIssue::Content => "content",
            FsckIssue::Unsettled => "unsettled",
            FsckIssue::Unreadable => "unreadable",
            FsckIssue::Stranger => "stranger",
            FsckIssue::Symlink => "symlink",
            FsckIssue::Special => "special",
            FsckIssue::Quarantined => "quarantine",
            FsckIssue::Duplicate => "duplicate",
            FsckIssue::Pending => "pending",
            FsckIssue::Missing => "missing",
        }
    }

    /// Returns whether a check with `repair` can fix this issue.
    pub fn can_be_repaired(self) -> bool {
        self.is_error() && !matches!(self, FsckIssue::Superblock | FsckIssue::Ledger | FsckIssue::Unreadable)
    }

    /// Returns whether the issue is an error. Other issues are warnings, and are never repaired.
    pub fn is_error(self) -> bool {
        !matches!(
            self,
            FsckIssue::Stranger
                | FsckIssue::Symlink
                | FsckIssue::Special
                | FsckIssue::Quarantined
                | FsckIssue::Duplicate
                | FsckIssue::Pending
                | FsckIssue::Missing
        )
    }
}

/// One error or warning from a check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FsckFinding {
    /// The path below the store. Bytes that are not printable ASCII appear as `\xNN`.
    pub path: String,
    /// The tenant that the file belongs to, or claims to.
    pub tenant: Option<Tenant>,
    /// The record's key, if it is readable.
    pub key: Option<Key>,
    /// The kind of problem.
    pub what: FsckIssue,
    /// A sentence that describes the problem.
    pub why: String,
    /// Whether this check repaired the problem.
    pub repaired: bool,
}

impl FsckFinding {
    fn new(what: FsckIssue, path: impl Into<String>, why: impl ToString) -> FsckFinding {
        FsckFinding {
            path: path.into(),
            tenant: None,
            key: None,
            what,
            why: why.to_string(),
            repaired: false,
        }
    }

    /// The finding for a `path` that must be a directory for the store to be mounted, but is some other kind of file.
    fn not_a_directory(path: String) -> FsckFinding {
        let why = "it is not a directory, but a mount needs one here: restore the original directory, or move \
             this away";
        FsckFinding::new(FsckIssue::Unreadable, path, why)
    }

    fn with_tenant(self, tenant: &Tenant) -> FsckFinding {
        FsckFinding { tenant: Some(tenant.clone()), ..self }
    }
}

/// Receives the findings and progress of a check, from several threads.
pub trait Report: Sync {
    /// Called for each finding.
    fn found(&self, finding: FsckFinding);
    /// Called with the number of records checked so far.
    fn progress(&self, phase: &str, count: u64);
}

/// The totals of a check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FsckSummary {
    /// Records checked.
    pub records: u64,
    /// Values that matched their checksum.
    pub verified: u64,
    /// Values that have no checksum to compare with.
    pub unverifiable: u64,
    /// Findings that are errors.
    pub errors: u64,
    /// Errors that were repaired.
    pub repaired: u64,
    /// Findings that are not errors.
    pub warnings: u64,
}

impl FsckSummary {
    /// Returns the number of errors that were not repaired.
    pub fn unrepaired_error_count(&self) -> u64 {
        self.errors - self.repaired
    }
}

/// Checks the store at `root`.
///
/// # Errors
/// [`Kind::Locked`] if a daemon holds the store; [`Kind::Corrupt`] if `root` is not a store; disk errors
/// before the check begins. Later errors become findings.
pub fn check(root: &Path, options: FsckOptions, report: &dyn Report) -> Result<FsckSummary> {
    let locked = FsckLockedStore::lock_existing_store(root)?;
    let superblock = match locked.superblock() {
        Ok(superblock) => superblock,
        Err(e) => {
            report.found(FsckFinding::new(FsckIssue::Superblock, layout::SUPERBLOCK, e));
            return Ok(FsckSummary { errors: 1, ..FsckSummary::default() });
        }
    };
    let ledger = locked.read_ledger(superblock.storage_id);
    let data = locked.dir.open_dir_if_any(layout::DATA)?;
    let check = FsckRun {
        report,
        shards: superblock.shards(),
        // Without the ledger the removals are unknown, so no repair is safe.
        repair: options.repair && ledger.is_ok() && !locked.is_read_only,
        cannot_repair: options.repair && locked.is_read_only,
        verify_data: options.verify_data,
        sums: Mutex::default(),
        serial: AtomicU64::new((Timespec::now().sec as u64).wrapping_mul(1_000_000_000)),
        quarantined: AtomicUsize::new(0),
        stop: AtomicBool::new(false),
        is_incomplete: AtomicBool::new(false),
        quarantine_dir: OnceLock::new(),
        trash_dir: OnceLock::new(),
    };
    let ledger =
        ledger.inspect_err(|e| check.report(FsckFinding::new(FsckIssue::Ledger, layout::LEDGER, e))).ok();
    if data.is_none()
        && ledger.is_some()
        && let Err(e) = locked.check_ledger(superblock.storage_id)
    {
        check.report(FsckFinding::new(FsckIssue::Unreadable, layout::DATA, e));
    }
    if let Some(data) = data {
        let before = ledger.as_ref().filter(|ledger| ledger.pending.is_empty());
        let before =
            before.and_then(|_| record_count_at_last_stop(&locked.dir, &data, superblock.storage_id));
        if check.repair {
            // Remove the mark that makes the checkpoint valid, because repairs would leave the checkpoint out of date.
            take_clean_stop_mark(&data)?;
        }
        check.check_data_dir(&data, ledger.as_ref())?;
        check.report_missing_records(before.unwrap_or(0));
    }
    Ok(check.sums.into_inner())
}

struct FsckRun<'a> {
    report: &'a dyn Report,
    shards: Shards,
    repair: bool,
    /// Repair was requested, but the filesystem is read-only.
    cannot_repair: bool,
    verify_data: bool,
    sums: Mutex<FsckSummary>,
    serial: AtomicU64,
    /// The number of entries in the quarantine.
    quarantined: AtomicUsize,
    stop: AtomicBool,
    /// Part of the store was unreadable, so the record count is incomplete.
    is_incomplete: AtomicBool,
    /// The directories into which repairs move files. Each stays unset if it is missing or cannot be opened.
    quarantine_dir: OnceLock<Dir>,
    trash_dir: OnceLock<Dir>,
}

impl FsckRun<'_> {
    fn report(&self, finding: FsckFinding) {
        self.is_incomplete.fetch_or(finding.what == FsckIssue::Unreadable, Ordering::Relaxed);
        let mut sums = self.sums.lock();
        sums.errors += u64::from(finding.what.is_error());
        sums.warnings += u64::from(!finding.what.is_error());
        sums.repaired += u64::from(finding.repaired);
        drop(sums);
        self.report.found(finding);
    }

    /// Runs `repair` if repairs are enabled, then reports `finding` with the outcome.
    fn repair_and_report(&self, mut finding: FsckFinding, repair: impl FnOnce() -> Result<()>) {
        if self.repair {
            match repair() {
                Ok(()) => finding.repaired = true,
                Err(e) => finding.why = format!("{}; not repaired: {e}", finding.why),
            }
        } else if self.cannot_repair {
            finding.why.push_str("; not repaired: the filesystem is read-only");
        }
        self.report(finding);
    }

    /// Turns an error from checking `path` into a finding, so that the rest of the check goes on.
    fn report_if_unreadable(&self, path: &str, checked: Result<()>) {
        if let Err(e) = checked {
            self.report(FsckFinding::new(FsckIssue::Unreadable, path, e));
        }
    }

    /// Reports a file that is not part of the store, classified by its type in `attr`.
    fn report_foreign_file(&self, path: String, tenant: Option<&Tenant>, attr: Option<Attr>, why: &str) {
        let what = match attr.map(|a| a.mode & libc::S_IFMT) {
            Some(libc::S_IFLNK) => FsckIssue::Symlink,
            Some(libc::S_IFREG | libc::S_IFDIR) | None => FsckIssue::Stranger,
            Some(_) => FsckIssue::Special,
        };
        self.report(FsckFinding { tenant: tenant.cloned(), ..FsckFinding::new(what, path, why) });
    }

    fn check_data_dir(&self, data: &Dir, ledger: Option<&AppliedAndPendingRemovals>) -> Result<()> {
        let display_path = |name: &[u8]| format!("{}/{}", layout::DATA, name.escape_ascii());
        for entry in data.entries()? {
            let known = [layout::STAGING, layout::TRASH, layout::QUARANTINE, layout::TENANTS];
            if !known.iter().any(|name| name.as_bytes() == entry.name) {
                let attr = data.stat(&entry.name)?;
                self.report_foreign_file(
                    display_path(&entry.name),
                    None,
                    attr,
                    "it is not part of the store",
                );
            }
        }
        let check_area = |name: &str, check: &dyn Fn(Dir) -> Result<()>| {
            let checked = data.open_dir_if_any(name).and_then(|dir| dir.map_or(Ok(()), check));
            self.report_if_unreadable(&display_path(name.as_bytes()), checked);
        };
        check_area(layout::QUARANTINE, &|dir| {
            self.report_quarantined_files(self.quarantine_dir.get_or_init(|| dir))
        });
        check_area(layout::STAGING, &|dir| self.check_staging_dir(&dir));
        check_area(layout::TRASH, &|dir| self.check_trash_dir(self.trash_dir.get_or_init(|| dir)));
        check_area(layout::TENANTS, &|dir| self.check_all_tenants(&dir, ledger));
        if self.sums.lock().repaired > 0 {
            data.sync_filesystem()?;
        }
        Ok(())
    }

    /// Reports missing records if the check found fewer than `before`, the number of records at the last clean stop.
    fn report_missing_records(&self, before: u64) {
        let FsckSummary { records, errors, .. } = *self.sums.lock();
        if let Some(gone @ 1..) = before.checked_sub(records + errors)
            && !self.is_incomplete.load(Ordering::Relaxed)
        {
            let why = format!(
                "{gone} of the {before} records that existed at the last clean stop are gone: the store \
                 was copied in part, or files in it were deleted; a mount serves the others"
            );
            self.report(FsckFinding::new(FsckIssue::Missing, layout::DATA, why));
        }
    }

    fn report_quarantined_files(&self, dir: &Dir) -> Result<()> {
        for entry in dir.entries()? {
            self.quarantined.fetch_add(1, Ordering::Relaxed);
            let path = format!("{}/{}/{}", layout::DATA, layout::QUARANTINE, entry.name.escape_ascii());
            let file = dir
                .open_file(&entry.name, OpenFor::Read)
                .ok()
                .flatten()
                .filter(|_| entry.kind == EntryType::File);
            let record = file.as_ref().and_then(record_of);
            let (tenant, key) = record.map(|r| (r.tenant, r.key)).unzip();
            let finding = FsckFinding::new(FsckIssue::Quarantined, path, "it was quarantined earlier");
            self.report(FsckFinding { tenant, key, ..finding });
        }
        Ok(())
    }

    fn check_staging_dir(&self, dir: &Dir) -> Result<()> {
        for entry in dir.entries()? {
            let path = format!("{}/{}/{}", layout::DATA, layout::STAGING, entry.name.escape_ascii());
            if entry.kind != EntryType::File {
                self.report_foreign_file(path, None, dir.stat(&entry.name)?, "it is not a staged value");
                continue;
            }
            // The next start finishes a closed value. Deleting it would bring the key's old value back.
            if layout::is_closed_or_held(&entry.name) {
                continue;
            }
            let finding = FsckFinding::new(FsckIssue::Staging, path, "it was never published");
            self.repair_and_report(finding, || {
                self.fail_point_before_repair().and_then(|()| dir.unlink(&entry.name).map(drop))
            });
        }
        Ok(())
    }

    fn check_trash_dir(&self, dir: &Dir) -> Result<()> {
        let trashed = trash::list_trashed_epoch_dirs(dir, &mut |path| {
            self.report_foreign_file(path, None, None, "no removal put it in the trash")
        })?;
        for trashed in &trashed {
            let why = "a removal moved it to the trash and has not deleted it yet";
            let finding =
                FsckFinding::new(FsckIssue::Trash, trashed.path_in_store(), why).with_tenant(&trashed.tenant);
            self.repair_and_report(finding, || self.delete_trashed_epoch_dir(dir, trashed));
        }
        if self.repair {
            for entry in dir.entries()?.iter().filter(|e| layout::parse_epoch(&e.name).is_some()) {
                self.remove_dir_if_empty(dir, &entry.name);
            }
        }
        Ok(())
    }

    fn parallel_walk_settings(&self) -> ParallelWalkSettings<'_> {
        ParallelWalkSettings::without_pausing_for_clients(limits::START_THREADS, &self.stop)
    }

    /// Deletes a trashed epoch directory. Files not proven to be the tenant's records are quarantined.
    fn delete_trashed_epoch_dir(&self, dir: &Dir, trashed: &TrashedEpochDir) -> Result<()> {
        let Some(above) = dir.open_dir_if_any(trashed.generation.to_string())? else { return Ok(()) };
        let Some(epoch) = above.open_dir_if_any(&trashed.name)? else { return Ok(()) };
        let finish = FsckTrashDeleteVisitor { check: self, tenant: &trashed.tenant };
        let display_path = trashed.path_in_store();
        let walk = EpochDir {
            dir: &epoch,
            tenant: &trashed.tenant,
            shards: self.shards,
            display_path: &display_path,
        };
        walk.walk(&self.parallel_walk_settings(), &finish)?;
        above.rmdir(&trashed.name).map(drop)
    }

    fn check_all_tenants(&self, dir: &Dir, ledger: Option<&AppliedAndPendingRemovals>) -> Result<()> {
        for entry in dir.entries()? {
            let path = format!("{}/{}/{}", layout::DATA, layout::TENANTS, entry.name.escape_ascii());
            match Tenant::new(&entry.name) {
                Ok(tenant) if entry.kind == EntryType::Dir => {
                    self.report_if_unreadable(&path, self.check_tenant_dir(dir, &tenant, &path, ledger));
                }
                Ok(tenant) if tenant == Tenant::default_tenant() => {
                    self.report(FsckFinding::not_a_directory(path))
                }
                _ => {
                    let attr = dir.stat(&entry.name)?;
                    self.report_foreign_file(path, None, attr, "it is not a tenant directory");
                }
            }
        }
        Ok(())
    }

    fn check_tenant_dir(
        &self,
        tenants: &Dir,
        tenant: &Tenant,
        display_path: &str,
        ledger: Option<&AppliedAndPendingRemovals>,
    ) -> Result<()> {
        let top = tenants.open_dir(tenant.as_str())?;
        let mut epochs = Vec::new();
        let mut others = Vec::new();
        for entry in top.entries()? {
            match layout::parse_epoch(&entry.name) {
                Some(epoch) if entry.kind == EntryType::Dir => epochs.push(epoch),
                epoch => others.push((entry.name, epoch)),
            }
        }
        let pending = ledger.and_then(|l| l.epoch_after_pending_removals(tenant));
        let newest = epochs.iter().max().copied().unwrap_or_default();
        let current = ledger.map_or(newest, |l| l.applied.epoch_of(tenant).max(pending.unwrap_or_default()));
        for (name, epoch) in others {
            let path = format!("{display_path}/{}", name.escape_ascii());
            if epoch == Some(current) {
                self.report(FsckFinding::not_a_directory(path).with_tenant(tenant));
            } else {
                let attr = top.stat(&name)?;
                self.report_foreign_file(path, Some(tenant), attr, "it is not an epoch directory");
            }
        }
        for epoch in epochs {
            let path = format!("{display_path}/{epoch}");
            let of = |what, why| FsckFinding::new(what, &path, why).with_tenant(tenant);
            if epoch == current {
                self.report_if_unreadable(
                    &path,
                    self.check_leftover_rename_xattr(&top, tenant, epoch, &path),
                );
                self.report_if_unreadable(&path, self.check_epoch_dir(&top, tenant, epoch, &path));
            } else if epoch > current {
                let why = format!(
                    "it comes from a removal that {} does not know: restore the newest one",
                    layout::LEDGER
                );
                self.report(of(FsckIssue::Ledger, why));
            } else if pending.is_some() {
                self.report(of(FsckIssue::Pending, format!("the pending removal {current} will delete it")));
            } else if ledger.is_some() {
                let why = format!("it predates the applied removal {current}");
                self.repair_and_report(of(FsckIssue::Epoch, why), || {
                    self.delete_stale_epoch_dir(&top, tenant, epoch, current)
                });
            }
        }
        Ok(())
    }

    /// Moves a stale epoch directory to the trash, and deletes it.
    fn delete_stale_epoch_dir(&self, top: &Dir, tenant: &Tenant, stale: Epoch, applied: Epoch) -> Result<()> {
        let trash =
            self.trash_dir.get().ok_or_else(|| Error::new(Kind::NotFound, "there is no data/.trash"))?;
        self.fail_point_before_repair()?;
        let trashed = TrashedEpochDir {
            generation: Generation(applied.0),
            tenant: tenant.clone(),
            epoch: stale,
            name: format!("{tenant}@{stale}.{}", self.next_serial()),
        };
        let into = trash.ensure_dir(trashed.generation.to_string(), 0o700)?;
        top.rename(stale.to_string(), &into, &trashed.name, RenameHow::NoReplace)?;
        self.delete_trashed_epoch_dir(trash, &trashed)?;
        self.remove_dir_if_empty(trash, trashed.generation.to_string().as_bytes());
        Ok(())
    }

    fn check_leftover_rename_xattr(
        &self,
        top: &Dir,
        tenant: &Tenant,
        epoch: Epoch,
        display_path: &str,
    ) -> Result<()> {
        // If the epoch directory cannot be opened, report nothing here: the walk over its records reports that error.
        let Ok(Some(dir)) = top.open_dir_if_any(epoch.to_string()) else { return Ok(()) };
        let at = EpochDir { dir: &dir, tenant, shards: self.shards, display_path };
        if let Some(StoredDirectoryRename::Leftover) =
            StoredDirectoryRename::read(&at, epoch, &self.parallel_walk_settings())?
        {
            let why = "it records a directory rename that predates the tenant's last removal";
            let finding = FsckFinding::new(FsckIssue::Rename, display_path, why).with_tenant(tenant);
            self.repair_and_report(finding, || {
                self.fail_point_before_repair()?;
                os::xattr_remove(&dir, renamed_directory::XATTR).map(drop)
            });
        }
        Ok(())
    }

    fn check_epoch_dir(&self, top: &Dir, tenant: &Tenant, epoch: Epoch, display_path: &str) -> Result<()> {
        let Some(dir) = top.open_dir_if_any(epoch.to_string())? else { return Ok(()) };
        let visitor = RecordCheckVisitor { check: self, dir: &dir, tenant, epoch };
        EpochDir { dir: &dir, tenant, shards: self.shards, display_path }
            .walk(&self.parallel_walk_settings(), &visitor)
    }

    /// Moves a file to the quarantine. Fails if the quarantine is full, and never deletes to make room.
    fn move_to_quarantine(&self, dir: &Dir, name: &[u8], called: &str) -> Result<()> {
        let to = self
            .quarantine_dir
            .get()
            .ok_or_else(|| Error::new(Kind::NotFound, "there is no data/.quarantine"))?;
        if self.quarantined.fetch_add(1, Ordering::Relaxed) >= limits::QUARANTINED_RECORDS {
            return Err(Error::new(Kind::NotEmpty, "data/.quarantine is full: empty it"));
        }
        self.fail_point_before_repair()?;
        dir.rename(name, to, format!("{called}.{}", self.next_serial()), RenameHow::NoReplace)
    }

    fn next_serial(&self) -> u64 {
        self.serial.fetch_add(1, Ordering::Relaxed)
    }

    /// Marks the point before each repair at which tests can inject a failure.
    fn fail_point_before_repair(&self) -> Result<()> {
        step!("fsck.repair");
        Ok(())
    }

    /// Removes a directory if it is empty.
    fn remove_dir_if_empty(&self, above: &Dir, name: &[u8]) {
        if let Err(e) = above.rmdir(name) {
            log::debug!("cannot remove a directory: {e}");
        }
    }
}

/// A visitor that deletes a tenant's proven records and quarantines all other files.
struct FsckTrashDeleteVisitor<'a> {
    check: &'a FsckRun<'a>,
    tenant: &'a Tenant,
}

impl Visitor for FsckTrashDeleteVisitor<'_> {
    fn record(&self, shard: &Dir, entry: &DirEntry, _: &File, _: RecordKind) -> Result<()> {
        self.check.fail_point_before_repair()?;
        shard.unlink(&entry.name).map(drop)
    }

    fn stranger(&self, dir: &Dir, name: &[u8], _: &str, _: &str) -> Result<()> {
        self.check.move_to_quarantine(dir, name, &format!("{}.stranger", self.tenant))
    }

    fn walked(&self, above: &Dir, name: &[u8]) -> Result<()> {
        above.rmdir(name).map(drop)
    }
}

/// A visitor that checks the records of a tenant's current epoch.
struct RecordCheckVisitor<'a> {
    check: &'a FsckRun<'a>,
    dir: &'a Dir,
    tenant: &'a Tenant,
    epoch: Epoch,
}

impl RecordCheckVisitor<'_> {
    fn finding(&self, what: FsckIssue, digest: Digest, key: Option<Key>, why: &str) -> FsckFinding {
        let path = self.check.shards.canonical_path(self.tenant, self.epoch, digest);
        FsckFinding { key, ..FsckFinding::new(what, path, why).with_tenant(self.tenant) }
    }

    /// Reports a bad record, and quarantines it if repairs are enabled.
    fn report_bad_record(&self, what: FsckIssue, shard: &Dir, digest: Digest, key: Option<Key>, why: &str) {
        self.check.repair_and_report(self.finding(what, digest, key, why), || {
            let name = digest.to_string();
            let called = format!("{}.{digest}", self.tenant);
            self.check.move_to_quarantine(shard, name.as_bytes(), &called)
        });
    }

    fn check_valid_record(
        &self,
        shard: &Dir,
        digest: Digest,
        file: &File,
        attr: Attr,
        mut record: Record,
        key: Key,
    ) -> Result<()> {
        let of = |what, why: &str| self.finding(what, digest, Some(key.clone()), why);
        if record.kind == RecordKind::Directory {
            let value = Digest::of(self.tenant, key.as_bytes(), RecordKind::File);
            if self.dir.stat(format!("{}/{value}", self.check.shards.path(value)))?.is_some() {
                self.check.report(of(FsckIssue::Duplicate, "the key is both a directory and a value"));
            }
            return Ok(());
        }
        if record.editing {
            let finding = of(FsckIssue::Unsettled, "it was being edited when its daemon ended");
            record.editing = false;
            record.payload_bytes = attr.size_bytes;
            record.checksum = None;
            self.check.repair_and_report(finding, || {
                self.check.fail_point_before_repair()?;
                os::xattr_set(file, record::XATTR, &record.encode()?, XattrMode::Set)
            });
        }
        if !self.check.verify_data {
            return Ok(());
        }
        match record.checksum {
            None => self.check.sums.lock().unverifiable += 1,
            Some(sum) => match read_sum(file) {
                Ok((found, _)) if found == sum => self.check.sums.lock().verified += 1,
                Ok(_) => {
                    let why = "its content does not match its checksum";
                    self.report_bad_record(FsckIssue::Content, shard, digest, Some(key), why);
                }
                Err(e) => self.check.report(of(FsckIssue::Unreadable, &e.to_string())),
            },
        }
        Ok(())
    }
}

impl Visitor for RecordCheckVisitor<'_> {
    fn record(&self, shard: &Dir, entry: &DirEntry, file: &File, _: RecordKind) -> Result<()> {
        let mut sums = self.check.sums.lock();
        sums.records += 1;
        let count = sums.records;
        drop(sums);
        self.check.report.progress("records", count);
        let Some(digest) = Digest::parse(&entry.name) else { return Ok(()) };
        let attr = os::stat(file)?;
        match record_file::validate_record_file(file, attr, self.tenant, self.epoch, digest)? {
            RecordValidationResult::Valid { record, key } => {
                self.check_valid_record(shard, digest, file, attr, record, key)
            }
            RecordValidationResult::Invalid(why) => {
                self.report_bad_record(FsckIssue::Record, shard, digest, record_of(file).map(|r| r.key), why);
                Ok(())
            }
        }
    }

    fn stranger(&self, dir: &Dir, name: &[u8], at: &str, why: &str) -> Result<()> {
        let attr = dir.stat(name)?;
        let here = |d: &Digest| at.ends_with(&format!("/{}", self.check.shards.path(*d)));
        // A regular file that is named like a record and lies in the matching shard counts as a bad record, not as a
        // foreign file. A mount would quarantine it too.
        if let Some(digest) = Digest::parse(name).filter(here)
            && attr.is_some_and(|a| a.is_file())
        {
            let record = match dir.open_file(name, OpenFor::Read) {
                Ok(file) => file.as_ref().and_then(record_of),
                Err(e) if is_obstructed_path_error(&e) => None,
                Err(e) => return Err(e),
            };
            self.report_bad_record(FsckIssue::Record, dir, digest, record.map(|r| r.key), why);
        } else {
            let path = format!("{at}/{}", name.escape_ascii());
            self.check.report_foreign_file(path, Some(self.tenant), attr, why);
        }
        Ok(())
    }

    fn walked(&self, above: &Dir, name: &[u8]) -> Result<()> {
        if self.check.repair {
            self.check.remove_dir_if_empty(above, name);
        }
        Ok(())
    }
}
