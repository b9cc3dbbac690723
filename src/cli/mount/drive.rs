//! Checks the drive of a store: `--require-drive` keeps the store off the disk below its mountpoint.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::cli::shared::mountpoint;
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo;

/// The size that a missing drive is taken to have. It is so large that any tenant's reserved space fits.
pub(super) const MISSING_DRIVE_NOMINAL_BYTES: u64 = 1 << 50;

/// Refuses unless a filesystem is mounted at `drive`, and `store` is below it.
pub(super) fn require_store_on_mounted_drive(drive: &Path, store: &Path) -> Result<()> {
    // Opening the directory triggers an automount.
    drop(std::fs::read_dir(drive));
    let mounts = mountinfo::read()?;
    let given = drive.display();
    let is_mounted = |dir: &_| mountinfo::topmost(&mounts, dir).is_some_and(|mount| mount.fstype != "autofs");
    let Some(drive) = drive.canonicalize().ok().filter(|dir| is_mounted(dir.as_path())) else {
        let why = format!("no drive is mounted at {given}, which --require-drive names (mount it first)");
        return Err(Error::new(Kind::NotFound, why));
    };
    require_store_below_drive(&drive, store)
}

/// Refuses a store that is not below `drive`, whether or not that is mounted.
pub(super) fn require_store_below_drive(drive: &Path, store: &Path) -> Result<()> {
    if mountpoint::resolve_possibly_missing(store)?.starts_with(mountpoint::resolve_possibly_missing(drive)?)
    {
        return Ok(());
    }
    let why = format!("the store is not on the drive {}, which --require-drive names", drive.display());
    Err(Error::new(Kind::Invalid, why))
}

/// Refuses a `drive` that is only a bind mount of the root filesystem.
pub(super) fn refuse_bind_mount(drive: &Path) -> Result<()> {
    let drive = mountpoint::resolve(drive)?;
    let device = |dir: &Path| dir.metadata().ok().map(|meta| meta.dev());
    let is_on_root = |dir: &Path| device(dir) == device(Path::new("/"));
    if !(is_on_root(&drive) && drive.parent().is_some_and(is_on_root)) {
        return Ok(());
    }
    let why = format!(
        "no drive is mounted at {}, which --require-drive names, only a bind mount of the root filesystem (mount the \
         drive first, or name its own mountpoint)",
        drive.display()
    );
    Err(Error::new(Kind::NotFound, why))
}
