//! The root directory of a store before recovery: its lock, format file, identity and ledger.
//!
//! INVARIANT: a new store gets its format file first, then its ledger, then `data`. So a store that has `data` must
//! once have had a ledger. A missing or damaged ledger is never recreated, because the record of removals would be
//! lost. A missing `data` is not recreated either, once the store has been opened. A start that refuses the store
//! because of its ledger or a missing `data` has changed only the lock file.

use std::fs::DirBuilder;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;
use xxhash_rust::xxh3::xxh3_64;

use super::ledger_file::{missing_ledger_error, open_ledger};
use super::root_file::write_root_file;
use super::{copied, permissions};
use crate::config::Durability;
use crate::error::{Error, Kind, Result};
use crate::format::layout::{self, Shards};
use crate::format::superblock::Superblock;
use crate::key::{Epoch, Tenant};
use crate::ledger::{self, Applied, Database, Ledger, LocalLedger, StorageFile};
use crate::os::OpenFor;
use crate::os::{self, Dir, EntryType, RenameHow, XattrMode};
use crate::printable::shell_word;
use crate::scope::{Generation, Scope};
use crate::store::base::disk::ended::EndedRecords;
use crate::store::base::disk::spare::SpareDiskBlocks;
use crate::store::base::disk::trash;

/// A store that this process has locked but not yet recovered.
#[derive(Debug)]
pub struct StoreRoot {
    pub(in crate::store) dir: Dir,
    pub(crate) path: PathBuf,
    pub(in crate::store) storage: Arc<StorageFile>,
    ledger: Arc<Database>,
    /// How records are spread over the shards of an epoch directory.
    pub(in crate::store) shards: Shards,
    /// Whether the store's format version allows a record to carry a flag saying that the record was synced to disk.
    pub(in crate::store) notes_syncs: bool,
    pub(in crate::store) spare: SpareDiskBlocks,
    /// XXH3-64 of the format file.
    pub(in crate::store) superblock_sum: u64,
    /// The list of ended records, if the mount can outlive a failure of its drive.
    pub(crate) ended: Option<Arc<EndedRecords>>,
    /// Holds the flock while the store is open. It is the last field, so the ledger is closed before the lock
    /// is released.
    pub(super) _lock: std::fs::File,
}

impl StoreRoot {
    /// Locks the store at `root`, and creates it if needed. Its records are not touched.
    ///
    /// # Errors
    /// [`Kind::AccessDenied`] if another user could change the store; [`Kind::Locked`] if another process
    /// holds it; [`Kind::Corrupt`] if a part of it is missing, damaged, or older than another part.
    pub fn lock(root: &Path) -> Result<StoreRoot> {
        StoreRoot::lock_and_clean_up_on_failure(root, refuse_unknown_removals)
    }

    /// Like [`StoreRoot::lock`], but does not refuse a store whose data shows removals that are missing from its
    /// ledger.
    #[cfg(test)]
    pub(in crate::store) fn lock_without_checking_removals(root: &Path) -> Result<StoreRoot> {
        StoreRoot::lock_and_clean_up_on_failure(root, |_, _| Ok(()))
    }

    fn lock_and_clean_up_on_failure(
        root: &Path,
        check_removals: fn(&Dir, &Applied) -> Result<()>,
    ) -> Result<StoreRoot> {
        let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
        let missing: Vec<&Path> = root.ancestors().take_while(is_missing).collect();
        let opened = StoreRoot::create_dir_and_lock(root, check_removals);
        if opened.is_err() {
            // The store could not be opened, so remove the directories that this call created, provided that they are
            // empty.
            missing.iter().take_while(|dir| std::fs::remove_dir(dir).is_ok()).for_each(drop);
        }
        opened.map_err(|e| match e.errno() {
            libc::EROFS => read_only_filesystem_error(root),
            libc::EDQUOT => e.context(NO_ROOM_TO_START_MESSAGE),
            _ => e,
        })
    }

    fn create_dir_and_lock(
        root: &Path,
        check_removals: fn(&Dir, &Applied) -> Result<()>,
    ) -> Result<StoreRoot> {
        create_store_directory(root).map_err(|e| cannot_create_error(root, e))?;
        let path = root
            .canonicalize()
            .map_err(|e| Error::os(format!("cannot resolve the store {}", root.display()), e))?;
        StoreRoot::lock_directory(path, check_removals)
    }

