//! Reads a Mooncake directory. Each entry is either a validated record or is rejected with a reason.
//!
//! Reading changes nothing, follows no symbolic link and enters no other filesystem. A record is valid only if the key
//! inside it matches its path. A read error ends the walk and names the path, so no entry is skipped silently.
//!
//! If a key has several records, the one in the canonical layout takes precedence. Like Mooncake, fencefs finds that record
//! by looking up the key's other possible locations. A scan thus needs no memory for each key, and the order of the scan
//! does not matter.

use std::ffi::OsStr;
use std::fmt::Display;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use super::entry::{Layout, LegacyFile, Rejected, TreeEntry, Why};
use super::packs::{
    LOCK_FILE, MooncakePackFiles, PackEntry, Purpose, RecordsDirOrParent, attr_of_packed_value, entries_of,
    read_error,
};
use super::recognise;
use super::tenant_map::TenantMap;
use crate::error::{Error, Kind, Result};
use crate::format::layout::Shards;
use crate::format::legacy::{self, LegacyPath, Malformed, Pack, Packed, Part, STAGING, StorageKey};
use crate::key::{Key, Tenant};
use crate::os::{self, Dir, DirEntry, EntryType};
use crate::store::base::disk::spare::SpareDiskBlocks;
use crate::store::base::threads::walkers::{ParallelWalkSettings, WalkThread};
use crate::store::record_file::is_obstructed_path_error;

/// A Mooncake directory, opened to be read.
#[derive(Debug)]
pub struct Tree {
    fsdir: Dir,
    path: PathBuf,
    /// The name that the user gave for the fsdir, Mooncake's subdirectory with one file per key.
    fsdir_name: PathBuf,
    /// Mooncake's storage directory, unless that is itself the directory of per-key files.
    parent: Option<Dir>,
    tenants: TenantMap,
    /// The files that hold many values each, such as buckets.
    packs: MooncakePackFiles,
    /// The files of many values in the storage directory. Set only if its subdirectory of per-key files has such files too,
    /// in which case these are reported but not read.
    unread_parent_packs: Option<MooncakePackFiles>,
    _mooncake_lock: Option<File>,
}

tables!(Tree { packs, unread_parent_packs } except { tenants });

/// While a file of many values is read, progress is reported each time that this many values are done.
const VALUES_PER_PROGRESS_REPORT: u64 = 1000;

type TreeEntryVisitor<'a> = &'a (dyn Fn(TreeEntry) -> Result<()> + Sync);

impl Tree {
    /// Opens Mooncake's storage directory `dir` for reading, whichever backend wrote it. Files that hold one key each
    /// are expected in the subdirectory `fsdir`, or in `dir` itself if `dir` is named `fsdir`.
    pub fn open(dir: &Path, fsdir: &Path, tenants: TenantMap) -> Result<Tree> {
        Tree::open_storage(dir, fsdir, tenants, Purpose::Read)
    }

    /// Opens a storage directory to serve and change it in place. Creates `fsdir` if it is missing, so that
    /// the directory is still recognised after its last bucket is deleted.
    pub fn open_to_serve(dir: &Path, fsdir: &Path, tenants: TenantMap) -> Result<Tree> {
        let tree = Tree::open_storage(dir, fsdir, tenants.clone(), Purpose::Serve)?;
        tree.packs.require_hole_punching_support()?;
        if find_per_key_records_dir(&tree.path, fsdir)?.is_some() || tree.path.ends_with(fsdir) {
            return Ok(tree);
        }
        create_per_key_records_dir(&tree.fsdir, fsdir)?;
        Tree::open_storage(dir, fsdir, tenants, Purpose::Serve)
    }

    /// Passes on the store's spare disk blocks, which are freed if a full disk prevents a change to a Mooncake file.
    pub(super) fn set_spare_disk_blocks(&mut self, spare: &SpareDiskBlocks) {
        self.packs.spare = spare.clone();
    }

