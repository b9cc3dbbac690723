//! `--require-drive`: keeps a store off the disk below its drive's mountpoint.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::cli::shared::mountpoint;
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo;

/// Refuses unless a filesystem is mounted at `drive`, and `store` is below it.
pub(super) fn require(drive: &Path, store: &Path) -> Result<()> {
    let refused =
        |kind, why: String| Err(Error::new(kind, format!("cannot mount {}: {why}", store.display())));
    // Opening the directory triggers an automount.
    drop(std::fs::read_dir(drive));
    let (mounts, given) = (mountinfo::read()?, drive.display());
    let is_mounted = |dir: &_| mountinfo::topmost(&mounts, dir).is_some_and(|mount| mount.fstype != "autofs");
    let Some(drive) = drive.canonicalize().ok().filter(|dir| is_mounted(dir.as_path())) else {
        let why = format!("no drive is mounted at {given}, which --require-drive names (mount it first)");
        return refused(Kind::NotFound, why);
    };
    if !mountpoint::resolve_new(store)?.starts_with(drive) {
        return refused(
            Kind::Invalid,
            format!("the store is not on the drive {given}, which --require-drive names"),
        );
    }
    Ok(())
}

/// Refuses a `drive` that is only a bind mount of the filesystem above it.
pub(super) fn refuse_bind_mount(drive: &Path, store: &Path) -> Result<()> {
    let drive = mountpoint::resolve(drive)?;
    let device = |dir: &Path| dir.metadata().ok().map(|meta| meta.dev());
    let Some(parent) = drive.parent().filter(|parent| device(parent) == device(&drive)) else {
        return Ok(());
    };
    let (store, drive, parent) = (store.display(), drive.display(), parent.display());
    let why = format!(
        "cannot mount {store}: no drive is mounted at {drive}, which --require-drive names, only a bind mount of the \
         filesystem of {parent} (mount the drive first, or name its own mountpoint)"
    );
    Err(Error::new(Kind::NotFound, why))
}