    /// Like [`StoreRoot::lock`], for the in-memory stand-in store, whose directory exists and has no canonical path.
    pub(crate) fn lock_stand_in_store(path: PathBuf) -> Result<StoreRoot> {
        StoreRoot::lock_directory(path, refuse_unknown_removals)
    }

    fn lock_directory(path: PathBuf, check_removals: fn(&Dir, &Applied) -> Result<()>) -> Result<StoreRoot> {
        let dir = Dir::open_root(&path)?;
        require_store_or_empty_directory(&dir, &path)?;
        permissions::check_owner(&dir, &path)?;
        copied::refuse_store_copied_without_xattrs(&dir, &path)?;
        let lock = take_lock(&dir, &path)?;
        // systemd-tmpfiles(8) skips a directory on which a process holds a lock.
        if let Err(e) = rustix::fs::flock(&dir, rustix::fs::FlockOperation::NonBlockingLockShared) {
            log::info!("cannot lock {} against cleaners of temporary files: {e}", path.display());
        }
        if dir.stat(layout::SUPERBLOCK)?.is_none()
            && let Err(e) =
                require_rename_noreplace_support(&dir, &path).and_then(|()| require_xattrs(&dir, &path))
        {
            dir.unlink(layout::LOCK)?;
            return Err(e);
        }
        let text = read_or_create_superblock(&dir, &path)?;
        let superblock = parse_superblock(&text, &path)?;
        permissions::restrict_group_and_other_access(&dir, &path)?;
        require_rename_noreplace_support(&dir, &path)?;
        check_ledger_against_data(&dir, &path, superblock.storage_id, check_removals)?;
        let spare = SpareDiskBlocks::open(&dir)?;
        let ledger = open_ledger(&dir, &path, superblock.storage_id)?;
        let storage = Arc::new(StorageFile::open(Arc::clone(&ledger))?);
        let superblock_sum = xxh3_64(text.as_bytes());
        let shards = superblock.shards();
        let notes_syncs = superblock.notes_syncs();
        Ok(StoreRoot {
            dir,
            path,
            storage,
            ledger,
            shards,
            notes_syncs,
            spare,
            superblock_sum,
            ended: None,
            _lock: lock,
        })
    }

    /// Reads the identity of a store without locking or changing it. The store may be in use.
    ///
    /// # Errors
    /// The errors of [`StoreRoot::lock`] that concern the store's owner and its format file.
    pub fn look(root: &Path) -> Result<Uuid> {
        let dir = Dir::open_root(root)?;
        permissions::check_owner(&dir, root)?;
        let text = read_superblock(&dir, root)?.ok_or_else(|| missing_superblock_error(root))?;
        Ok(parse_superblock(&text, root)?.storage_id)
    }

    /// Reads a store's layout of shard directories without locking the store. `None` if the store has not been created yet.
    pub(in crate::store) fn read_shard_layout(root: &Path) -> Result<Option<Shards>> {
        let text = match Dir::open_root(root) {
            Err(e) if e.kind() == Kind::NotFound => None,
            dir => read_superblock(&dir?, root)?,
        };
        text.map(|text| Ok(parse_superblock(&text, root)?.shards())).transpose()
    }

    /// Writes a test block to the disk of a store, which may be in use. Fails if the disk reports an error.
    pub(crate) fn probe_disk(root: &Path) -> Result<()> {
        let probed = crate::store::base::disk::health::write_and_sync_probe_block(&Dir::open_root(root)?);
        probed.map_err(|e| e.context(format!("the disk of {} has failed (repair it first)", root.display())))
    }

    /// Records in an attribute of the lock file whether the store was closed cleanly. The process that asked for the
    /// unmount has no other way to learn that.
    pub(in crate::store) fn record_whether_closed_cleanly(&self, closed: bool) {
        let (word, mode) = if closed { (b"1", XattrMode::Replace) } else { (b"0", XattrMode::Set) };
        if let Err(e) = self
            .spare
            .release_and_retry_if_disk_full(|| os::xattr_set(&self._lock, layout::CLOSED_XATTR, word, mode))
        {
            log::debug!("cannot record whether the store is closed: {e}");
            // Remove the attribute, so that nobody reads the outdated value as the current state.
            drop(os::xattr_remove(&self._lock, layout::CLOSED_XATTR));
        }
    }

    /// The ID that the store was created with. Its fleet knows the store by [`StorageFile::identity`] instead.
    pub fn storage_id(&self) -> Uuid {
        self.ledger.storage()
    }

