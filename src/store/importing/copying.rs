//! Imports the values of a Mooncake directory into a store.
//!
//! The steps: validate every entry; check that the missing values fit; create tenants and directories; stage
//! and publish each value; scan again and report entries that changed meanwhile; sync once.
//!
//! An import only reads the Mooncake directory, and evicts nothing from the store. If the store already has a key, the
//! two values are compared byte by byte, and an identical value is skipped. So an interrupted import can be run again,
//! and copies only what is still missing.
//!
//! An import syncs the disk once, at its end, whatever `--durability` the mounts use. A power loss before
//! that sync can leave an imported value incomplete. Such a value either has the wrong length, or the next
//! run of the import reports it as `differs`.

use std::cmp;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;

use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::format::legacy::{Span, StorageKey};
use crate::key::TenantNumber;
use crate::key::{Key, RecordKind, Tenant};
use crate::os::{self, Attr, SetTime, Timespec};
use crate::store::Store;
use crate::store::Writer;
use crate::store::base::disk::owner::Owner;
use crate::store::base::index::expiry::time_between;
use crate::store::base::index::load_row::add_directory_without_record;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::base::index::{Index, NodeId};
use crate::store::base::threads::walkers::{ParallelWalkSettings, WalkThread};
use crate::store::mooncake::entry::{Layout, LegacyFile, Rejected, TreeEntry, Why};
use crate::store::mooncake::tree::Tree;
use crate::store::values::mover::copy::{copy_span, owner_of_copy};
use crate::sync::Mutex;

/// The block size assumed when estimating the space that an import needs.
const ASSUMED_BLOCK_BYTES: u64 = 4096;

/// Options of an import.
#[derive(Debug, Clone, Copy, Default)]
pub struct ImportOptions {
    /// Overwrite keys that have a different value in the store.
    pub replace: bool,
}

/// Why an entry of the directory was not copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImportIssue {
    /// The entry is invalid, or is superseded by another file with the same key.
    Rejected(Why),
    /// The store has a different value for the key, and kept it.
    Differs,
    /// The entry was created, changed or deleted during the import.
    Changed,
    /// The value is older than its tenant's time to live.
    Expired {
        /// The tenant's time to live.
        seconds: u64,
    },
    /// The key is too long for the store's filesystem to hold in a record's extended attribute.
    KeyTooLong {
        /// The longest key that the store can hold, in bytes.
        longest: usize,
    },
}

impl ImportIssue {
    /// Returns the one-word name of the issue, as listings print it.
    pub fn as_str(&self) -> &'static str {
        match self {
            ImportIssue::Rejected(why) => why.as_str(),
            ImportIssue::Differs => "differs",
            ImportIssue::Changed => "changed",
            ImportIssue::Expired { .. } => "expired",
            ImportIssue::KeyTooLong { .. } => "key-too-long",
        }
    }

    /// Returns whether the entry may hold a complete value that the store lacks.
    pub fn leaves_a_value(&self) -> bool {
        match self {
            ImportIssue::Rejected(why) => why.leaves_a_value(),
            ImportIssue::Differs
            | ImportIssue::Changed
            | ImportIssue::Expired { .. }
            | ImportIssue::KeyTooLong { .. } => true,
        }
    }
}

impl std::fmt::Display for ImportIssue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ImportIssue::Rejected(why) => why.fmt(f),
            ImportIssue::Differs => {
                f.write_str("the store has a different value for its key, and keeps that")
            }
            ImportIssue::Changed => f.write_str(
                "it was created or changed during the import: stop the program that writes to the \
                 directory, and import again",
            ),
            ImportIssue::Expired { seconds } => write!(
                f,
                "it is older than its tenant's time to live of {seconds} s, so the store would delete it \
                 at once (give the tenant a longer --ttl with fencefs quota, and import again)"
            ),
            ImportIssue::KeyTooLong { longest } => {
                write!(f, "the store's filesystem has no room for a key of more than {longest} bytes")
            }
        }
    }
}

/// An entry that was not copied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportFinding {
    /// The entry's path, relative to Mooncake's directory of per-key files (the fsdir).
    pub path: Box<[u8]>,
    /// The value's offset, if it is in a file that holds many values.
    pub at: Option<u64>,
    /// The value's tenant and key, if known.
    pub owner: Option<(Tenant, Key)>,
    /// Why the entry was not copied.
    pub what: ImportIssue,
}

