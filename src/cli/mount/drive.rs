//! `--require-drive`: keeps a store off the disk below its drive's mountpoint.

use std::path::Path;

use crate::cli::{mountinfo, mountpoint};
use crate::error::{Error, Kind, Result};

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