    /// Returns the store's own state in its ledger file, such as its identity and applied removals.
    pub fn storage(&self) -> &Arc<StorageFile> {
        &self.storage
    }

    /// The store's ledger file.
    pub fn ledger(&self) -> &Arc<Database> {
        &self.ledger
    }

    /// Opens the directory `data`, and creates it if it is missing. That can happen if the store's first start was
    /// interrupted right after it created the ledger.
    pub(in crate::store) fn open_or_create_data_dir(&self) -> Result<Dir> {
        let data = self.dir.ensure_dir(layout::DATA, 0o700)?;
        permissions::shed_inheritance(&data)?;
        if let Some(staging) = data.open_dir_if_any(layout::STAGING)? {
            permissions::shed_inheritance(&staging)?;
        }
        Ok(data)
    }

    /// Returns whether the filesystem has room for the extended attributes that a start writes. Above a quota, XFS and
    /// btrfs refuse every change but a deletion.
    pub(in crate::store) fn has_room_to_start(&self, data: &Dir) -> Result<bool> {
        let refuses_files = || data.create_unnamed_file().is_err_and(|e| e.is_full_disk());
        match self.spare.release_and_retry_if_disk_full(|| require_xattrs(data, &self.path)) {
            Err(e) if e.is_full_disk() && os::needs_spare_blocks(data) && refuses_files() => Ok(false),
            probed => probed.map(|()| true),
        }
    }
}

pub(in crate::store) const NO_ROOM_TO_START_MESSAGE: &str =
    "the store has no room to start (raise its filesystem's quota, or free some space)";

/// Checks that the ledger and the data are consistent, before either is opened for writing.
fn check_ledger_against_data(
    root: &Dir,
    path: &Path,
    storage_id: Uuid,
    check_removals: fn(&Dir, &Applied) -> Result<()>,
) -> Result<()> {
    let Some(file) = root.open_file(layout::LEDGER, OpenFor::Read)? else { return Ok(()) };
    let known = ledger::summarise_without_copy(&path.join(layout::LEDGER), storage_id, file)?;
    match root.open_dir_if_any(layout::DATA)? {
        Some(data) => check_removals(&data, &known.removed),
        None if known.registered => Err(Error::new(
            Kind::Corrupt,
            format!(
                "{} has a {} but no {}: restore that directory (is its filesystem mounted?), or start a \
                 new store elsewhere",
                path.display(),
                layout::LEDGER,
                layout::DATA
            ),
        )),
        None => Ok(()),
    }
}

/// Fails if an epoch directory or the trash was created by a removal that is missing from the ledger. In that case the
/// ledger is older than the data, so pending removals may be missing from it too.
fn refuse_unknown_removals(data: &Dir, removed: &Applied) -> Result<()> {
    if let Some(trash) = data.open_dir_if_any(layout::TRASH)? {
        for trashed in trash::list_trashed_epoch_dirs(&trash, &mut |_| {})? {
            let known = removed.epoch_of(&trashed.tenant);
            if known < trashed.generation.into() {
                return Err(ledger_older_than_data_error(&trashed.path_in_store(), known));
            }
        }
    }
    let Some(tenants) = data.open_dir_if_any(layout::TENANTS)? else { return Ok(()) };
    for entry in tenants.entries()?.into_iter().filter(|e| e.kind == EntryType::Dir) {
        let Ok(tenant) = Tenant::new(&entry.name) else { continue };
        let Some(top) = tenants.open_dir_if_any(&entry.name)? else { continue };
        let known = removed.epoch_of(&tenant);
        let epochs = top.entries_once()?.into_iter().filter(|e| e.kind == EntryType::Dir);
        if let Some(found) = epochs.filter_map(|e| layout::parse_epoch(&e.name)).find(|e| *e > known) {
            let path = format!("{}/{}/{tenant}/{found}", layout::DATA, layout::TENANTS);
            return Err(ledger_older_than_data_error(&path, known));
        }
    }
    Ok(())
}

/// A store that is locked for fsck. Unlike [`StoreRoot`], it does not create missing parts.
#[derive(Debug)]
pub(in crate::store) struct FsckLockedStore {
    pub(in crate::store) dir: Dir,
    /// The store is on a snapshot or a read-only mount.
    pub(in crate::store) is_read_only: bool,
    path: PathBuf,
    _lock: Option<std::fs::File>,
}