/// What an import did.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ImportSummary {
    /// Values that were copied.
    pub imported: u64,
    /// The total length of the copied values.
    pub imported_bytes: u64,
    /// Copied values that replaced a different value in the store.
    pub replaced: u64,
    /// Values that the store already had, with identical bytes.
    pub already_there: u64,
    /// Entries that were not copied, by path.
    pub findings: Vec<ImportFinding>,
}

impl ImportSummary {
    /// Counts the entries that were not copied and may hold a value that the store lacks.
    pub fn left(&self) -> usize {
        self.findings.iter().filter(|f| f.what.leaves_a_value()).count()
    }

    /// Counts the entries that were not copied because their key has a different value in the store.
    pub fn differing(&self) -> usize {
        self.findings.iter().filter(|f| f.what == ImportIssue::Differs).count()
    }
}

/// A progress callback. It gets the name of the phase, the count so far, and the total if known.
pub type ImportProgress<'a> = &'a mut dyn FnMut(&str, u64, Option<u64>);

/// Copies the valid records of the Mooncake directory `tree` into the store, durably. It refuses values that do not
/// fit without eviction. Those that were copied before an error stay.
pub(in crate::store) fn import(
    store: &Store,
    tree: &Tree,
    options: ImportOptions,
    progress: ImportProgress<'_>,
) -> Result<ImportSummary> {
    let import = ImportJob { store, tree, options, summary: Mutex::default() };
    let rows = import.list_records_oldest_first(progress)?;
    import.check_capacity(&rows)?;
    let copied = import.create_missing_tenants(&rows).and_then(|()| import.copy_all(&rows, progress));
    let done = copied.and_then(|()| import.report_changes_since_listing(&rows, progress));
    if let Err(e) = done {
        // The index may now hold parent directories that were added for keys that were never copied. Those directories
        // do not exist on disk, so make the next start rebuild the index by scanning.
        store.run_state.invalidate_checkpoint();
        let copied = import.summary.lock().imported;
        return Err(e.context(format!("the import stopped after {copied} values (run it again to continue)")));
    }
    step!("import.sync");
    store.horizon.sync_filesystem_and_save_time()?;
    Ok(import.into_summary())
}

/// A record to import. It is kept small, because all rows are in memory before the first copy.
pub(super) struct RecordToImport {
    storage_key: StorageKey,
    layout: Layout,
    bytes: u64,
    mtime: Timespec,
}

impl RecordToImport {
    fn compare_by_age(&self, other: &RecordToImport) -> cmp::Ordering {
        (self.mtime, &self.storage_key).cmp(&(other.mtime, &other.storage_key))
    }
}

struct ImportJob<'a> {
    store: &'a Store,
    tree: &'a Tree,
    options: ImportOptions,
    summary: Mutex<ImportSummary>,
}

