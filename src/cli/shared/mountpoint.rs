//! Prepares the paths of a mount: makes them canonical, refuses unsuitable ones, and clears away dead mounts.
//!
//! If an earlier daemon is still closing the store, the command waits until that makes no progress for 10 s.
//!
//! # mount (docs/reference/cli.md)
//!
//! STORE must be one directory on a writable disk, and is refused if it has files but is not a store.
//! MOUNTPOINT must not be a store or lie inside one.
//! The tenant of `--tenant` is created if it does not exist.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use rustix::io::Errno;
use rustix::mount::UnmountFlags;

use super::patience::{DAEMON_ANSWER_TIMEOUT, HelperProcessTask, run_task_in_helper_process};
use crate::channels::lock_file::is_store_unlocked;
use crate::cli::os_error_mapper;
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::os::{device, fusermount, mountinfo};
use crate::printable::shell_word;
use crate::supervision::place::MountPaths;

/// The most dead mounts that are cleared off one directory. It only bounds a loop, since nobody stacks so many.
const MAX_STACKED_DEAD_MOUNTS: usize = 64;

/// Checks that `store` can be mounted at `mountpoint`, and resolves both. A dead fencefs mount there will be replaced.
pub(in crate::cli) fn prepare(store: &Path, mountpoint: &Path) -> Result<MountPaths> {
    let what = format!("cannot mount at {}", mountpoint.display());
    let mountpoint = resolve(mountpoint)?;
    let replaced = find_dead_mount_to_replace(&mountpoint)?;
    if replaced.is_none() {
        require_directory(&what, &mountpoint)?;
    }
    let store = resolve_possibly_missing(store)?;
    refuse_path_list_or_url(&store)?;
    refuse_a_device(&store)?;
    if let Some(mount) = mountinfo::fencefs_at(&mountpoint)?.filter(|_| replaced.is_none()) {
        let why = if mount.source == store {
            format!(
                "{} is mounted there already (`fencefs quota` changes its size; for other options use `systemctl reload` under systemd, else \
                 `fencefs reload`, or unmount first)",
                store.display()
            )
        } else {
            format!("the store {} is mounted there (unmount it first)", mount.source.display())
        };
        return Err(Error::new(Kind::Exists, format!("{what}: {why}")));
    }
    refuse_nesting(&what, &store, &mountpoint)?;
    refuse_mountpoint_in_store(&what, &mountpoint)?;
    Ok(MountPaths { store, mountpoint, replaced })
}

/// Refuses `/d1:/d2`, `/d1,/d2` and `s3://bucket`, which would otherwise become oddly named directories.
fn refuse_path_list_or_url(store: &Path) -> Result<()> {
    let is_separated = |dir: &Path| matches!(dir.as_os_str().as_encoded_bytes().last(), Some(b':' | b','));
    if !store.ancestors().skip(1).any(|dir| is_separated(dir) && !dir.exists()) {
        return Ok(());
    }
    let why = "a store is one directory on a local disk, not a list or a URL (join several drives with RAID 0, or mount a store on each)";
    Err(Error::new(Kind::Invalid, format!("cannot create the store {}: {why}", store.display())))
}

/// Refuses a block device such as `/dev/nvme0n1` as the store. Users of mount(8) may expect to name one.
fn refuse_a_device(store: &Path) -> Result<()> {
    if !fs::metadata(store).is_ok_and(|meta| meta.file_type().is_block_device()) {
        return Ok(());
    }
    let why = "it is a device, and a store is a directory (make a filesystem on it, mount that, and name a directory there)";
    Err(Error::new(Kind::NotDirectory, format!("cannot create the store {}: {why}", store.display())))
}

fn require_directory(what: &str, mountpoint: &Path) -> Result<()> {
    let (kind, why) = match fs::metadata(mountpoint) {
        Ok(meta) if meta.is_dir() => return Ok(()),
        Ok(_) => (Kind::NotDirectory, "it is not a directory"),
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(Error::os(what.to_owned(), e)),
        Err(_) => (Kind::NotFound, "no such directory (make it first, or add --make-mountpoint)"),
    };
    Err(Error::new(kind, format!("{what}: {why}")))
}

/// Refuses a mountpoint that is a store or lies inside one. The user has probably swapped the two arguments.
fn refuse_mountpoint_in_store(what: &str, mountpoint: &Path) -> Result<()> {
    let Some(store) = mountpoint.ancestors().find(|dir| is_store(dir)) else { return Ok(()) };
    let why = if store == mountpoint {
        "it is a store itself".to_owned()
    } else {
        format!("it is in the store {}", store.display())
    };
    Err(Error::new(Kind::Invalid, format!("{what}: {why} (fencefs mount STORE MOUNTPOINT, in this order)")))
}

