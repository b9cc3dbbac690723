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
const BENEATH: MoveMountFlags = MoveMountFlags::from_bits_retain(0x200);
/// Options that are the kernel's of each filesystem, not of a mount of it.
const OF_THE_FILESYSTEM: [&str; 3] = ["ro", "sync", "dirsync"];

/// A mount without a place.
pub(crate) fn detached(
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
    for option in OF_THE_FILESYSTEM.into_iter().filter(|option| has(option)) {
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

/// The number of the connection of what is mounted at a place, if it is one.
pub(crate) fn number_at(mountpoint: &Path) -> rustix::io::Result<u32> {
    number_of(&root_of(mountpoint)?)
}

/// The root of what is mounted at a place, whoever serves it.
fn root_of(mountpoint: &Path) -> rustix::io::Result<OwnedFd> {
    rustix::fs::openat(CWD, mountpoint, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())
}

/// The number of a mount's connection. Its daemon is not asked: there may be none.
pub(crate) fn number_of(mount: &OwnedFd) -> rustix::io::Result<u32> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
    let stat = rustix::fs::statx(mount, "", flags, StatxFlags::TYPE)?;
    // What has a disk has another first number.
    if stat.stx_dev_major == 0 { Ok(stat.stx_dev_minor) } else { Err(Errno::NODEV) }
}

/// Gives a mount its place, over what is there, or instead of the dead mount of the connection `replaced`. Nobody sees the directory
/// below meanwhile, where the kernel can exchange them (Linux 6.5).
pub(crate) fn put_in_place(mount: OwnedFd, mountpoint: &Path, replaced: Option<u32>) -> Result<()> {
    let place = |flags: MoveMountFlags| {
        let flags = flags | MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        move_mount(&mount, "", CWD, mountpoint, flags)
    };
    let dead = replaced.filter(|number| number_at(mountpoint) == Ok(*number));
    let exchange = dead.map(|number| (number, place(BENEATH)));
    step!("mount.beneath");
    let done = match exchange {
        Some((number, Ok(()))) => {
            // From here it is seen, and must not be busy by us.
            drop(mount);
            detach(mountpoint, number).map(drop)
        }
        Some((number, Err(_))) => detach(mountpoint, number).and_then(|_| place(MoveMountFlags::empty())),
        None => place(MoveMountFlags::empty()),
    };
    done.map_err(|e| Error::os(format!("cannot mount at {}", mountpoint.display()), e))
}

/// Drops all cached entries that no process uses, in every mount of the connection. The kernel does that for any reconfiguration, also
/// for one that changes nothing (`reconfigure_super`).
pub(crate) fn drop_unused_entries(mountpoint: &Path, connection: u32) -> Result<()> {
    let what = format!("cannot drop the kernel's cached names of {}", mountpoint.display());
    let failed = |e| Error::os(what.clone(), e);
    let root = root_of(mountpoint).map_err(failed)?;
    if number_of(&root) != Ok(connection) {
        return Err(Error::new(Kind::NotFound, format!("{what}: it is unmounted or covered here")));
    }
    let context = fspick(&root, "", FsPickFlags::FSPICK_EMPTY_PATH | FsPickFlags::FSPICK_CLOEXEC);
    // The context does not keep the mount busy, as its root does.
    drop(root);
    fsconfig_reconfigure(context.map_err(failed)?).map_err(failed)
}

/// Detaches the mount of a connection from a place, also with files open; whether it was there. What covers it, or came there since it
/// was unmounted, is somebody else's and stays.
pub fn detach(mountpoint: &Path, connection: u32) -> rustix::io::Result<bool> {
    let root = root_of(mountpoint)?;
    if number_of(&root) != Ok(connection) {
        return Ok(false);
    }
    // By its root and not by its path: at the path there may be another one by now.
    match unmount(format!("/proc/self/fd/{}", root.as_raw_fd()), UnmountFlags::DETACH) {
        Err(Errno::INVAL) => Ok(false),
        done => done.map(|()| true),
    }
}

/// Like [`detach`]. Users other than root go through fusermount.
pub(crate) fn detach_as_any_user(mountpoint: &Path, connection: u32) -> Result<bool> {
    match detach(mountpoint, connection) {
        Err(Errno::PERM) => super::fusermount::unmount(mountpoint, true).map(|()| true),
        done => done.map_err(|e| Error::os(format!("cannot unmount {}", mountpoint.display()), e)),
    }
}
