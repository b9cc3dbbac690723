//! A pod's `fsGroup`. kubelet leaves it to the driver, which opens every directory of the volume to the group. Keys keep their
//! group and mode, so that a pod's start does not write to millions of files.
//!
//! The mount keeps new directories open to the group, and an attribute's value `all` records that every directory is. So
//! the driver walks a volume only for another group, or after a program has taken the group's access to a directory away.

use std::os::fd::OwnedFd;

use rustix::fs::{Dir, FileType, Gid, Mode, OFlags, XattrFlags};
use rustix::io::Errno;

use crate::error::{Result, os_error};
use crate::volume_id::VolumeId;

const GROUP_DIRECTORIES_XATTR: &str = "user.fencefs.group_directories";

/// Opens a volume's directories to `group`. Only a failure at `top` is an error, since pods and eviction change the tree.
pub(crate) fn grant_group_access(id: &VolumeId, top: &OwnedFd, group: u32) -> Result<()> {
    give_directory_to_group(top, group)
        .map_err(|e| os_error(format!("cannot give tenant {id} to group {group}"), e))?;
    // The value `all` means that every directory has group access. The mount resets it if the call above changed `top`.
    let mut state = [0; 3];
    if rustix::fs::fgetxattr(top, GROUP_DIRECTORIES_XATTR, &mut state).is_ok() && state == *b"all" {
        return Ok(());
    }
    // If the attribute cannot be set, the tree is walked again at the next start of a pod.
    let note = |state: &[u8]| rustix::fs::fsetxattr(top, GROUP_DIRECTORIES_XATTR, state, XattrFlags::empty());
    let is_noted = note(b"new").is_ok();
    if let Err(e) = give_subdirectories_to_group(top, group) {
        log::warn!(
            "cannot give every directory of {id} to the fsGroup {group}: {e}; the pod may get EACCES in some"
        );
    } else if is_noted && let Err(e) = note(b"all") {
        log::warn!("cannot set {GROUP_DIRECTORIES_XATTR} of {id}: {e}; the next pod waits for another walk");
    }
    Ok(())
}

fn give_directory_to_group(directory: &OwnedFd, group: u32) -> rustix::io::Result<()> {
    let stat = rustix::fs::fstat(directory)?;
    let mode = Mode::from(stat.st_mode);
    let wanted = mode | Mode::RWXG | Mode::SGID;
    if stat.st_gid != group || mode != wanted {
        rustix::fs::fchown(directory, None, Some(Gid::from_raw(group)))?;
        rustix::fs::fchmod(directory, wanted)?;
    }
    Ok(())
}

/// Gives the group every directory below `top`. It walks by descriptor and follows no link, since a pod controls the names.
fn give_subdirectories_to_group(top: &OwnedFd, group: u32) -> rustix::io::Result<()> {
    let mut listings = vec![Dir::read_from(top)?];
    let mut result = Ok(());
    while let Some(listing) = listings.last_mut() {
        match next_subdirectory(listing).and_then(|found| {
            found.map(|dir| give_directory_to_group(&dir, group).and(Dir::new(dir))).transpose()
        }) {
            Ok(Some(below)) => listings.push(below),
            Ok(None) => drop(listings.pop()),
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
            // A listing that has failed yields no more entries, so the loop cannot spin.
            Err(e) => result = Err(e),
        }
    }
    result
}

fn next_subdirectory(listing: &mut Dir) -> rustix::io::Result<Option<OwnedFd>> {
    while let Some(entry) = listing.read().transpose()? {
        let name = entry.file_name();
        if entry.file_type() == FileType::Directory && name != c"." && name != c".." {
            let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            return rustix::fs::openat(listing.fd()?, name, flags, Mode::empty()).map(Some);
        }
    }
    Ok(None)
}