/// Refuses a path that is given as a store, but is a fencefs mount or lies inside one.
pub(in crate::cli) fn refuse_store_in_fencefs_mount(store: &Path) -> Result<()> {
    let mounts = mountinfo::read()?;
    // Only the innermost mount counts, since a disk may be mounted inside a fencefs mount.
    let around = mountinfo::containing(&mounts, store);
    let Some(mount) = around.filter(|m| m.is_fencefs()) else { return Ok(()) };
    let there = shell_word(&mount.mountpoint);
    let source = mount.source.display();
    let cure = format!("run fencefs umount {there}, and give the store itself");
    Err(Error::new(Kind::Invalid, format!("{} is inside the mount of {source} ({cure})", store.display())))
}

/// Whether a directory has a store's superblock and lock file.
pub(in crate::cli) fn is_store(dir: &Path) -> bool {
    [layout::SUPERBLOCK, layout::LOCK].iter().all(|name| dir.join(name).is_file())
}

fn refuse_nesting(what: &str, store: &Path, mountpoint: &Path) -> Result<()> {
    let why = if store == mountpoint {
        "the mountpoint is the store itself (use another directory)"
    } else if mountpoint.starts_with(store) {
        "the mountpoint is inside the store (use a directory outside it)"
    } else if store.starts_with(mountpoint) {
        "the store is inside the mountpoint, which would hide it (use a directory outside it)"
    } else {
        return Ok(());
    };
    Err(Error::new(Kind::Invalid, format!("{what}: {why}")))
}

/// The canonical path of a mountpoint. It works for a dead mount too, by resolving only the parent directory.
pub(in crate::cli) fn resolve(mountpoint: &Path) -> Result<PathBuf> {
    let failed = os_error_mapper("find", mountpoint);
    if let Ok(path) = fs::canonicalize(mountpoint) {
        return Ok(path);
    }
    let absolute = std::path::absolute(mountpoint).map_err(failed)?;
    match (absolute.parent(), absolute.file_name()) {
        (Some(parent), Some(name)) => Ok(fs::canonicalize(parent).map_err(failed)?.join(name)),
        _ => Ok(absolute),
    }
}

/// The canonical path of something that need not exist: its nearest existing ancestor, then what is missing.
pub(in crate::cli) fn resolve_possibly_missing(path: &Path) -> Result<PathBuf> {
    let failed = os_error_mapper("find the store", path);
    let absolute = std::path::absolute(path).map_err(failed)?;
    for ancestor in absolute.ancestors() {
        match fs::canonicalize(ancestor) {
            Ok(found) => {
                let missing = absolute.strip_prefix(ancestor).expect("an ancestor is a prefix");
                if missing.components().any(|c| c == std::path::Component::ParentDir) {
                    return Err(failed(io::Error::from(io::ErrorKind::NotFound)));
                }
                // Joining an empty path would add a trailing slash, and callers compare this path.
                return Ok(if missing.as_os_str().is_empty() { found } else { found.join(missing) });
            }
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            // Skip an ancestor on a dead drive. Whoever uses the path reports that error.
            Err(e) if e.raw_os_error() == Some(libc::EIO) => {}
            Err(e) => return Err(failed(e)),
        }
    }
    Ok(absolute)
}

/// Whether the mount at `mountpoint` has lost its daemon. The probe bypasses the kernel's cache, which outlives a daemon.
///
/// # Errors
/// [`Kind::NoAnswer`] where the daemon lives and does not answer.
pub(in crate::cli) fn is_dead(mountpoint: &Path) -> Result<bool> {
    if mountinfo::read_topmost_at(mountpoint)?.is_none() {
        return Ok(false);
    }
    match run_task_in_helper_process::<()>(HelperProcessTask::Look, mountpoint, DAEMON_ANSWER_TIMEOUT) {
        Err(e) if e.kind() == Kind::NoAnswer && abort_connection_if_store_unlocked(mountpoint)? => Ok(true),
        answer => {
            Ok(answer?.is_err_and(|e| matches!(e.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED))))
        }
    }
}

/// Aborts the connection of an unanswering mount if its store is not locked, and returns whether it did. The kernel keeps
/// such a connection alive if the daemon and its guard were both killed while programs waited for the mount.
fn abort_connection_if_store_unlocked(mountpoint: &Path) -> Result<bool> {
    let Some(mount) = mountinfo::fencefs_at(mountpoint)? else { return Ok(false) };
    if is_store_unlocked(&mount.source)? != Some(true) {
        return Ok(false);
    }
    let aborted = device::abort_file(mount.device.1)?.write_all(b"1");
    aborted.map_err(os_error_mapper("abort the dead mount at", mountpoint))?;
    Ok(true)
}

