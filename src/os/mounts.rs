//! Making, placing and detaching a FUSE mount with the kernel's mount API, and finding the connection behind one.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::mount::{
    FsMountFlags, FsOpenFlags, FsPickFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_reconfigure, fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, fspick, move_mount,
    unmount,
};

use crate::config::MountSettings;
use crate::error::{Error, Kind, Result};

/// `MOVE_MOUNT_BENEATH`, of Linux 6.5.
const MOVE_MOUNT_BENEATH: MoveMountFlags = MoveMountFlags::from_bits_retain(0x200);
/// The options that the kernel applies to the superblock, rather than to one mount of it.
const SUPERBLOCK_OPTIONS: [&str; 3] = ["ro", "sync", "dirsync"];

/// Creates a FUSE mount for the connection `device` that is not attached to any mountpoint yet.
pub(crate) fn create_detached_mount(
    device: &OwnedFd,
    store: &Path,
    settings: &MountSettings,
) -> rustix::io::Result<OwnedFd> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let set = |key: &str, value: &str| fsconfig_set_string(context.as_fd(), key, value);
    fsconfig_set_string(context.as_fd(), "source", store)?;
    set("subtype", "fencefs")?;
    set("fd", &device.as_raw_fd().to_string())?;
    set("rootmode", "40000")?;
    set("user_id", &rustix::process::getuid().as_raw().to_string())?;
    set("group_id", &rustix::process::getgid().as_raw().to_string())?;
    if !settings.only_root_sees_it() {
        fsconfig_set_flag(context.as_fd(), "default_permissions")?;
    }
    if settings.allow_other {
        fsconfig_set_flag(context.as_fd(), "allow_other")?;
    }
    let has = |option: &str| settings.kernel_options.iter().any(|o| o == option);
    for option in SUPERBLOCK_OPTIONS.into_iter().filter(|option| has(option)) {
        fsconfig_set_flag(context.as_fd(), option)?;
    }
    fsconfig_create(context.as_fd())?;
    let mut attributes = MountAttrFlags::MOUNT_ATTR_NODEV;
    attributes.set(MountAttrFlags::MOUNT_ATTR_NOSUID, !has("suid"));
    attributes.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, has("noexec"));
    attributes.set(MountAttrFlags::MOUNT_ATTR_NOATIME, has("noatime"));
    attributes.set(MountAttrFlags::MOUNT_ATTR_RDONLY, has("ro"));
    fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)
}

/// The number of the FUSE connection that is mounted at `mountpoint`, which is the minor number of its device.
pub(crate) fn connection_at(mountpoint: &Path) -> rustix::io::Result<u32> {
    connection_number_of(&root_of(mountpoint)?)
}

/// Opens the root of the mount at `mountpoint` with O_PATH, which needs no live daemon.
fn root_of(mountpoint: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::fs::openat(CWD, mountpoint, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
}

/// The number of a mount's FUSE connection. This sends no request, since the mount may have no daemon.
pub(crate) fn connection_number_of(mount: &OwnedFd) -> rustix::io::Result<u32> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let stat = rustix::fs::statx(mount, "", flags, StatxFlags::TYPE)?;
    // A FUSE mount has the major number 0, unlike a filesystem on a block device.
    if stat.stx_dev_major == 0 { Ok(stat.stx_dev_minor) } else { Err(Errno::NODEV) }
}

/// Attaches a mount at `mountpoint`, on top of what is there, or in place of the dead mount of the connection `replaced`.
/// From Linux 6.5 the new mount goes beneath the dead one first, so the directory below is never visible.
pub(crate) fn attach_or_replace_mount(
    mount: OwnedFd,
    mountpoint: &Path,
    replaced: Option<u32>,
) -> Result<()> {
    let place = |flags: MoveMountFlags| {
        let flags = flags | MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        move_mount(&mount, "", CWD, mountpoint, flags)
    };
    let dead = replaced.filter(|number| connection_at(mountpoint) == Ok(*number));
    let exchange = dead.map(|number| (number, place(MOVE_MOUNT_BENEATH)));
    step!("mount.beneath");
    let done = match exchange {
        Some((number, Ok(()))) => {
            // The new mount is about to become visible, and this descriptor must not keep it busy.
            drop(mount);
            detach(mountpoint, number).map(drop)
        }
        Some((number, Err(_))) => detach(mountpoint, number).and_then(|_| place(MoveMountFlags::empty())),
        None => place(MoveMountFlags::empty()),
    };
    done.map_err(|e| Error::os(format!("cannot mount at {}", mountpoint.display()), e))
}

/// Drops all cached dentries that no process uses, in every mount of the connection. The kernel does that for any
/// reconfiguration, even one that changes nothing (`reconfigure_super`).
pub(crate) fn drop_unused_entries(mountpoint: &Path, connection: u32) -> Result<()> {
    let what = format!("cannot drop the kernel's cached names of {}", mountpoint.display());
    let failed = |e| Error::os(what.clone(), e);
    let root = root_of(mountpoint).map_err(failed)?;
    if connection_number_of(&root) != Ok(connection) {
        return Err(Error::new(Kind::NotFound, format!("{what}: it is unmounted or covered here")));
    }
    let context = fspick(&root, "", FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC);
    // Unlike the descriptor of the root, the context does not keep the mount busy.
    drop(root);
    fsconfig_reconfigure(context.map_err(failed)?).map_err(failed)
}

/// Lazily unmounts the FUSE connection's mount at `mountpoint`, even with files open, and returns whether it was there. Any
/// other mount that covers it or has replaced it stays.
pub fn detach(mountpoint: &Path, connection: u32) -> rustix::io::Result<bool> {
    let root = root_of(mountpoint)?;
    if connection_number_of(&root) != Ok(connection) {
        return Ok(false);
    }
    // Unmount through the descriptor, because another mount may be at the path by now.
    match unmount(format!("/proc/self/fd/{}", root.as_raw_fd()), UnmountFlags::DETACH) {
        Err(Errno::INVAL) => Ok(false),
        done => done.map(|()| true),
    }
}

/// Like [`detach`]. Users other than root go through fusermount.
pub(crate) fn detach_as_any_user(mountpoint: &Path, connection: u32) -> Result<bool> {
    match detach(mountpoint, connection) {
        Err(Errno::PERM) => super::fusermount::detach(mountpoint).map(|()| true),
        done => done.map_err(|e| Error::os(format!("cannot unmount {}", mountpoint.display()), e)),
    }
}