/// The applied and pending removals in a ledger.
#[derive(Debug, Default)]
pub(in crate::store) struct AppliedAndPendingRemovals {
    pub(in crate::store) applied: Applied,
    /// Removals that were requested and are not applied yet.
    pub(in crate::store) pending: Vec<(Scope, Generation)>,
}

impl AppliedAndPendingRemovals {
    /// Returns the epoch that a tenant will have after its pending removals, if it has any.
    pub(in crate::store) fn epoch_after_pending_removals(&self, tenant: &Tenant) -> Option<Epoch> {
        let its = self.pending.iter().filter(|(scope, _)| scope.includes_tenant(tenant));
        its.map(|(_, generation)| (*generation).into()).max()
    }
}

impl FsckLockedStore {
    /// Locks the store at `root`. A directory that is not a store is refused and left unchanged.
    pub(in crate::store) fn lock_existing_store(root: &Path) -> Result<FsckLockedStore> {
        let dir = Dir::open_root(root)?;
        let path = root
            .canonicalize()
            .map_err(|e| Error::os(format!("cannot resolve the store {}", root.display()), e))?;
        if dir.stat(layout::SUPERBLOCK)?.is_none() {
            return Err(missing_superblock_error(&path));
        }
        copied::refuse_store_copied_without_xattrs(&dir, &path)?;
        let (lock, is_read_only) = match take_lock(&dir, &path) {
            Err(e) if e.errno() == libc::EROFS => {
                // The filesystem is read-only here, but a daemon may be using the store through another, writable
                // mount. So still take the lock, on a read-only descriptor.
                let file = dir.open_file(layout::LOCK, OpenFor::Read)?;
                file.iter().try_for_each(|file| lock_or_report_holder_pid(file, &path))?;
                (file, true)
            }
            lock => (Some(lock?), false),
        };
        Ok(FsckLockedStore { dir, is_read_only, path, _lock: lock })
    }

    /// Checks that the ledger and the data are consistent, as a start does.
    pub(in crate::store) fn check_ledger(&self, storage_id: Uuid) -> Result<()> {
        check_ledger_against_data(&self.dir, &self.path, storage_id, refuse_unknown_removals)
    }

    pub(in crate::store) fn superblock(&self) -> Result<Superblock> {
        parse_superblock(&read_or_create_superblock(&self.dir, &self.path)?, &self.path)
    }

    /// Reads the ledger from a copy of its file, since opening it may write.
    pub(in crate::store) fn read_ledger(&self, storage_id: Uuid) -> Result<AppliedAndPendingRemovals> {
        if self.dir.stat(layout::LEDGER)?.is_none() {
            return if self.dir.stat(layout::DATA)?.is_some() {
                Err(missing_ledger_error(&self.path))
            } else {
                Ok(AppliedAndPendingRemovals::default())
            };
        }
        let file = self.dir.open_file(layout::LEDGER, OpenFor::Read)?;
        let mut file = file.ok_or_else(|| Error::new(Kind::Corrupt, "the ledger is gone"))?;
        let mut copy = os::memory_file("fencefs-ledger")?;
        std::io::copy(&mut file, &mut copy).map_err(|e| Error::os("cannot read the ledger", e))?;
        let again = move || copy.try_clone().map_err(|e| Error::os("cannot open the copy of the ledger", e));
        let database = Database::open(&self.path.join(layout::LEDGER), storage_id, again)?;
        let storage = StorageFile::open(Arc::clone(&database))?;
        let asked = match storage.asked_elsewhere()? {
            Some(asked) => asked,
            None => match LocalLedger::new(database).poll(storage_id) {
                // The store never registered with the ledger, so no removal was ever requested of it.
                Err(e) if e.kind() == Kind::NotFound => Vec::new(),
                polled => polled?.into_iter().map(|p| (p.scope, p.generation)).collect(),
            },
        };
        let applied = Applied::clone(&storage.applied());
        let pending = asked.into_iter().filter(|(scope, generation)| !applied.covers(scope, *generation));
        Ok(AppliedAndPendingRemovals { pending: pending.collect(), applied })
    }
}

