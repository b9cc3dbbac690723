//! Manages the store on the disk: its directories, its free space and the metadata attribute of records. This
//! module knows nothing of the index.

pub(in crate::store) mod allocation;
pub mod checksum;
pub(in crate::store) mod directory_rename;
pub(crate) mod ended;
mod filesystem_quota;
pub(in crate::store) mod free_space;
pub(in crate::store) mod headroom;
pub(in crate::store) mod health;
pub(crate) mod horizon;
mod late_space;
pub(in crate::store) mod open_shards;
pub(in crate::store) mod owner;
mod quarantine;
mod read_ahead;
pub(in crate::store) mod ready_files;
pub(in crate::store) mod record_attribute;
pub mod record_file;
pub(in crate::store) mod spare;
mod stand_in;
pub(in crate::store) mod stand_in_cause;
pub(in crate::store) mod superseded;
pub(in crate::store) mod trash;
pub(in crate::store) mod user_attributes;

use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::config::{Durability, limits};
use crate::error::{Kind, Result};
use crate::format::{layout, record};
use crate::key::{Digest, MAX_KEY_BYTES, Tenant};
use crate::os::device::Number;
use crate::os::{self, Dir, XattrMode};
use crate::store::base::threads::chore::OccasionalBackgroundTask;
use headroom::FreeSpaceSampleState;
use health::DiskHealth;
use late_space::FreeSpaceLagTracker;
use open_shards::OpenShardDirCache;
use spare::SpareDiskBlocks;

/// The attribute that is set on the data directory once any record has an ACL.
const STORE_HAS_ACLS_XATTR: &str = "user.fencefs.acls";

/// A change that has taken effect on the disk. The caller must update the index to match, even if `outcome` is an
/// error.
#[must_use]
#[derive(Debug)]
pub(in crate::store) struct AppliedDiskChange<T = ()> {
    /// The result of the steps after the change, such as its sync.
    pub(in crate::store) outcome: Result<T>,
}

impl<T> AppliedDiskChange<T> {
    /// Converts the value of a successful outcome.
    pub(in crate::store) fn map<U>(self, convert: impl FnOnce(T) -> U) -> AppliedDiskChange<U> {
        AppliedDiskChange { outcome: self.outcome.map(convert) }
    }
}

impl AppliedDiskChange {
    /// A change that has no further step that could fail.
    pub(in crate::store) const DONE: AppliedDiskChange = AppliedDiskChange { outcome: Ok(()) };
}

/// The store's directories below `data/`, and the state of their filesystem.
pub(crate) struct Disk {
    data: Dir,
    staging: Dir,
    trash: Dir,
    quarantine: Dir,
    tenants: Arc<Dir>,
    shards: OpenShardDirCache,
    daemon: (u32, u32),
    /// The maximum size in bytes of a record's metadata attribute on this filesystem.
    record_bytes: usize,
    serial: AtomicU64,
    has_acls: AtomicBool,
    is_durable: bool,
    has_subvolumes: bool,
    is_xfs: bool,
    spare: SpareDiskBlocks,
    headroom: FreeSpaceSampleState,
    health: DiskHealth,
    late_space: FreeSpaceLagTracker,
    /// The bytes that `--min-free` leaves to other programs.
    min_free_bytes: AtomicU64,
    /// The percentage of the inodes that `--min-free-inodes` leaves to other programs.
    min_free_inodes_percent: AtomicU64,
    read_ahead: OccasionalBackgroundTask,
    ready: crate::sync::Mutex<ready_files::PrecreatedStagingFilePool>,
}

tables!(Disk { shards, health, ready });

impl Disk {
    /// Opens the directories below `data`, and makes those that are missing.
    pub(in crate::store) fn open(data: Dir, spare: SpareDiskBlocks, durability: Durability) -> Result<Disk> {
        let tenants = Arc::new(ensure_dir(&data, layout::TENANTS)?);
        let staging = ensure_dir(&data, layout::STAGING)?;
        let now = os::Timespec::now();
        Ok(Disk {
            spare,
            is_durable: durability == Durability::Fsync,
            has_subvolumes: os::frees_late(&data),
            is_xfs: os::is_xfs(&data),
            headroom: Default::default(),
            health: DiskHealth::default(),
            late_space: Default::default(),
            min_free_bytes: Default::default(),
            min_free_inodes_percent: Default::default(),
            read_ahead: OccasionalBackgroundTask::new("fencefs-ahead"),
            ready: Default::default(),
            tenants,
            shards: OpenShardDirCache::default(),
            record_bytes: probe_max_record_xattr_bytes(&staging)?,
            staging,
            trash: ensure_dir(&data, layout::TRASH)?,
            quarantine: ensure_dir(&data, layout::QUARANTINE)?,
            daemon: (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw()),
            serial: AtomicU64::new(
                (now.sec as u64).wrapping_mul(1_000_000_000).wrapping_add(now.nsec.into()),
            ),
            has_acls: AtomicBool::new(os::xattr_get(&data, STORE_HAS_ACLS_XATTR, 8)?.is_some()),
            data,
        })
    }