    fn open_storage(dir: &Path, fsdir_name: &Path, tenants: TenantMap, purpose: Purpose) -> Result<Tree> {
        let storage_path = dir
            .canonicalize()
            .map_err(|e| Error::os(format!("cannot find the legacy directory {}", dir.display()), e))?;
        let Some((fsdir, fsdir_path)) = find_per_key_records_dir(&storage_path, fsdir_name)? else {
            return Tree::open_without_per_key_dir(storage_path, fsdir_name, tenants, purpose);
        };
        let storage = Dir::open_unmarked(&storage_path)?;
        let parent = if is_same_directory(&fsdir, &storage)? { None } else { Some(storage) };
        let (packs, unread_parent_packs) = if parent.is_some() {
            choose_pack_files_to_read(&fsdir_path, &storage_path, purpose)?
        } else {
            // The directory of per-key files is the storage directory itself, whose buckets must not be listed twice.
            (open_packs(&storage_path, RecordsDirOrParent::Fsdir, purpose)?, None)
        };
        let mooncake_lock = packs.lock_out_mooncake().map_err(|e| e.context(storage_path.display()))?;
        Ok(Tree {
            fsdir,
            path: fsdir_path,
            fsdir_name: fsdir_name.to_owned(),
            parent,
            tenants,
            packs,
            unread_parent_packs,
            _mooncake_lock: mooncake_lock,
        })
    }

    /// Opens a Mooncake storage directory that lacks the subdirectory of per-key files (fsdir), and uses it in that role.
    /// It must have readable files of many values each or, for an import, the directories of SGLang's GPU workers.
    fn open_without_per_key_dir(
        path: PathBuf,
        fsdir_name: &Path,
        tenants: TenantMap,
        purpose: Purpose,
    ) -> Result<Tree> {
        let packs = open_packs(&path, RecordsDirOrParent::Fsdir, purpose)?;
        let storage = Dir::open_unmarked(&path)?;
        let mooncake_lock = packs.lock_out_mooncake().map_err(|e| e.context(path.display()))?;
        let (readable, rejected) = packs.list_usable_and_rejected_packs()?;
        if readable.is_empty()
            && let Some(Rejected { path: name, why, .. }) = rejected.first()
        {
            let file_path = path.join(OsStr::from_bytes(name));
            return Err(Error::new(Kind::Unsupported, format!("{}: {why}", file_path.display())));
        }
        let has_ranks =
            entries_of(&storage)?.iter().any(|entry| recognise::is_sglang_rank_dir_name(&entry.name));
        if readable.is_empty() && (purpose == Purpose::Serve || !has_ranks) {
            return Err(not_a_storage_dir_error(&path, &storage, fsdir_name)?);
        }
        Ok(Tree {
            fsdir: storage,
            path,
            fsdir_name: fsdir_name.to_owned(),
            parent: None,
            tenants,
            packs,
            unread_parent_packs: None,
            _mooncake_lock: mooncake_lock,
        })
    }

    /// Returns the path of the fsdir, the directory in which Mooncake keeps one file per key.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the open fsdir, the directory in which Mooncake keeps one file per key.
    pub fn fsdir(&self) -> &Dir {
        &self.fsdir
    }

    /// Returns the map from Mooncake's tenants to those of fencefs.
    pub fn tenants(&self) -> &TenantMap {
        &self.tenants
    }

    /// Returns the files that hold many values each, such as buckets.
    pub(in crate::store) fn packs(&self) -> &MooncakePackFiles {
        &self.packs
    }

    /// Returns the readable files of many values (packs), and a rejection for every other such file or index.
    fn list_packs(&self) -> Result<(Vec<Pack>, Vec<Rejected>)> {
        let list = || {
            let (packs, mut others) = self.packs.list_usable_and_rejected_packs()?;
            if let Some(parent_packs) = &self.unread_parent_packs {
                others.extend(parent_packs.list_all_as_rejected()?);
            }
            Ok((packs, others))
        };
        list().map_err(|e: Error| e.context(self.path.display()))
    }