impl ImportJob<'_> {
    /// Lists the records to import, oldest first, which is also their eviction order.
    fn list_records_oldest_first(&self, progress: ImportProgress<'_>) -> Result<Vec<RecordToImport>> {
        let rows = Mutex::new(Vec::new());
        self.for_each_importable_record(progress, &|row| rows.lock().push(row))?;
        let mut rows = rows.into_inner();
        rows.sort_unstable_by(RecordToImport::compare_by_age);
        Ok(rows)
    }

    /// Scans the Mooncake directory again, and reports each record that is new or changed since `rows` was listed.
    fn report_changes_since_listing(
        &self,
        rows: &[RecordToImport],
        progress: ImportProgress<'_>,
    ) -> Result<()> {
        let changed = Mutex::new(Vec::new());
        self.for_each_importable_record(progress, &|row| {
            let planned = rows.binary_search_by(|known| known.compare_by_age(&row)).map(|at| &rows[at]);
            if !planned.is_ok_and(|known| (known.layout, known.bytes) == (row.layout, row.bytes)) {
                changed.lock().push(row);
            }
        })?;
        changed.into_inner().iter().try_for_each(|row| self.report_issue(row, ImportIssue::Changed))
    }

    /// Calls `show` for each valid record that the store can hold, and reports every other entry in the import's summary.
    fn for_each_importable_record(
        &self,
        progress: ImportProgress<'_>,
        show: &(dyn Fn(RecordToImport) + Sync),
    ) -> Result<()> {
        let visit = |entry| {
            step!("import.plan");
            match entry {
                TreeEntry::Record(LegacyFile { storage_key, layout, tenant, key, value, attr }) => {
                    let row = RecordToImport { storage_key, layout, bytes: value.bytes, mtime: attr.mtime };
                    let longest = self.store.disk.max_key_bytes(&tenant);
                    if key.as_bytes().len() > longest {
                        return self.report_issue(&row, ImportIssue::KeyTooLong { longest });
                    }
                    show(row);
                }
                TreeEntry::Rejected(rejected) => self.report_rejected_entry(rejected),
            }
            Ok(())
        };
        self.tree.walk(&self.parallel_walk_settings(), &visit, &mut |count| progress("entries", count, None))
    }

    fn report_rejected_entry(&self, Rejected { path, at, why }: Rejected) {
        let what = ImportIssue::Rejected(why);
        self.summary.lock().findings.push(ImportFinding { path, at, owner: None, what });
    }

    fn tenant_and_key_of(&self, row: &RecordToImport) -> Result<(Tenant, Key)> {
        let owner = self.tree.tenants().owner(&row.storage_key);
        owner.map_err(|why| Error::new(Kind::Invalid, why.to_string()))
    }

    /// Returns the node of the store's value for `key`. A directory at that path does not count.
    fn existing_value(&self, tenant: &Tenant, key: &Key) -> Result<Option<NodeId>> {
        match self.store.records.find_key(tenant, key) {
            Ok(found) => Ok(found.filter(|id| !self.store.node(*id).is_directory)),
            Err(e) if e.kind() == Kind::UnknownTenant => Ok(None),
            Err(e) => Err(e),
        }
    }

    /// Returns the tenant's time to live in seconds if `row` is older than that, and so would expire at once.
    fn ttl_if_already_expired(&self, tenant: &Tenant, row: &RecordToImport) -> Option<u64> {
        let ttl_seconds = self.store.tree.tenant_limits(tenant).ok()?.ttl_seconds;
        ttl_seconds.filter(|seconds| time_between(row.mtime, Timespec::now()).as_secs() >= *seconds)
    }

    /// Fails if the missing values do not fit without eviction. Runs before anything is copied.
    fn check_capacity(&self, rows: &[RecordToImport]) -> Result<()> {
        let mut all = Usage::default();
        let mut tenants = BTreeMap::<Tenant, Usage>::new();
        for row in rows {
            let (tenant, key) = self.tenant_and_key_of(row)?;
            if self.existing_value(&tenant, &key)?.is_none()
                && self.ttl_if_already_expired(&tenant, row).is_none()
            {
                for usage in [&mut all, tenants.entry(tenant).or_default()] {
                    usage.bytes += estimate_allocated_bytes(row.bytes);
                    usage.keys += 1;
                }
            }
        }
        self.store.quotas.check_below_watermarks(None, all).map_err(add_no_space_advice)?;
        for (tenant, usage) in tenants {
            if let Ok(tenant_epoch) = self.store.tenant_epoch(&tenant) {
                self.store
                    .quotas
                    .check_below_watermarks(Some(&tenant_epoch), usage)
                    .map_err(add_no_space_advice)?;
            }
        }
        Ok(())
    }

    /// Creates the missing tenants, with the owner and mode of the Mooncake directory.
    fn create_missing_tenants(&self, rows: &[RecordToImport]) -> Result<()> {
        let attr = self.tree.fsdir().attr()?;
        let Owner { mode, uid, gid } = owner_of_copy(&self.store.disk, &attr);
        let mut seen = BTreeSet::new();
        for row in rows {
            let (tenant, _) = self.tenant_and_key_of(row)?;
            if seen.insert(tenant.clone()) && self.store.tenant_epoch(&tenant).is_err() {
                step!("import.tenant");
                let made = self.store.tenants.make_tenant(tenant.as_str().as_bytes(), mode, uid, gid);
                made.map_err(|e| e.context(format!("cannot create the tenant {tenant}")))?;
            }
        }
        Ok(())
    }

    fn parallel_walk_settings(&self) -> ParallelWalkSettings<'_> {
        ParallelWalkSettings::without_pausing_for_clients(
            limits::IMPORT_THREADS,
            self.store.remover.stop_flag(),
        )
        .at_full_speed()
        .with_max_threads(limits::IMPORT_THREADS)
    }

    fn copy_all(&self, rows: &[RecordToImport], progress: ImportProgress<'_>) -> Result<()> {
        // Add all parent directories to the index before copying any value. That way, if a path is both a value's key
        // and a directory, the directory gets the path, as it would after a restart.
        for row in rows {
            let (tenant, key) = self.tenant_and_key_of(row)?;
            if self.existing_value(&tenant, &key)?.is_none()
                && self.ttl_if_already_expired(&tenant, row).is_none()
            {
                self.add_parent_directories(&tenant, &key)?;
            }
        }
        let chunks: Vec<&[RecordToImport]> = rows.chunks(limits::IMPORTED_AT_ONCE).collect();
        let copy = |chunk: &&[RecordToImport], walker: &WalkThread<'_>| {
            for row in *chunk {
                if walker.should_stop() {
                    return Ok(());
                }
                self.import_record(row)
                    .map_err(|e| e.context(format!("cannot import {}", self.display_path(row))))?;
            }
            walker.add_progress(chunk.len() as u64);
            Ok(())
        };
        let total = rows.len() as u64;
        self.parallel_walk_settings().map(&chunks, copy, &mut |n| progress("keys", n, Some(total))).map(drop)
    }

    fn add_parent_directories(&self, tenant: &Tenant, key: &Key) -> Result<()> {
        let tenant_epoch = self.store.tenant_epoch(tenant)?;
        if !add_parent_directories_to_index(&mut self.store.index.lock(), tenant_epoch.number, key)? {
            // An imported key needs a directory at a path where the store already has a value. The index keeps the
            // value there, whereas a scan would give the path to the directory. So make the next start scan instead of
            // loading a checkpoint.
            self.store.run_state.invalidate_checkpoint();
        }
        Ok(())
    }

    /// Imports one value, unless the store already has it.
    fn import_record(&self, row: &RecordToImport) -> Result<()> {
        let (tenant, key) = self.tenant_and_key_of(row)?;
        let Some((file, found)) = self.tree.open_record(row.layout, &row.storage_key)? else {
            return self.report_issue(row, ImportIssue::Changed);
        };
        let mut existing = None;
        if let Some(id) = self.existing_value(&tenant, &key)? {
            existing = self.open_existing(id)?;
        }
        if let Some(there) = &existing {
            step!("import.compare");
            if there.kind == RecordKind::File && has_same_bytes(&file, found.value, &there.file)? {
                self.summary.lock().already_there += 1;
                return Ok(());
            }
            if !self.options.replace {
                return self.report_issue(row, ImportIssue::Differs);
            }
        }
        if let Some(seconds) = self.ttl_if_already_expired(&tenant, row) {
            return self.report_issue(row, ImportIssue::Expired { seconds });
        }
        let tenant_epoch = self.store.tenant_epoch(&tenant)?;
        let more =
            Usage { bytes: estimate_allocated_bytes(found.value.bytes), keys: u64::from(existing.is_none()) };
        self.store.quotas.check_below_watermarks(Some(&tenant_epoch), more).map_err(add_no_space_advice)?;
        let (parent, name) = self.store.tree.parent_and_name_of_key(&tenant, &key)?;
        let owner = owner_of_copy(&self.store.disk, &found.attr);
        let mut staged = self.store.writer.stage(parent, &name, RecordKind::File, owner)?;
        staged.pinned = existing.as_ref().is_some_and(|there| there.pinned);
        step!("import.copy");
        let whole = copy_span(&file, found.value, staged.file(), staged.passing().map(|p| &**p))?;
        if !whole || !is_unchanged(&os::stat(&file)?, &found.attr) {
            return self.report_issue(row, ImportIssue::Changed);
        }
        os::set_times(&**staged.file(), SetTime::At(found.attr.atime), SetTime::At(found.attr.mtime))?;
        self.store.writer.publish(&mut staged, Writer::Closed)?;
        step!("import.copied");
        let mut summary = self.summary.lock();
        summary.imported += 1;
        summary.imported_bytes += found.value.bytes;
        summary.replaced += u64::from(existing.is_some());
        Ok(())
    }

    /// Opens a value of the store without counting that as a use for eviction. Returns `None` if its record is missing
    /// or invalid.
    fn open_existing(&self, id: NodeId) -> Result<Option<ExistingStoreValue>> {
        self.store.reader.verify_checksum_before_use(id)?;
        let Some(locked) = self.store.records.lock_key(id)? else { return Ok(None) };
        let place = &locked.place;
        let opened = self.store.records.open_record_or_drop_key(&locked)?;
        let pinned = self.store.node(id).is_pinned;
        Ok(opened.map(|(file, _)| ExistingStoreValue { file, kind: place.kind, pinned }))
    }

    fn source_path(&self, row: &RecordToImport) -> Vec<u8> {
        self.tree.path_of(row.layout, &row.storage_key)
    }

    fn display_path(&self, row: &RecordToImport) -> String {
        self.tree.display_path(&self.source_path(row))
    }

    fn report_issue(&self, row: &RecordToImport, what: ImportIssue) -> Result<()> {
        let path = self.source_path(row).into();
        let owner = Some(self.tenant_and_key_of(row)?);
        let at = row.layout.place().map(|place| place.key_at);
        self.summary.lock().findings.push(ImportFinding { path, at, owner, what });
        Ok(())
    }

    fn into_summary(self) -> ImportSummary {
        let mut summary = self.summary.into_inner();
        // The directory was scanned twice, so an entry may have several findings. Keep one for each entry, preferring a
        // finding that says a value may be missing from the store.
        summary.findings.sort_by(|a, b| {
            (&a.path, a.at, !a.what.leaves_a_value()).cmp(&(&b.path, b.at, !b.what.leaves_a_value()))
        });
        summary.findings.dedup_by(|second, first| (&second.path, second.at) == (&first.path, first.at));
        summary
    }
}

