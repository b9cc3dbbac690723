//! `fencefs-csi prepare-node` and `erase-node`: what an administrator would otherwise do by hand on each node.
//!
//! Both enter the mount namespace of process 1, so their container needs privileges and the node's /proc. Both can be repeated.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::IFlags;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tonic::Status;

use crate::devices::{self, Device};
use crate::error::{Result, os_error};
use crate::mount_table::MountTable;

/// The names that the DaemonSet uses in the node's directory, and the file that a daemon locks in its store.
const STORE_DIR_NAME: &str = "store";
const MOUNTPOINT_DIR_NAME: &str = "mnt";
const DRIVE_DIR_NAME: &str = "drive";
const STORE_LOCK_FILE_NAME: &str = "lock";
const DAEMON_EXIT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Succeeds once a drive is mounted at `directory`. With `devices`, it mounts them there, and formats them if they are blank.
///
/// The fencefs mountpoint would vanish with the drive, so it may be in `mount_parent`. The drive is bound there too.
pub(crate) fn ensure_drive_mounted_and_bound(
    directory: &Path,
    devices: &[PathBuf],
    mount_parent: Option<&Path>,
) -> Result<()> {
    enter_node_mount_namespace()?;
    let _lock = mount_parent.map(lock_mount_parent).transpose()?;
    let prepared = ensure_mounted(directory, devices);
    let Some(bound) = mount_parent.map(|parent| parent.join(DRIVE_DIR_NAME)) else { return prepared };
    let failed = |e| os_error(format!("cannot mount the drive at {}", bound.display()), e);
    // A drive that was unmounted or replaced must not stay in use here.
    let drive = device_mounted_at(directory)?;
    let earlier = device_mounted_at(&bound)?;
    if earlier.is_none() || earlier != drive {
        unbind(&bound).map_err(failed)?;
        prepared?;
        fs::create_dir_all(&bound).map_err(failed)?;
        return rustix::mount::mount_bind(directory, &bound).map_err(|e| failed(e.into()));
    }
    prepared
}

/// Locks `mount_parent`, because the daemon's pod and the driver's both prepare the drive, and only one may format it.
fn lock_mount_parent(mount_parent: &Path) -> Result<File> {
    let failed = |e| os_error(format!("cannot lock {}", mount_parent.display()), e);
    fs::create_dir_all(mount_parent).map_err(failed)?;
    let directory = File::open(mount_parent).map_err(failed)?;
    directory.lock().map_err(failed)?;
    Ok(directory)
}