    /// Recreates the directories of `data/` that another program has deleted. Returns whether there were any.
    pub(in crate::store) fn recreate_deleted_directories(&self) -> Result<bool> {
        let mut is_restored = false;
        for (dir, name) in [
            (&self.staging, layout::STAGING),
            (&self.trash, layout::TRASH),
            (&self.quarantine, layout::QUARANTINE),
            (&*self.tenants, layout::TENANTS),
        ] {
            if !dir.attr()?.named {
                crate::at_once::require_blocking_allowed("a sync")?;
                Number::of(dir.as_fd()).becomes(ensure_dir(&self.data, name)?.as_fd())?;
                self.data.sync()?;
                log::warn!(
                    "{}/{name} was deleted while the store was mounted; it has been recreated empty",
                    layout::DATA
                );
                is_restored = true;
            }
        }
        Ok(is_restored)
    }

    /// Runs an operation in a directory of `data/`, and retries once if a deleted directory had to be
    /// recreated.
    pub(in crate::store) fn retry_after_recreating_directories<T>(
        &self,
        run: impl Fn() -> Result<T>,
    ) -> Result<T> {
        match run() {
            Err(e) if e.kind() == Kind::NotFound && self.recreate_deleted_directories()? => run(),
            done => done,
        }
    }

    /// Returns whether every change is synced before it is reported (`--durability fsync`).
    pub(in crate::store) fn syncs_every_change(&self) -> bool {
        self.is_durable
    }

    pub(in crate::store) fn spare_blocks(&self) -> &SpareDiskBlocks {
        &self.spare
    }

    pub(in crate::store) fn free_space_samples(&self) -> &FreeSpaceSampleState {
        &self.headroom
    }

    pub(in crate::store) fn health(&self) -> &DiskHealth {
        &self.health
    }

    pub(in crate::store) fn join_read_ahead_thread(&self) {
        self.read_ahead.join();
    }

    /// Calls `publish` with an unused file name for the staging directory. If `publish` fails, deletes the file that it
    /// may have left under that name.
    pub(in crate::store) fn with_staging_name<T>(
        &self,
        digest: Digest,
        publish: impl FnOnce(&str) -> Result<T>,
    ) -> Result<T> {
        let name = format!("{digest}.{}", self.next_file_name_serial());
        publish(&name).or_else(|e| self.staging.unlink(&name).and(Err(e)))
    }

    pub(in crate::store) fn data_dir(&self) -> &Dir {
        &self.data
    }

    /// The directory of the values that are not published yet.
    pub(in crate::store) fn staging(&self) -> &Dir {
        &self.staging
    }

    /// The trash directory, where removals put the tenants' old epoch directories until those are deleted.
    pub(in crate::store) fn trash(&self) -> &Dir {
        &self.trash
    }

    /// The directory that has one subdirectory for each tenant.
    pub(in crate::store) fn tenants_dir(&self) -> &Arc<Dir> {
        &self.tenants
    }

    pub(in crate::store) fn open_shard_dir_cache(&self) -> &OpenShardDirCache {
        &self.shards
    }

    /// Returns a serial number for making a unique file name. The numbers start from the clock's time, so that
    /// names from before a restart are not reused.
    pub(in crate::store) fn next_file_name_serial(&self) -> u64 {
        self.serial.fetch_add(1, Ordering::Relaxed)
    }

    /// The daemon's uid and gid, which own the files that it creates.
    pub(in crate::store) fn daemon_uid_and_gid(&self) -> (u32, u32) {
        self.daemon
    }

    pub(in crate::store) fn daemon_uid(&self) -> u32 {
        self.daemon.0
    }