fn take_lock(root: &Dir, path: &Path) -> Result<std::fs::File> {
    let file = match root.open_file(layout::LOCK, OpenFor::ReadWrite)? {
        Some(file) => file,
        None => match root.create_file(layout::LOCK, 0o600) {
            Ok(file) => file,
            Err(e) if e.kind() == Kind::Exists => {
                root.open_file(layout::LOCK, OpenFor::ReadWrite)?.ok_or(e)?
            }
            Err(e) => return Err(e),
        },
    };
    lock_or_report_holder_pid(&file, path)?;
    // Overwrite the old pid first and truncate afterwards. Truncating first would free the file's block, and on a full
    // disk another program could take that block before the write.
    let text = format!("{}\n", std::process::id());
    let padded = format!("{text:\n<20}");
    let written =
        file.write_all_at(padded.as_bytes(), 0).map_err(|e| Error::os("cannot write the lock file", e));
    let length = match written {
        // Btrfs needs free space even to overwrite. Empty the file: the lock works without a pid, and the old
        // pid would mislead.
        Err(e) if e.is_full_disk() => 0,
        written => written.map(|()| text.len())?,
    };
    os::truncate(&file, length as u64)?;
    Ok(file)
}

fn lock_or_report_holder_pid(file: &std::fs::File, path: &Path) -> Result<()> {
    if os::lock_exclusive(file)? {
        return Ok(());
    }
    let holder = std::io::read_to_string(file).map_err(|e| Error::os("cannot read the lock file", e))?;
    let by = match holder.trim() {
        "" => "another process".to_owned(),
        pid => format!("pid {pid}"),
    };
    let path = path.display();
    Err(Error::new(Kind::Locked, format!("cannot open store {path}: held by {by} (unmount it first)")))
}

/// Creates the store's directory with mode 0700, since other users must go through the mount. An existing directory
/// keeps its mode. The modes are set explicitly because the daemon's umask would not restrict them.
fn create_store_directory(root: &Path) -> std::io::Result<()> {
    if let Some(above) = root.parent().filter(|p| !p.as_os_str().is_empty()) {
        DirBuilder::new().recursive(true).mode(0o755).create(above)?;
    }
    match DirBuilder::new().mode(0o700).create(root) {
        Err(_) if root.is_dir() => Ok(()),
        done => done,
    }
}

/// Builds the error for a store directory that cannot be created. Names the file that is in the way, if one
/// is.
fn cannot_create_error(root: &Path, e: std::io::Error) -> Error {
    let what = format!("cannot create the store {}", root.display());
    let nearest = root.ancestors().find(|path| path.symlink_metadata().is_ok());
    match nearest.filter(|path| !path.is_dir()) {
        Some(path) => {
            Error::new(Kind::NotDirectory, format!("{what}: {} is not a directory", path.display()))
        }
        None => Error::os(what, e),
    }
}

/// Builds the error for a store on a read-only filesystem, with advice.
fn read_only_filesystem_error(root: &Path) -> Error {
    let shown = root.display();
    let mut sentence = format!(
        "the disk of the store {shown} is mounted read-only: remount it with rw (if it turned read-only by \
         itself, the kernel's log says why)"
    );
    if root.join(layout::SUPERBLOCK).exists() {
        sentence += &format!("; fencefs fsck {} checks the store as it is", shell_word(root));
    }
    Error::new(Kind::Io(libc::EROFS), sentence)
}

/// Fails unless the directory is a store or is empty. Runs before anything is created in it, even the lock
/// file.
fn require_store_or_empty_directory(root: &Dir, path: &Path) -> Result<()> {
    if root.stat(layout::SUPERBLOCK)?.is_some() {
        return Ok(());
    }
    for name in [layout::DATA, layout::LEDGER, layout::ORDER, layout::CHECKPOINT, layout::LOCK] {
        if root.stat(name)?.is_none() || (name == layout::LOCK && looks_like_daemon_lock_file(root)?) {
            continue;
        }
        return Err(Error::new(
            Kind::Corrupt,
            format!(
                "{} has a {name} but no {} file: it is not a store, or that file was lost (restore it from \
                 a backup)",
                path.display(),
                layout::SUPERBLOCK
            ),
        ));
    }
    // Allow the leftovers of an interrupted first start, and a new filesystem's lost+found.
    let begun = format!("{}.new", layout::SUPERBLOCK);
    let harmless = |name: &[u8]| {
        [layout::LOCK, &begun, RENAME_PROBE_FILE_NAME, "lost+found"].iter().any(|n| n.as_bytes() == name)
    };
    if let Some(other) = root.entries()?.iter().find(|entry| !harmless(&entry.name)) {
        return Err(Error::new(
            Kind::NotEmpty,
            format!(
                "{} is not a store and is not empty (it holds {}): for a new store, give an empty \
                 directory or one that does not exist yet",
                path.display(),
                other.name.escape_ascii()
            ),
        ));
    }
    Ok(())
}