    /// Lists the directories, in or beside that of the per-key files, that hold the values of another Mooncake storage.
    fn list_nested_storage_dirs(&self) -> Result<Vec<Rejected>> {
        let mut nested = self.list_nested_storage_dirs_in(&self.fsdir, RecordsDirOrParent::Fsdir)?;
        if let Some(parent) = &self.parent {
            nested.extend(self.list_nested_storage_dirs_in(parent, RecordsDirOrParent::Parent)?);
        }
        Ok(nested)
    }

    fn list_nested_storage_dirs_in(&self, dir: &Dir, location: RecordsDirOrParent) -> Result<Vec<Rejected>> {
        let mut nested = Vec::new();
        for entry in entries_of(dir).map_err(|e| e.context(self.path.display()))? {
            let path = location.path_of(&entry.name);
            let has_values = self.holds_values_of_other_storage(dir, location, &entry);
            if has_values.map_err(|e| e.context(self.display_path(&path)))? {
                nested.push(Rejected { path: path.into(), at: None, why: Why::Unlike });
            }
        }
        Ok(nested)
    }

    /// Returns whether an entry of `dir`, which is at `location`, holds the values of another storage directory.
    fn holds_values_of_other_storage(
        &self,
        dir: &Dir,
        location: RecordsDirOrParent,
        entry: &DirEntry,
    ) -> Result<bool> {
        let has_shard_name = recognise::is_shard_dir_name(&entry.name);
        let leads_to_fsdir = || self.fsdir_name.iter().any(|part| part.as_bytes() == entry.name);
        match location {
            RecordsDirOrParent::Fsdir if entry.name == STAGING.as_bytes() => Ok(false),
            // If the per-key files are in the storage directory itself, a name like `01` may be another storage.
            RecordsDirOrParent::Fsdir if has_shard_name && self.parent.is_none() => {
                recognise::is_nested_storage_dir(dir, entry, &self.fsdir_name)
            }
            RecordsDirOrParent::Fsdir if has_shard_name => Ok(false),
            RecordsDirOrParent::Parent if leads_to_fsdir() => Ok(false),
            RecordsDirOrParent::Fsdir | RecordsDirOrParent::Parent => {
                recognise::holds_other_storage_values(dir, entry, &self.fsdir_name)
            }
        }
    }

    /// Opens the storage directories of SGLang's GPU workers (ranks) that have values. Returns each with its relative path.
    pub(in crate::store) fn open_sglang_rank_dirs(&self) -> Result<Vec<(PathBuf, Tree)>> {
        let mut ranks = Vec::new();
        for Rejected { path, .. } in self.list_nested_storage_dirs()? {
            let from_fsdir = PathBuf::from(OsStr::from_bytes(&path));
            let dir = self.path.join(&from_fsdir);
            let is_rank = from_fsdir
                .file_name()
                .is_some_and(|name| recognise::is_sglang_rank_dir_name(name.as_bytes()));
            if is_rank && !dir.is_symlink() {
                ranks.push((from_fsdir, Tree::open(&dir, &self.fsdir_name, self.tenants.clone())?));
            }
        }
        ranks.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(ranks)
    }

    /// Converts a path relative to the subdirectory of per-key files into one relative to Mooncake's storage directory.
    pub(in crate::store) fn path_relative_to_storage_dir(&self, at: &[u8]) -> PathBuf {
        match RecordsDirOrParent::split(at) {
            (RecordsDirOrParent::Fsdir, rest) if self.parent.is_some() => {
                self.fsdir_name.join(OsStr::from_bytes(rest))
            }
            (_, rest) => OsStr::from_bytes(rest).into(),
        }
    }

    /// Lists the files of many values and the nested storage directories whose values fencefs does not serve.
    pub(in crate::store) fn list_unserved_packs_and_dirs(&self) -> Result<Vec<Rejected>> {
        let mut others = self.list_packs()?.1;
        others.retain(|rejected| matches!(rejected.why, Why::Unread(_, Part::Values)));
        others.extend(self.list_nested_storage_dirs()?);
        Ok(others)
    }