/// Unmounts what is at `bound`, if anything is.
fn unbind(bound: &Path) -> io::Result<()> {
    match rustix::mount::unmount(bound, UnmountFlags::DETACH) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

fn ensure_mounted(directory: &Path, devices: &[PathBuf]) -> Result<()> {
    let at = directory.display();
    let devices = Device::from_distinct_paths(devices)?;
    let refused = |why: String| Err(Status::failed_precondition(why));
    let mounted = device_mounted_at(directory)?;
    if devices.is_empty() {
        return match mounted {
            Some(device) if device != device_of(Path::new("/"))? => Ok(()),
            _ => refused(format!(
                "no drive is mounted at {at} on this node: mount it, or correct the chart's drive.path"
            )),
        };
    }
    if mounted.is_some()
        && mounted == devices::sole_device_or_running_array(&devices).map(|device| device.number)
    {
        return Ok(());
    }
    let failed = |e| os_error(format!("cannot mount the drive at {at}"), e);
    fs::create_dir_all(directory).map_err(failed)?;
    if mounted.is_some() || !names_in(directory).map_err(failed)?.is_empty() {
        return refused(format!(
            "{at} already holds files or another drive, which drive.devices would hide: erase the earlier installation, or change drive.path"
        ));
    }
    mount(&devices::ensure_filesystem(&devices)?, directory).map_err(failed)
}

fn mount(device: &Device, directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    rustix::mount::mount(&device.path, directory, "ext4", MountFlags::NOATIME, None)?;
    log::info!("mounted {} at {}", device.path.display(), directory.display());
    Ok(())
}

/// Deletes the store and its mountpoint after the daemon's exit, and then wipes `devices` unless they hold other files.
pub(crate) fn erase(directory: &Path, devices: &[PathBuf], mount_parent: Option<&Path>) -> Result<()> {
    enter_node_mount_namespace()?;
    let at = directory.display();
    let devices = Device::from_distinct_paths(devices)?;
    let failed = |e| os_error(format!("cannot erase the store in {at}"), e);
    // After a restart of the node the drive is not mounted. Mount it, since it may hold files besides the store.
    if device_mounted_at(directory)?.is_none()
        && let Some(device) = devices::find_filesystem(&devices)?
    {
        mount(&device, directory).map_err(failed)?;
    }
    let store = directory.join(STORE_DIR_NAME);
    let mountpoint = mount_parent.unwrap_or(directory).join(MOUNTPOINT_DIR_NAME);
    if devices.is_empty() {
        require_drive_mounted(directory, mount_parent.is_some())?;
    }
    let lock = wait_for_daemon_exit_and_lock(&store, &mountpoint).map_err(failed)?;
    delete_store(&store).and_then(|()| delete_mountpoint(&mountpoint)).map_err(failed)?;
    drop(lock);
    mount_parent.map_or(Ok(()), delete_mount_parent).map_err(failed)?;
    let mounted = device_mounted_at(directory)?;
    if mounted.is_some()
        && mounted == devices::sole_device_or_running_array(&devices).map(|device| device.number)
    {
        if let Some(name) = names_in(directory).map_err(failed)?.iter().find(|name| *name != "lost+found") {
            return Err(Status::failed_precondition(format!(
                "the drive at {at} stays, since it also holds {name:?}"
            )));
        }
        rustix::mount::unmount(directory, UnmountFlags::empty()).map_err(|e| failed(e.into()))?;
    }
    // Removing the directory also ends the copies of its mount in other containers, which keep a device busy.
    if let Err(e) = fs::remove_dir(directory) {
        log::debug!("{at} stays: {e}");
    }
    devices::wipe(&devices)?;
    log::info!("no store is left in {at}");
    Ok(())
}

/// Fails if the store may be on a drive that is not mounted. `has_own_drive` says that a drive should be mounted at
/// `directory`. Otherwise only the node's fstab can tell.
pub(crate) fn require_drive_mounted(directory: &Path, has_own_drive: bool) -> Result<()> {
    let fstab = fs::read_to_string("/etc/fstab").unwrap_or_default();
    let mut expected = Vec::new();
    if has_own_drive {
        expected.push(directory);
    } else if !directory.join(STORE_DIR_NAME).exists() {
        let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
        let mountpoints = entries.filter_map(|line| line.split_whitespace().nth(1)).map(Path::new);
        expected.extend(mountpoints.filter(|at| at.parent().is_some() && directory.starts_with(at)));
    }
    for mountpoint in expected {
        if device_mounted_at(mountpoint)?.is_none() {
            return Err(Status::failed_precondition(format!(
                "no drive is mounted at {}, so its store cannot be erased: mount the drive, or take this node \
                 out of the chart's nodeSelector and remove its label csi.fencefs/node if the drive is gone for good",
                mountpoint.display()
            )));
        }
    }
    Ok(())
}

/// Whether `directory` has a store, or the rest of one that is being deleted.
pub(crate) fn has_store(directory: &Path) -> Result<bool> {
    let lock = directory.join(STORE_DIR_NAME).join(STORE_LOCK_FILE_NAME);
    lock.try_exists().map_err(|e| os_error(format!("cannot look for {}", lock.display()), e))
}

pub(crate) fn enter_node_mount_namespace() -> Result<()> {
    File::open("/proc/1/ns/mnt")
        .and_then(|node| Ok(move_into_link_name_space(node.as_fd(), Some(LinkNameSpaceType::Mount))?))
        .map_err(|e| {
            os_error("cannot enter the node's mount namespace, which needs a privileged container", e)
        })
}

fn device_of(path: &Path) -> Result<u64> {
    Ok(fs::metadata(path).map_err(|e| os_error(format!("cannot read {}", path.display()), e))?.dev())
}

/// The device that is mounted at this very directory.
fn device_mounted_at(directory: &Path) -> Result<Option<u64>> {
    let Ok(directory) = directory.canonicalize() else { return Ok(None) };
    MountTable::read()?.at(&directory).map(|_| device_of(&directory)).transpose()
}

/// The names in a directory. The list is empty if the directory does not exist.
fn names_in(directory: &Path) -> io::Result<Vec<std::ffi::OsString>> {
    let entries = none_if_not_found(fs::read_dir(directory))?;
    entries.into_iter().flatten().map(|entry| Ok(entry?.file_name())).collect()
}

pub(crate) fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// Waits until nothing serves the store, and returns its lock. A mount that a killed daemon has left is removed.
fn wait_for_daemon_exit_and_lock(store: &Path, mountpoint: &Path) -> io::Result<Option<File>> {
    const FUSE_MAGIC: rustix::fs::FsWord = 0x6573_5546;
    log::info!("waiting until no daemon serves {}", store.display());
    loop {
        match rustix::fs::statfs(mountpoint) {
            Err(Errno::NOTCONN | Errno::CONNABORTED) => {
                rustix::mount::unmount(mountpoint, UnmountFlags::DETACH)?
            }
            Ok(found) if found.f_type == FUSE_MAGIC => std::thread::sleep(DAEMON_EXIT_POLL_INTERVAL),
            _ => break,
        }
    }
    let lock = none_if_not_found(File::open(store.join(STORE_LOCK_FILE_NAME)))?;
    lock.as_ref().map(File::lock).transpose()?;
    Ok(lock)
}

/// Deletes a store. Its lock file shows that the directory is a store, so that file is deleted last.
fn delete_store(store: &Path) -> io::Result<()> {
    let mut names = names_in(store)?;
    names.sort_by_key(|name| name == STORE_LOCK_FILE_NAME);
    if names.last().is_some_and(|last| last != STORE_LOCK_FILE_NAME) {
        return Err(io::Error::other(format!("{} is not a fencefs store", store.display())));
    }
    for path in names.iter().map(|name| store.join(name)) {
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?;
    }
    none_if_not_found(fs::remove_dir(store)).map(drop)
}

/// Unmounts the drive's bind mount in `parent`, and deletes `parent` unless it holds other files.
fn delete_mount_parent(parent: &Path) -> io::Result<()> {
    let bound = parent.join(DRIVE_DIR_NAME);
    unbind(&bound)?;
    none_if_not_found(fs::remove_dir(bound))?;
    if let Err(e) = fs::remove_dir(parent) {
        log::debug!("{} stays: {e}", parent.display());
    }
    Ok(())
}

fn delete_mountpoint(mountpoint: &Path) -> io::Result<()> {
    let Some(directory) = none_if_not_found(File::open(mountpoint))? else { return Ok(()) };
    // The daemon has made the mountpoint immutable, if its filesystem has that flag.
    if let Ok(flags) = rustix::fs::ioctl_getflags(&directory) {
        rustix::fs::ioctl_setflags(&directory, flags - IFlags::IMMUTABLE)?;
    }
    fs::remove_dir(mountpoint)
}