/// Returns whether the lock file looks like a daemon's: it holds a pid or nothing.
fn looks_like_daemon_lock_file(root: &Dir) -> Result<bool> {
    let Some(file) = root.open_file(layout::LOCK, OpenFor::Read)? else { return Ok(false) };
    let mut text = Vec::new();
    std::io::Read::read_to_end(&mut std::io::Read::take(&file, 64), &mut text)
        .map_err(|e| Error::os("cannot read the lock file", e))?;
    Ok(text.trim_ascii().iter().all(u8::is_ascii_digit))
}

/// Builds the error for a directory that has no format file.
fn missing_superblock_error(path: &Path) -> Error {
    let path = path.display();
    let name = layout::SUPERBLOCK;
    Error::new(
        Kind::Corrupt,
        format!(
            "{path} has no {name} file: it is not a store, or that file was lost (restore it from a backup)"
        ),
    )
}

/// Parses the format file of the store at `path`.
fn parse_superblock(text: &str, path: &Path) -> Result<Superblock> {
    Superblock::decode(text).map_err(|e| e.context(path.display()))
}

fn read_superblock(root: &Dir, path: &Path) -> Result<Option<String>> {
    let Some(file) = root.open_file(layout::SUPERBLOCK, OpenFor::Read)? else { return Ok(None) };
    let text = std::io::read_to_string(file)
        .map_err(|e| Error::os(format!("cannot read {}/{}", path.display(), layout::SUPERBLOCK), e))?;
    Ok(Some(text))
}

fn read_or_create_superblock(root: &Dir, path: &Path) -> Result<String> {
    if let Some(text) = read_superblock(root, path)? {
        return Ok(text);
    }
    require_store_or_empty_directory(root, path)?;
    let text = Superblock::new().encode();
    write_root_file(root, layout::SUPERBLOCK, text.as_bytes(), Durability::Fsync)?;
    Ok(text)
}

/// The name of the temporary file that tests the filesystem's renames.
const RENAME_PROBE_FILE_NAME: &str = "probe.new";

/// Fails if the filesystem lacks RENAME_NOREPLACE, which puts and removals need. If the trial rename fails for another
/// reason, such as a full disk, the error is ignored here; later operations report it if it affects them.
fn require_rename_noreplace_support(root: &Dir, path: &Path) -> Result<()> {
    let begun = format!("{}.new", layout::SUPERBLOCK);
    root.unlink(&begun)?;
    root.unlink(RENAME_PROBE_FILE_NAME)?;
    let tried = root
        .create_file(&begun, 0o600)
        .and_then(|_| root.rename(&begun, root, RENAME_PROBE_FILE_NAME, RenameHow::NoReplace))
        .map_err(|e| e.errno());
    root.unlink(&begun)?;
    root.unlink(RENAME_PROBE_FILE_NAME)?;
    if !matches!(tried, Err(libc::EINVAL | libc::ENOSYS | libc::EOPNOTSUPP)) {
        return Ok(());
    }
    Err(Error::new(
        Kind::Unsupported,
        format!(
            "the filesystem of {} cannot rename without replacing (RENAME_NOREPLACE), which a store needs. \
             bindfs and some network filesystems lack it: give the underlying directory, or put the store \
             on ext4, XFS, btrfs or tmpfs",
            path.display()
        ),
    ))
}

fn require_xattrs(data: &Dir, path: &Path) -> Result<()> {
    os::xattr_set(data, "user.fencefs.probe", b"1", XattrMode::Set).map_err(|e| match e.kind() {
        Kind::Unsupported | Kind::Io(libc::EPERM) => Error::new(
            Kind::Unsupported,
            format!(
                "the filesystem of {} has no user extended attributes, which a store needs; put it on \
                 ext4, XFS, btrfs or tmpfs (Linux 6.6), and not inside a fencefs mount",
                path.display()
            ),
        ),
        _ => e,
    })?;
    os::xattr_remove(data, "user.fencefs.probe").map(drop)
}

pub(in crate::store) fn ledger_older_than_data_error(path: &str, known: Epoch) -> Error {
    Error::new(
        Kind::Corrupt,
        format!(
            "{path} comes from a removal that {} does not know (its latest is {known}): the ledger is \
             older than the data; restore the newest one",
            layout::LEDGER
        ),
    )
}