    /// Formats a path relative to Mooncake's directory of per-key files as a full path, for messages.
    pub fn display_path(&self, at: &[u8]) -> String {
        // The directory's path ends in "." if it is the storage directory itself. Collecting the components drops that dot.
        let path: PathBuf = self.path.components().collect();
        let (location, rest) = RecordsDirOrParent::split(at);
        match (location, path.parent()) {
            (RecordsDirOrParent::Parent, Some(parent)) => {
                format!("{}/{}", parent.display(), rest.escape_ascii())
            }
            _ => format!("{}/{}", path.display(), at.escape_ascii()),
        }
    }

    /// Calls `visit` for every entry, from several threads and in no order. An error from `visit` or the disk
    /// ends the walk. `progress` gets the number of entries so far.
    pub(in crate::store) fn walk(
        &self,
        walkers: &ParallelWalkSettings<'_>,
        visit: TreeEntryVisitor<'_>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<()> {
        let mut entries = entries_of(&self.fsdir).map_err(|e| e.context(self.path.display()))?;
        if self.packs.are_in_records_dir() {
            let is_of_packs = |name: &[u8]| Pack::of(name).is_some() || name == LOCK_FILE.as_bytes();
            entries.retain(|entry| entry.kind != EntryType::File || !is_of_packs(&entry.name));
        }
        let (packs, others_of_packs) = self.list_packs()?;
        let nested = self.list_nested_storage_dirs()?;
        let has_ranks =
            entries.iter().any(|entry| recognise::is_sglang_rank_dir_name(&entry.name)) && !nested.is_empty();
        entries.retain(|entry| !nested.iter().any(|rejected| *rejected.path == *entry.name));
        let canonical = entries.iter().any(is_canonical_shard_dir);
        let (levels, others): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|e| is_canonical_shard_dir(e) || is_legacy_shard_dir(e));
        let has_layout = !levels.is_empty() || !packs.is_empty() || has_ranks;
        let walk = TreeWalk { tree: self, visit, canonical, has_levels: !levels.is_empty(), has_layout };
        for entry in others {
            walk.report_unexpected_entry(&self.fsdir, &[], &entry)?;
        }
        others_of_packs.into_iter().chain(nested).map(TreeEntry::Rejected).try_for_each(visit)?;
        self.packs.load_indexes(walkers, &packs).map_err(|e| e.context(self.path.display()))?;
        let mut count = 0;
        let upper = |level: &DirEntry, walker: &WalkThread<'_>| walk.walk_upper_shard(level, walker);
        walkers.map(&levels, upper, &mut |n| {
            count = n;
            progress(n);
        })?;
        let pack = |pack: &Pack, walker: &WalkThread<'_>| walk.visit_pack(*pack, walker);
        walkers.map(&packs, pack, &mut |n| progress(count + n)).map(drop)
    }

    /// The path of a record, relative to Mooncake's directory of per-key files.
    pub fn path_of(&self, layout: Layout, storage_key: &StorageKey) -> Vec<u8> {
        match layout {
            Layout::Packed(pack, _) => self.packs.path(pack, Part::Values),
            _ => layout.path(storage_key).unwrap_or_default(),
        }
    }

    /// Returns the layouts in which a storage key may be stored, in order of precedence.
    pub(in crate::store) fn layouts_by_precedence(
        &self,
        storage_key: &StorageKey,
    ) -> impl DoubleEndedIterator<Item = Layout> + use<> {
        let packed = self.packs.find(storage_key.as_bytes());
        let packed = packed.map(|(pack, place)| Layout::Packed(pack, place));
        [Layout::Canonical, Layout::Legacy].into_iter().chain(packed)
    }

    /// Opens the record of `storage_key` in `layout`. Returns `None` if it is missing or invalid.
    pub fn open_record(
        &self,
        layout: Layout,
        storage_key: &StorageKey,
    ) -> Result<Option<(File, LegacyFile)>> {
        let Layout::Packed(pack, place) = layout else {
            let Some(path) = layout.path(storage_key) else { return Ok(None) };
            let opened = self.open_if_valid_record(&path, self.path.display())?;
            return Ok(opened.filter(|(_, found)| found.storage_key == *storage_key));
        };
        let opened =
            self.packs.open_value(pack, place, storage_key).map_err(|e| e.context(self.path.display()))?;
        let owner = self.tenants.owner(storage_key).ok();
        Ok(opened.zip(owner).map(|((file, attr), (tenant, key))| {
            let storage_key = storage_key.clone();
            (file, LegacyFile { layout, storage_key, tenant, key, value: place.value, attr })
        }))
    }

    /// Returns the valid record at `path` below Mooncake's directory of per-key files, if there is one.
    pub fn record_at(&self, path: &[u8]) -> Result<Option<LegacyFile>> {
        Ok(self.open_if_valid_record(path, self.display_path(path))?.map(|(_, found)| found))
    }

    /// Opens the file at the relative `path`, if it is a valid record. Errors of the open call the file `shown`.
    fn open_if_valid_record(&self, path: &[u8], shown: impl Display) -> Result<Option<(File, LegacyFile)>> {
        let opened = match self.fsdir.read_file(path) {
            Err(e) if is_obstructed_path_error(&e) => None,
            opened => opened.map_err(|e| e.context(shown))?,
        };
        let Some(file) = opened else { return Ok(None) };
        let validated = self.validate(&file, path).map_err(|e| e.context(self.display_path(path)))?;
        Ok(validated.ok().map(|found| (file, found)))
    }

    /// Opens the record of `key` that takes precedence, if the key has any.
    pub fn find(&self, tenant: &Tenant, key: &Key) -> Result<Option<(File, LegacyFile)>> {
        for storage_key in self.tenants.spellings(tenant, key) {
            for layout in self.layouts_by_precedence(&storage_key) {
                if let Some(found) = self.open_record(layout, &storage_key)? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    /// Checks that `file` is a valid record whose key matches `path`. The inner error says why it is not.
    fn validate(&self, file: &File, path: &[u8]) -> Result<Result<LegacyFile, Why>> {
        let attr = os::stat(file)?;
        if !attr.is_file() {
            return Ok(Err(if attr.is_dir() { Why::Directory } else { Why::Special }));
        }
        let Some(place) = LegacyPath::parse(path) else { return Ok(Err(Why::Stranger)) };
        step!("legacy.locate");
        let record = match legacy::locate(file).map_err(read_error)? {
            Ok(record) => record,
            Err(why) => return Ok(Err(Why::Malformed(why))),
        };
        if !place.binds(record.storage_key.as_bytes()) {
            return Ok(Err(Why::Misplaced(record.storage_key)));
        }
        let layout = match place {
            LegacyPath::Canonical(_) => Layout::Canonical,
            LegacyPath::Legacy(_) => Layout::Legacy,
        };
        let legacy::Record { storage_key, value } = record;
        let owner = self.tenants.owner(&storage_key).map_err(Why::Unowned);
        Ok(owner.map(|(tenant, key)| LegacyFile { layout, storage_key, tenant, key, value, attr }))
    }
}

/// Opens the subdirectory `fsdir` of per-key files in the storage directory at `path`, if any. Also returns its path.
fn find_per_key_records_dir(path: &Path, fsdir: &Path) -> Result<Option<(Dir, PathBuf)>> {
    let Some(inside) = fsdir.to_str().filter(|name| !name.is_empty() && !fsdir.is_absolute()) else {
        return Ok(None);
    };
    let storage = Dir::open_unmarked(path)?;
    let fsdir_path = path.join(fsdir);
    let sentence = || format!("cannot use {} (give it alone, by its own path)", fsdir_path.display());
    Ok(match storage.read_dir(inside).map_err(|e| e.context(sentence()))? {
        Some(found) => Some((found, fsdir_path)),
        None => path.ends_with(fsdir).then(|| (storage, path.to_owned())),
    })
}

/// Durably creates Mooncake's subdirectory for per-key files, with the owner and mode of the storage directory.
fn create_per_key_records_dir(storage: &Dir, name: &Path) -> Result<()> {
    let attr = storage.attr()?;
    let fsdir = storage.ensure_dir(name.as_os_str().as_bytes(), attr.mode & 0o777)?;
    os::chown(&fsdir, Some(attr.uid), Some(attr.gid))?;
    storage.sync()
}

fn is_same_directory(a: &Dir, b: &Dir) -> Result<bool> {
    let identity = |dir: &Dir| dir.attr().map(|attr| (attr.dev, attr.ino));
    Ok(identity(a)? == identity(b)?)
}

fn open_packs(dir: &Path, location: RecordsDirOrParent, purpose: Purpose) -> Result<MooncakePackFiles> {
    Ok(MooncakePackFiles::new(Dir::open_unmarked(dir)?, location, purpose))
}

/// Returns Mooncake's multi-value files to read (in `fsdir`, or if it has none in `parent`), and any only to report.
fn choose_pack_files_to_read(
    fsdir: &Path,
    parent: &Path,
    purpose: Purpose,
) -> Result<(MooncakePackFiles, Option<MooncakePackFiles>)> {
    let in_fsdir = open_packs(fsdir, RecordsDirOrParent::Fsdir, purpose)?;
    let in_parent = open_packs(parent, RecordsDirOrParent::Parent, purpose)?;
    Ok(if in_fsdir.is_empty()? { (in_parent, None) } else { (in_fsdir, Some(in_parent)) })
}

/// Builds the error for a path that is not a Mooncake storage directory.
fn not_a_storage_dir_error(path: &Path, dir: &Dir, fsdir: &Path) -> Result<Error> {
    let hint = recognise::advice_for_wrong_path_level(dir, fsdir)?.unwrap_or_else(|| {
        format!(
            "it has no directory {}, no ID.bucket and no kv_cache.data; give Mooncake's storage directory, \
             and its fsdir if that has another name",
            fsdir.display()
        )
    });
    Ok(Error::new(Kind::NotFound, format!("{} is not a Mooncake storage directory: {hint}", path.display())))
}

/// Returns whether `entry` is a shard directory of Mooncake's hashed layout, with two hex digits.
fn is_canonical_shard_dir(entry: &DirEntry) -> bool {
    entry.kind == EntryType::Dir && Shards::MANY.is_level(&entry.name)
}

/// Returns whether `entry` is a shard directory of Mooncake's older layout, with one letter.
fn is_legacy_shard_dir(entry: &DirEntry) -> bool {
    entry.kind == EntryType::Dir && matches!(entry.name[..], [b'a'..=b'p'])
}

struct TreeWalk<'a> {
    tree: &'a Tree,
    visit: TreeEntryVisitor<'a>,
    /// Whether there are shard directories of Mooncake's hashed layout. If not, look-ups in that layout are skipped.
    canonical: bool,
    /// Whether there are shard directories of either of Mooncake's layouts with one file per key.
    has_levels: bool,
    /// Whether the tree looks like Mooncake's: it has shards, files of many values, or SGLang's worker directories.
    has_layout: bool,
}

impl TreeWalk<'_> {
    /// Walks one top-level shard directory and everything below it.
    fn walk_upper_shard(&self, level: &DirEntry, walker: &WalkThread<'_>) -> Result<()> {
        let is_shard_dir =
            if Shards::MANY.is_level(&level.name) { is_canonical_shard_dir } else { is_legacy_shard_dir };
        let Some((dir, entries)) = self.open_and_list_dir(&self.tree.fsdir, &[], &level.name)? else {
            return Ok(());
        };
        for entry in entries {
            if walker.should_stop() {
                return Ok(());
            }
            if is_shard_dir(&entry) {
                self.walk_lower_shard(&dir, &level.name, &entry.name, walker)?;
            } else {
                self.report_unexpected_entry(&dir, &level.name, &entry)?;
                walker.add_progress(1);
            }
        }
        Ok(())
    }

    fn walk_lower_shard(&self, upper: &Dir, at: &[u8], name: &[u8], walker: &WalkThread<'_>) -> Result<()> {
        let Some((dir, entries)) = self.open_and_list_dir(upper, at, name)? else { return Ok(()) };
        let at = child_path(at, name);
        for entry in &entries {
            if walker.should_stop() {
                return Ok(());
            }
            if entry.kind == EntryType::File {
                let path = child_path(&at, &entry.name);
                self.visit_file(&dir, &entry.name, &path)
                    .map_err(|e| e.context(self.tree.display_path(&path)))?;
            } else {
                self.report_unexpected_entry(&dir, &at, entry)?;
            }
        }
        walker.add_progress(entries.len() as u64);
        Ok(())
    }

    /// Opens and lists the directory `name`. Returns `None` if it has vanished, or if it cannot be entered, which is
    /// reported as a rejected entry.
    fn open_and_list_dir(
        &self,
        parent: &Dir,
        at: &[u8],
        name: &[u8],
    ) -> Result<Option<(Dir, Vec<DirEntry>)>> {
        let path = child_path(at, name);
        let list = || -> Result<Option<(Dir, Vec<DirEntry>)>> {
            step!("legacy.list");
            let Some(dir) = parent.read_dir(name)? else { return Ok(None) };
            let entries = dir.entries_once()?;
            Ok(Some((dir, entries)))
        };
        match list() {
            Err(e) if is_obstructed_path_error(&e) => {
                self.report_rejection(&path, rejection_reason_for_open_error(&e)).map(|()| None)
            }
            done => done.map_err(|e| e.context(self.tree.display_path(&path))),
        }
    }

    /// Validates a regular file in a shard directory, and passes the result to the visitor.
    fn visit_file(&self, dir: &Dir, name: &[u8], path: &[u8]) -> Result<()> {
        step!("legacy.open");
        let file = match dir.read_file(name) {
            Ok(Some(file)) => file,
            Ok(None) => return Ok(()),
            Err(e) if is_obstructed_path_error(&e) => {
                return self.report_rejection(path, rejection_reason_for_open_error(&e));
            }
            Err(e) => return Err(e),
        };
        match self.tree.validate(&file, path)? {
            Ok(found) => match self.path_of_superseding_record(&found)? {
                None => (self.visit)(TreeEntry::Record(found)),
                Some(by) => self.report_rejection(path, Why::Shadow { by: by.into() }),
            },
            Err(why) => self.report_rejection(path, why),
        }
    }

    /// Validates every value in a file of many values, and passes each result to the visitor.
    fn visit_pack(&self, pack: Pack, walker: &WalkThread<'_>) -> Result<()> {
        let packs = &self.tree.packs;
        let path = packs.path(pack, Part::Values);
        let shown = |e: Error| e.context(self.tree.display_path(&path));
        let Some((file, attr)) = packs.open(pack, Part::Values).map_err(shown)? else { return Ok(()) };
        let is_new = |value: &Packed| packs.find(&value.key) != Some((pack, value.place));
        let mut count = 0;
        let mut show = |found| {
            count += 1;
            if count % VALUES_PER_PROGRESS_REPORT == 0 {
                walker.add_progress(VALUES_PER_PROGRESS_REPORT);
            }
            let reject = |at, why| {
                (self.visit)(TreeEntry::Rejected(Rejected { path: (*path).into(), at: Some(at), why }))
            };
            let (Packed { key, place }, at) = match found {
                PackEntry::Value(_, value) => (value.clone(), value.place.key_at),
                PackEntry::Malformed(at, why) => return reject(at, Why::Malformed(why)),
            };
            step!("legacy.locate");
            if !place.is_of(&key, &file).map_err(read_error)? {
                return reject(at, Why::Malformed(Malformed::OtherKey));
            }
            let key_bytes = key.len() as u64;
            let Some(storage_key) = StorageKey::new(key) else {
                let why = if key_bytes == 0 {
                    Malformed::NoKey
                } else {
                    Malformed::KeyTooLong { bytes: key_bytes }
                };
                return reject(at, Why::Malformed(why));
            };
            let (tenant, key) = match self.tree.tenants.owner(&storage_key) {
                Ok(owner) => owner,
                Err(why) => return reject(at, Why::Unowned(why)),
            };
            let layout = Layout::Packed(pack, place);
            let attr = attr_of_packed_value(attr, place);
            let found = LegacyFile { layout, storage_key, tenant, key, value: place.value, attr };
            match self.path_of_superseding_record(&found)? {
                None => (self.visit)(TreeEntry::Record(found)),
                Some(by) => reject(at, Why::Shadow { by: by.into() }),
            }
        };
        let whole = packs.for_each_entry(pack, &is_new, &mut show).map_err(shown)?;
        walker.add_progress(count % VALUES_PER_PROGRESS_REPORT);
        whole.map_or(Ok(()), |rejected| (self.visit)(TreeEntry::Rejected(rejected)))
    }

    /// Returns the path of a record of the same key that takes precedence over `found`, if there is one.
    fn path_of_superseding_record(&self, found: &LegacyFile) -> Result<Option<Vec<u8>>> {
        for storage_key in self.tree.tenants.spellings(&found.tenant, &found.key) {
            for layout in self.tree.layouts_by_precedence(&storage_key) {
                if storage_key == found.storage_key && layout == found.layout {
                    return Ok(None);
                }
                let may_be = match layout {
                    Layout::Canonical => self.canonical,
                    Layout::Legacy => self.has_levels,
                    Layout::Packed(..) => true,
                };
                if may_be && self.tree.open_record(layout, &storage_key)?.is_some() {
                    return Ok(Some(self.tree.path_of(layout, &storage_key)));
                }
            }
        }
        Ok(None)
    }

    /// Reports an entry that is neither a shard directory nor a file in one.
    fn report_unexpected_entry(&self, dir: &Dir, at: &[u8], entry: &DirEntry) -> Result<()> {
        let path = child_path(at, &entry.name);
        let why = match entry.kind {
            EntryType::File => Why::Stranger,
            EntryType::Dir if at.is_empty() && entry.name == STAGING.as_bytes() => Why::Staging,
            // lost+found belongs to the filesystem, and does not suggest a wrong path.
            EntryType::Dir if self.has_layout || entry.name == b"lost+found" => Why::Directory,
            EntryType::Dir => Why::Unlike,
            EntryType::Other => {
                match dir.stat(&entry.name).map_err(|e| e.context(self.tree.display_path(&path)))? {
                    Some(attr) if attr.mode & libc::S_IFMT == libc::S_IFLNK => {
                        self.symlink_rejection_reason(&path)
                    }
                    Some(_) => Why::Special,
                    None => return Ok(()),
                }
            }
        };
        self.report_rejection(&path, why)
    }

    /// Returns why the symbolic link at `path` is rejected. Mooncake follows links, so the reason is `Linked` if the
    /// link stands in for a shard directory or a record and may lead to values. Any other link gets `Symlink`.
    fn symlink_rejection_reason(&self, path: &[u8]) -> Why {
        let Ok(behind) = std::fs::metadata(self.tree.path.join(OsStr::from_bytes(path))) else {
            return Why::Symlink;
        };
        let is_in_place = match path.split(|b| *b == b'/').count() {
            1 | 2 => behind.is_dir() && path.split(|b| *b == b'/').all(recognise::is_shard_dir_name),
            _ => behind.is_file() && LegacyPath::parse(path).is_some(),
        };
        if is_in_place { Why::Linked } else { Why::Symlink }
    }

    fn report_rejection(&self, path: &[u8], why: Why) -> Result<()> {
        (self.visit)(TreeEntry::Rejected(Rejected { path: path.into(), at: None, why }))
    }
}

/// Converts the error from opening an entry of an unexpected type into a reason for rejection.
fn rejection_reason_for_open_error(e: &Error) -> Why {
    match e.errno() {
        libc::ELOOP => Why::Symlink,
        libc::EXDEV => Why::Mount,
        libc::ENXIO => Why::Special,
        libc::EISDIR => Why::Directory,
        _ => Why::Stranger,
    }
}

fn child_path(at: &[u8], name: &[u8]) -> Vec<u8> {
    if at.is_empty() { name.to_vec() } else { [at, b"/", name].concat() }
}
