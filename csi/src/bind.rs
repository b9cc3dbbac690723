//! Bind mounts at kubelet's target paths.
//!
//! A mount is prepared detached and attached in one step. A later remount would change only the driver's own mount namespace,
//! leaving the node's copy writable, and a crash between the two steps would leave it writable everywhere.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

use rustix::fs::{CWD, Mode};
use rustix::io::Errno;
use rustix::mount::{MountAttrFlags, MountPropagationFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};
use tonic::Status;

use crate::error::{Result, os_error};
use crate::mount_table::{Mount, MountTable};
use crate::volume_id::VolumeId;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BindOptions {
    pub(crate) read_only: bool,
    pub(crate) no_exec: bool,
}

impl BindOptions {
    pub(crate) fn of(mount: &Mount) -> Self {
        let has = |name| mount.options.split(',').any(|option| option == name);
        Self { read_only: has("ro"), no_exec: has("noexec") }
    }

    /// These options, plus the restrictions that a bind mount inherits from `source`.
    pub(crate) fn with_restrictions_of(self, source: &Mount) -> Self {
        let source = Self::of(source);
        Self { read_only: self.read_only || source.read_only, no_exec: self.no_exec || source.no_exec }
    }
}

/// Mounts the volume's `directory` at `target`, creating it if needed.
///
/// A dead mount there is covered, not removed: only a mount on top of it propagates into a running container.
pub(crate) fn attach(id: &VolumeId, directory: &OwnedFd, target: &Path, options: BindOptions) -> Result<()> {
    let failed = |e: io::Error| os_error(format!("cannot mount {id} at {}", target.display()), e);
    let tree = clone_detached(directory, options).map_err(failed)?;
    match rustix::fs::mkdir(target, Mode::from(0o750)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(e) => return Err(failed(e.into())),
    }
    let attach =
        || rustix::mount::move_mount(&tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
    let mut attached = attach();
    if attached == Err(Errno::NOENT) {
        // The kernel has dropped the dentry of the dead mount's directory, and refuses to mount on it.
        log::warn!(
            "the running pod cannot get its volume at {} back after the fencefs mount was replaced: restart that pod",
            target.display()
        );
        unmount(id, target, UnmountFlags::DETACH)?;
        attached = attach();
    }
    attached.map_err(|e| failed(e.into()))
}

/// Unmounts the volume and removes `target`. Anything else that is mounted there stays.
pub(crate) fn detach(id: &VolumeId, target: &Path) -> Result<()> {
    unmount(id, target, UnmountFlags::empty())?;
    if MountTable::read()?.at(target).is_some() {
        return Err(Status::not_found(format!("the mount at {} is not volume {id}", target.display())));
    }
    match fs::remove_dir(target) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(os_error(format!("cannot remove {}", target.display()), e))
        }
        _ => Ok(()),
    }
}

fn unmount(id: &VolumeId, target: &Path, flags: UnmountFlags) -> Result<()> {
    while MountTable::read()?.at(target).is_some_and(|mount| mount.is_of_tenant(id.as_str())) {
        rustix::mount::unmount(target, flags | UnmountFlags::NOFOLLOW)
            .map_err(|e| os_error(format!("cannot unmount {}", target.display()), e))?;
    }
    Ok(())
}

fn clone_detached(directory: &OwnedFd, options: BindOptions) -> io::Result<OwnedFd> {
    let how =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
    let tree = rustix::mount::open_tree(directory, "", how)?;
    let mut flags = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    flags.set(MountAttrFlags::MOUNT_ATTR_RDONLY, options.read_only);
    flags.set(MountAttrFlags::MOUNT_ATTR_NOEXEC, options.no_exec);
    // Leave the source's peer group, or a writable mount that covers one pod's target would cover another's read-only one too.
    let propagation = MountPropagationFlags::PRIVATE.bits().into();
    mount_setattr(
        &tree,
        &libc::mount_attr { attr_set: flags.bits().into(), attr_clr: 0, propagation, userns_fd: 0 },
    )?;
    Ok(tree)
}

#[allow(unsafe_code, reason = "rustix has no mount_setattr")]
fn mount_setattr(tree: &OwnedFd, attributes: &libc::mount_attr) -> io::Result<()> {
    let fd = tree.as_raw_fd();
    let size = size_of_val(attributes);
    let attributes = std::ptr::from_ref(attributes);
    // SAFETY: the kernel only reads the empty C string and the `size` bytes at `attributes`; both outlive the call.
    let result = unsafe {
        libc::syscall(libc::SYS_mount_setattr, fd, c"".as_ptr(), libc::AT_EMPTY_PATH, attributes, size)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