/// The store's current value for a key that is being imported.
struct ExistingStoreValue {
    file: File,
    kind: RecordKind,
    pinned: bool,
}

/// Estimates the least disk space that a value of `bytes` takes.
fn estimate_allocated_bytes(bytes: u64) -> u64 {
    bytes.next_multiple_of(ASSUMED_BLOCK_BYTES)
}

fn add_no_space_advice(e: Error) -> Error {
    e.context("nothing is evicted for an import; make room, or give the store a larger quota (--size)")
}

/// Adds the parent directories of `key` to the index. Returns `false` if a value has the path of one of them.
fn add_parent_directories_to_index(index: &mut Index, number: TenantNumber, key: &Key) -> Result<bool> {
    let Some(path) = key.path() else { return Ok(true) };
    let mut at = index.tenant(number).node;
    let mut parts = path.peekable();
    while let Some(part) = parts.next()
        && parts.peek().is_some()
    {
        at = match index.entry(at.slot(), part) {
            None => add_directory_without_record(index, at, part)?,
            Some(id) if index.dir(id).is_ok() => id,
            Some(_) => return Ok(false),
        };
    }
    Ok(true)
}

/// Returns whether two stats of a file show the same size, mtime and ctime.
fn is_unchanged(now: &Attr, then: &Attr) -> bool {
    (now.size_bytes, now.mtime, now.ctime) == (then.size_bytes, then.mtime, then.ctime)
}

/// Returns whether `span` of `from` equals the whole content of `there`.
fn has_same_bytes(from: &File, span: Span, there: &File) -> Result<bool> {
    if os::stat(there)?.size_bytes != span.bytes {
        return Ok(false);
    }
    let buffer_bytes = span.bytes.min(limits::SUM_BUFFER_BYTES as u64) as usize;
    let mut a = vec![0; buffer_bytes];
    let mut b = vec![0; buffer_bytes];
    let mut done = 0;
    while done < span.bytes {
        let n = (span.bytes - done).min(buffer_bytes as u64) as usize;
        let read = |file: &File, buffer: &mut [u8], at: u64| match file.read_exact_at(buffer, at) {
            Err(e) if e.kind() == std::io::ErrorKind::UnexpectedEof => Ok(false),
            done => done.map(|()| true).map_err(|e| Error::os("cannot compare", e)),
        };
        let whole = read(from, &mut a[..n], span.offset + done)? && read(there, &mut b[..n], done)?;
        if !whole || a[..n] != b[..n] {
            return Ok(false);
        }
        done += n as u64;
    }
    Ok(true)
}