    /// Changes the owner of a new file or directory to `uid` and `gid`, unless they are the daemon's own.
    pub(in crate::store) fn chown_unless_daemon_owned(
        &self,
        fd: impl AsFd,
        uid: u32,
        gid: u32,
    ) -> Result<()> {
        if (uid, gid) == self.daemon { Ok(()) } else { os::chown(fd, Some(uid), Some(gid)) }
    }

    pub(crate) fn has_acls(&self) -> bool {
        self.has_acls.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_store_as_having_acls(&self) {
        if !self.has_acls.swap(true, Ordering::Relaxed)
            && let Err(e) = os::xattr_set(&self.data, STORE_HAS_ACLS_XATTR, b"1", XattrMode::Set)
        {
            log::warn!(
                "cannot record that the store uses ACLs, so they are enforced only until the next start: \
                 {e}"
            );
        }
    }

    /// The longest key that a tenant can have here, in bytes.
    pub(in crate::store) fn max_key_bytes(&self, tenant: &Tenant) -> usize {
        record::longest_key(self.record_bytes, tenant).min(MAX_KEY_BYTES)
    }

    /// Returns whether the disk counts as failed: gets and puts fail.
    pub(crate) fn is_disk_failed(&self) -> bool {
        self.health().is_failed()
    }

    /// Returns whether the store's filesystem may be stacked on another one, as overlayfs is.
    pub(crate) fn may_be_on_stacked_filesystem(&self) -> bool {
        // On an error, assume that it is stacked: passthrough then uses a stack depth that works on any filesystem.
        os::kernel::is_stacked(self.data_dir()).unwrap_or(true)
    }
}

/// Opens or creates a directory of `data/`. All but the tenants' directory are private to the daemon.
fn ensure_dir(data: &Dir, name: &str) -> Result<Dir> {
    data.ensure_dir(name, if name == layout::TENANTS { 0o755 } else { 0o700 })
}

/// The name of the temporary file in staging with which the attribute size is probed.
const XATTR_SIZE_PROBE_FILE: &str = "probe.attribute";

/// Finds the size of the largest record attribute that this filesystem can store, by trial writes. A full disk cannot
/// be probed, so there the result is the record format's own limit, and a key that is too long fails only when it is
/// written.
fn probe_max_record_xattr_bytes(staging: &Dir) -> Result<usize> {
    staging.unlink(XATTR_SIZE_PROBE_FILE)?;
    let tried = staging.create_file(XATTR_SIZE_PROBE_FILE, 0o600).and_then(|file| {
        staging.unlink(XATTR_SIZE_PROBE_FILE)?;
        let value = [0; record::MAX_XATTR_BYTES];
        let fits = |bytes: usize| match os::xattr_set(&file, record::XATTR, &value[..bytes], XattrMode::Set) {
            Ok(()) => Ok(true),
            Err(e) if matches!(e.errno(), libc::ENOSPC | libc::E2BIG | libc::ERANGE) => Ok(false),
            Err(e) => Err(e),
        };
        let mut least = 0;
        let mut most = record::MAX_XATTR_BYTES;
        // On a full disk the probe proves nothing, since its write fails for lack of space whatever the filesystem's
        // limit is. So assume the record format's limit there too.
        if fits(most)? || staging.space()?.available_bytes < limits::FULL_DISK_BYTES {
            return Ok(most);
        }
        while least + 1 < most {
            let middle = least.midpoint(most);
            if fits(middle)? { least = middle } else { most = middle }
        }
        log::warn!(
            "the store's filesystem allows only {least} bytes of extended attributes on a file, which \
             limits the length of keys. statfs on the mount reports the longest name. For full-length keys \
             use ext4 with 4 KiB blocks (mkfs.ext4 -b 4096)"
        );
        Ok(least)
    });
    match tried {
        Err(e) if e.is_full_disk() => Ok(record::MAX_XATTR_BYTES),
        tried => tried,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_knows_of_acls_and_repeats_no_name() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            Disk::open(Dir::open_root(dir.path()).unwrap(), SpareDiskBlocks::default(), Durability::Rename)
                .unwrap()
        };
        let first = open();
        assert!(!first.has_acls());
        assert!(first.staging().entries().unwrap().is_empty(), "the probe leaves nothing");
        let serials = [first.next_file_name_serial(), first.next_file_name_serial()];
        first.mark_store_as_having_acls();
        let second = open();
        assert!(second.has_acls());
        assert!(serials[0] < serials[1] && serials[1] < second.next_file_name_serial());
    }
}
