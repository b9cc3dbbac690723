//! The paths of a store and its mountpoint, and checks of that mountpoint against /proc/self/mountinfo.

use std::path::PathBuf;

use crate::error::{Error, Kind, Result};
use crate::os::mountinfo::{self, MountEntry};

/// The paths of a store and of the mountpoint at which it is to be mounted.
#[derive(Debug, Clone)]
pub(crate) struct MountPaths {
    /// The store's absolute path. The directory may not exist yet.
    pub(crate) store: PathBuf,
    /// The absolute path of an existing directory.
    pub(crate) mountpoint: PathBuf,
    /// The FUSE connection number of the mount that is at the mountpoint now. Even a dead mount stays until the next one
    /// answers, so that nobody writes to the directory below.
    pub(crate) replaced: Option<u32>,
}

impl MountPaths {
    /// Whether `mount` is the mount that is to be replaced. The store is compared too, since the kernel reuses a
    /// connection's number once its mount is gone.
    pub(crate) fn is_mount_to_replace(&self, mount: &MountEntry) -> bool {
        mount.is_mount_of_store(&self.store) && self.replaced == Some(mount.device.1)
    }

    /// Whether the mount that is to be replaced is at the mountpoint. Fails if another filesystem covers it.
    pub(super) fn is_mount_to_replace_present(&self) -> Result<bool> {
        match mountinfo::read_topmost_at(&self.mountpoint)? {
            Some(other) if !other.is_mount_of_store(&self.store) => {
                let at = self.mountpoint.display();
                let what = other.fstype;
                let why = format!(
                    "the mount at {at} cannot be recreated: a filesystem of type {what} was mounted over it"
                );
                Err(Error::new(Kind::Busy, why))
            }
            // Another mount of the same store may have come since ours was unmounted.
            top => Ok(top.is_some_and(|mount| self.is_mount_to_replace(&mount))),
        }
    }

    /// Fails if something is mounted on a directory inside the mount that is to be replaced, or inside a bind mount of it.
    /// The kernel would detach that inner mount when it looks the directory up again.
    pub(super) fn refuse_mounts_inside(&self) -> Result<()> {
        let mounts = mountinfo::read()?;
        let is_inside = |inner: &&MountEntry| {
            let mut outer = mounts.iter().filter(|m| self.is_mount_to_replace(m));
            outer.any(|outer| inner.parent == outer.id && inner.mountpoint != outer.mountpoint)
        };
        let Some(inside) = mounts.iter().find(is_inside) else { return Ok(()) };
        let why = format!("something is mounted inside it, at {}", inside.mountpoint.display());
        Err(Error::new(Kind::Busy, why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_that_was_given_again_is_another_mounts() {
        let place = MountPaths { store: "/srv/a".into(), mountpoint: "/mnt/a".into(), replaced: Some(98) };
        let is_ours = |store: &str| {
            let line = format!("36 35 0:98 / /mnt/a rw,nosuid shared:1 - fuse.fencefs {store} rw\n");
            place.is_mount_to_replace(&mountinfo::parse(line.as_bytes())[0])
        };
        assert!(is_ours("/srv/a"));
        assert!(!is_ours("/srv/b"));
    }
}