/// The connection number of the dead fencefs mount at `mountpoint`, if there is one. Of a stack of dead mounts, all but the
/// lowest are detached. A dead mount of another type is refused.
fn find_dead_mount_to_replace(mountpoint: &Path) -> Result<Option<u32>> {
    let busy = |why: &str| Error::new(Kind::Busy, format!("cannot mount at {}: {why}", mountpoint.display()));
    for _ in 0..MAX_STACKED_DEAD_MOUNTS {
        if !is_dead(mountpoint)? {
            return Ok(None);
        }
        let mounts = mountinfo::read()?;
        let Some(dead) = mountinfo::topmost(&mounts, mountpoint) else { return Ok(None) };
        if !dead.is_fencefs() {
            return Err(busy(&format!("a dead mount of type {} is there (unmount it first)", dead.fstype)));
        }
        if !mounts.iter().any(|below| below.is_fencefs() && dead.covers(below)) {
            return Ok(Some(dead.device.1));
        }
        dead.detach()?;
    }
    Err(busy("each time a dead mount is removed there, another appears"))
}

/// Unmounts `mountpoint`, or fails with [`Kind::Busy`] if it is in use. Users other than root go through fusermount.
pub(in crate::cli) fn unmount(mountpoint: &Path) -> Result<()> {
    let what = || format!("cannot unmount {}", mountpoint.display());
    match rustix::mount::unmount(mountpoint, UnmountFlags::NOFOLLOW) {
        Ok(()) => Ok(()),
        Err(Errno::BUSY) => Err(Error::new(Kind::Busy, format!("{}: busy", what()))),
        Err(Errno::PERM) => fusermount::unmount(mountpoint),
        Err(e) => Err(Error::os(what(), e)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::assert_refused;

    #[test]
    fn nesting_is_refused_with_a_reason() {
        let dir = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(dir.path()).unwrap();
        let store = root.join("store");
        let mountpoint = root.join("m");
        fs::create_dir_all(store.join("inside")).unwrap();
        fs::create_dir(&mountpoint).unwrap();
        let refusal = |s: &Path, m: &Path| prepare(s, m).unwrap_err().to_string();
        assert!(refusal(&store, &store).contains("itself"));
        assert!(refusal(&store, &store.join("inside")).contains("inside the store"));
        assert!(refusal(&mountpoint.join("new/store"), &mountpoint).contains("store is inside"));
        assert!(refusal(&store, &root.join("missing")).contains("--make-mountpoint"));
        for list in ["d1:/srv/d2", "d1,/srv/d2", "s3://bucket"] {
            assert!(refusal(&root.join(list), &mountpoint).contains("one directory"), "{list}");
        }
        let device = root.join("nvme0n1");
        let kind = rustix::fs::FileType::BlockDevice;
        // Only root can create the block device file. No driver is behind it, and it is never opened.
        if rustix::fs::mknodat(rustix::fs::CWD, &device, kind, rustix::fs::Mode::empty(), 0).is_ok() {
            assert!(refusal(&device, &mountpoint).contains("make a filesystem on it"));
        }
        fs::create_dir(root.join("odd:")).unwrap();
        prepare(&root.join("odd:/store"), &mountpoint).unwrap();
        assert!(refusal(&store, &root.join("missing/deep")).contains("cannot find"));
        fs::write(root.join("file"), "").unwrap();
        assert!(refusal(&store, &root.join("file")).contains("not a directory"));
        assert_eq!(prepare(&root.join("new"), &mountpoint).unwrap().store, root.join("new"));
        assert_eq!(prepare(&root.join("m2"), &mountpoint).unwrap().mountpoint, mountpoint);
        for name in [layout::SUPERBLOCK, layout::LOCK] {
            fs::write(store.join(name), "").unwrap();
        }
        assert!(
            refusal(&root.join("new"), &store).contains("a store itself (fencefs mount STORE MOUNTPOINT")
        );
        assert!(refusal(&root.join("new"), &store.join("inside")).contains("it is in the store"));
    }

    #[test]
    fn links_cannot_hide_nesting() {
        let dir = tempfile::tempdir().unwrap();
        let root = fs::canonicalize(dir.path()).unwrap();
        fs::create_dir(root.join("store")).unwrap();
        fs::create_dir(root.join("store/m")).unwrap();
        std::os::unix::fs::symlink("store/m", root.join("link")).unwrap();
        assert_refused(prepare(&root.join("store"), &root.join("link")), "inside the store");
        assert_eq!(resolve_possibly_missing(&root.join("link/a/b")).unwrap(), root.join("store/m/a/b"));
        assert_refused(resolve_possibly_missing(&root.join("none/../store")), "cannot find the store");
    }
}
