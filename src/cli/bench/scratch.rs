//! The benchmark's two directories: one on the mount, and one of the same name in the store's own directory.
//!
//! The directory in the store is made first and deleted last, so it tells a later run what a killed run has left.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::Advice;
use uuid::Uuid;

use super::target::MeasuredMount;
use crate::cli::os_error_mapper;
use crate::error::{Error, Kind, Result};
use crate::key::{Digest, RecordKind, Tenant};

const SCRATCH_DIR_PREFIX: &str = "fencefs-bench-";

/// Where a load runs: on the fencefs mount, or directly on the filesystem that holds the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MeasuredFilesystem {
    Mount,
    Filesystem,
}

pub(super) struct ScratchDirs<'a> {
    pub(super) target: &'a MeasuredMount,
    name: String,
}

impl<'a> ScratchDirs<'a> {
    /// Makes both directories. In a mount's root, that makes a tenant. The caller must delete them, also after a failure.
    pub(super) fn make(target: &'a MeasuredMount) -> Result<Self> {
        let scratch =
            ScratchDirs { target, name: format!("{SCRATCH_DIR_PREFIX}{}", Uuid::new_v4().simple()) };
        for path in
            [MeasuredFilesystem::Filesystem, MeasuredFilesystem::Mount].map(|side| scratch.directory(side))
        {
            DirBuilder::new().mode(0o700).create(&path).map_err(os_error_mapper("create", &path))?;
        }
        Ok(scratch)
    }

    pub(super) fn directory(&self, side: MeasuredFilesystem) -> PathBuf {
        match side {
            MeasuredFilesystem::Mount => self.target.directory.join(&self.name),
            MeasuredFilesystem::Filesystem => self.target.store.join(&self.name),
        }
    }

    /// Whether the store's filesystem accepts O_DIRECT. tmpfs before Linux 6.6 does not.
    pub(super) fn store_filesystem_accepts_o_direct(&self) -> bool {
        let path = self.directory(MeasuredFilesystem::Filesystem).join("probe");
        let opened = File::options().write(true).create_new(true).custom_flags(libc::O_DIRECT).open(path);
        !opened.is_err_and(|e| e.raw_os_error() == Some(libc::EINVAL))
    }

    /// Drops these synced values from the page cache, and nothing else.
    pub(super) fn drop_from_page_cache(&self, side: MeasuredFilesystem, paths: &[PathBuf]) -> Result<()> {
        if side == MeasuredFilesystem::Filesystem {
            return paths.iter().try_for_each(|path| drop_pages(path));
        }
        let status = self.target.status()?;
        let (entry, top) = match status.tenants.as_slice() {
            // The status lists one tenant only in a `--tenant` mount or a tenant's directory. The root lists at least two.
            [only] => (Some(only), self.target.directory.clone()),
            all => (all.iter().find(|tenant| tenant.name == self.name), self.directory(side)),
        };
        let entry =
            entry.ok_or_else(|| Error::new(Kind::NotFound, format!("{} was deleted", top.display())))?;
        let tenant = Tenant::new(entry.name.as_bytes())?;
        // The epoch in the status can be higher than the number of the tenant's directory.
        let epoch = crate::cli::path::tenant_epoch_on_disk(&self.target.store, &tenant)?;
        let shards = crate::cli::path::read_shard_layout(&self.target.store)?;
        for path in paths {
            if status.passthrough != Some(true) {
                drop_pages(path)?;
            }
            // fadvise on a file of the mount does not reach its record's page cache, so drop those pages directly.
            let key = path.strip_prefix(&top).unwrap_or(path).as_os_str().as_bytes();
            let record = shards.canonical_path(&tenant, epoch, Digest::of(&tenant, key, RecordKind::File));
            drop_pages(&self.target.store.join(record))?;
        }
        Ok(())
    }
}

fn drop_pages(path: &Path) -> Result<()> {
    let file = File::open(path).map_err(os_error_mapper("open", path))?;
    rustix::fs::fadvise(file, 0, None, Advice::DontNeed)
        .map_err(os_error_mapper("drop the cached pages of", path))
}

/// Deletes the scratch directories of this benchmark, and those that earlier benchmarks have left.
pub(super) fn delete_all_scratch_dirs(target: &MeasuredMount) -> Result<()> {
    for plain in entries(&target.store)? {
        let name = plain.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.strip_prefix(SCRATCH_DIR_PREFIX).is_none_or(|id| Uuid::try_parse(id).is_err()) {
            continue;
        }
        // Fail if the mount has gone: the directory in the store must then stay, so that the next run can clean up.
        target.status()?;
        if !delete(&target.directory.join(name))? {
            // A killed benchmark may have run in another directory of the mount, so look in the root and in each tenant.
            for parent in entries(&target.mountpoint)?.iter().chain([&target.mountpoint]) {
                if parent.join(name).is_dir() {
                    delete(&parent.join(name))?;
                }
            }
        }
        delete(&plain)?;
    }
    Ok(())
}

/// Deletes these values with their directories below `directory`.
///
/// It does not list `directory`, which a tenant's owner could have replaced by a link.
pub(super) fn delete_values(directory: &Path, paths: &[PathBuf]) -> Result<()> {
    let tops: BTreeSet<_> =
        paths.iter().filter_map(|path| path.strip_prefix(directory).ok()?.iter().next()).collect();
    tops.iter().try_for_each(|top| delete(&directory.join(top)).map(drop))
}

/// Deletes a file or a tree. Returns whether it existed.
fn delete(path: &Path) -> Result<bool> {
    let deleted = match path.symlink_metadata() {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(false),
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        _ => fs::remove_file(path),
    };
    deleted.map(|()| true).map_err(os_error_mapper("delete", path))
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let listed = fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    listed.map_err(os_error_mapper("list", directory))
}
