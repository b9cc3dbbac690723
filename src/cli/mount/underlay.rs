//! The directories that a mount relies on: the one that it covers, and the store's parent.
//!
//! Their content shows if a drive or a mount was absent. Engines make their directories before each put, so while the mount
//! is away they write into the covered directory, where no quota or removal reaches their values.

use std::io::ErrorKind;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Dir, Mode, OFlags};
use rustix::mount::OpenTreeFlags;

use crate::cli::{os_error_mapper, print_to_stderr};
use crate::error::Result;
use crate::os::mountinfo;
use crate::supervision::place::MountPaths;

/// A command's changes to the mountpoint. Dropping it without [`UndoableMountpointChanges::commit`] leaves the mountpoint
/// as it was.
#[derive(Default)]
pub(super) struct UndoableMountpointChanges {
    /// The directories that were made, innermost first.
    made: Vec<PathBuf>,
    to_seal: Option<(PathBuf, std::io::Result<OwnedFd>)>,
}

impl UndoableMountpointChanges {
    /// Makes the mountpoint and its parents where they are missing.
    pub(super) fn create_missing_dirs(&mut self, mountpoint: &Path) -> Result<()> {
        let is_missing = |dir: &&Path| dir.symlink_metadata().is_err_and(|e| e.kind() == ErrorKind::NotFound);
        // Keep absolute paths, since the daemon changes its directory.
        self.made.extend(mountpoint.ancestors().take_while(is_missing).flat_map(std::path::absolute));
        let failed = os_error_mapper("make the mountpoint", mountpoint);
        // A dead mount at the mountpoint fails with ENOTCONN, so it does not count as missing.
        if is_missing(&mountpoint) { std::fs::create_dir_all(mountpoint).map_err(failed) } else { Ok(()) }
    }

    /// Warns of files that the mount hides. With `seal`, `commit` will make the covered directory immutable.
    pub(super) fn inspect_covered_directory(&mut self, place: &MountPaths, seal: bool) {
        let at = place.mountpoint.display();
        let covered = open_dir_under_mount(&place.mountpoint);
        if covered.as_ref().is_ok_and(has_entries) {
            let unseal = if seal { " run chattr -i on it," } else { "" };
            print_to_stderr(&format!(
                "warning: the mountpoint {at} is not empty: the mount hides what is there, and no quota or removal reaches it \
                 (unmount,{unseal} and delete what was written while the mount was away)"
            ));
        }
        self.to_seal = seal.then(|| (place.mountpoint.clone(), covered));
    }

    /// Keeps the created mountpoint, and makes the directory under the mount immutable if asked. Call it once mounted.
    pub(super) fn commit(&mut self) {
        self.made.clear();
        if let Some((mountpoint, covered)) = self.to_seal.take()
            && let Err(e) = covered.and_then(|dir| crate::os::set_immutable(&dir, true))
        {
            print_to_stderr(&format!(
                "warning: cannot seal the mountpoint {}: {e}; programs can write there while the mount is away \
                 (sealing needs root, and a filesystem that supports chattr +i)",
                mountpoint.display()
            ));
        }
    }
}

impl Drop for UndoableMountpointChanges {
    fn drop(&mut self) {
        // A directory that another program has filled or mounted on stays.
        self.made.iter().for_each(|dir| drop(std::fs::remove_dir(dir)));
    }
}

/// Warns of the directories above the store that its daemon is about to create.
pub(super) fn warn_of_missing_parents(store: &Path) {
    let is_missing = |dir: &&Path| matches!(dir.try_exists(), Ok(false));
    if let Some(first) = store.ancestors().skip(1).take_while(is_missing).last() {
        print_to_stderr(&format!(
            "warning: {} does not exist, and is created for the store {} (is its drive mounted, and the path right?)",
            first.display(),
            store.display()
        ));
    }
}

/// Opens the directory that the mount will cover, also if an earlier fencefs mount covers it now.
fn open_dir_under_mount(mountpoint: &Path) -> std::io::Result<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let is_covered = mountinfo::fencefs_at(mountpoint).map_err(std::io::Error::other)?.is_some();
    match mountpoint.parent().zip(mountpoint.file_name()).filter(|_| is_covered) {
        Some((parent, name)) => {
            // A clone without AT_RECURSIVE has none of the mounts below the parent.
            let clone = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
            let parent = rustix::mount::open_tree(CWD, parent, clone)?;
            Ok(rustix::fs::openat(&parent, name, flags, Mode::empty())?)
        }
        None => Ok(rustix::fs::open(mountpoint, flags, Mode::empty())?),
    }
}

fn has_entries(dir: &OwnedFd) -> bool {
    let mut entries = Dir::read_from(dir).into_iter().flatten().map_while(Result::ok);
    entries.any(|entry| !matches!(entry.file_name().to_bytes(), b"." | b".."))
}
