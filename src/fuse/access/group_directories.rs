//! Keeps the directories of a tenant open to its group, whatever the umask of the program that makes them.
//!
//! The Kubernetes driver gives every directory of a volume to a pod's `fsGroup`. This setting saves it from doing so twice.
//!
//! # Directories for a tenant's group (docs/reference/files.md)
//!
//! The attribute `user.fencefs.group_directories` of a tenant's directory has these values:
//!
//! - `off`: New directories get the mode that the program asks for.
//! - `new`: A new directory that inherits the set-group-ID bit also gets `g+rwx`, regardless of the requested
//!   mode and the umask.
//! - `all`: New directories are treated as with `new`. The value also records that all existing directories
//!   are already open to the group.
//!
//! If a chmod or chown takes a directory away from the group, fencefs changes the value from `all` to `new`.

use super::AccessControl;
use crate::error::{Error, Kind, Result};
use crate::format::layout::GROUP_DIRECTORIES;
use crate::store::{NodeId, ROOT, SetAttr};

const OFF: &[u8] = b"off";
/// New directories are opened to the group.
const NEW: &[u8] = b"new";
/// Like [`NEW`], and the existing directories are open to the group too. Closing one sets the attribute back to [`NEW`].
const ALL: &[u8] = b"all";
/// The mode bits of a directory that is open to its group, and passes the group on.
const OPEN_TO_GROUP: u32 = libc::S_ISGID | libc::S_IRWXG;

impl AccessControl {
    /// The value of `user.fencefs.group_directories` for the tenant of a node.
    pub(crate) fn group_directories(&self, id: NodeId) -> Result<Vec<u8>> {
        Ok(self.attributes.tenant_attribute(id, GROUP_DIRECTORIES)?.unwrap_or_else(|| OFF.into()))
    }

    pub(crate) fn set_group_directories(&self, tenant_dir: NodeId, value: &[u8]) -> Result<()> {
        if ![OFF, NEW, ALL].contains(&value) {
            return Err(Error::new(Kind::Invalid, format!("{GROUP_DIRECTORIES} must be off, new or all")));
        }
        let kept = Some(value).filter(|value| *value != OFF);
        self.attributes.set_tenant_attribute(tenant_dir, GROUP_DIRECTORIES, kept)
    }

    /// The mode bits that a new directory in `parent` gets in addition to `mode`, which includes the inherited set-group-id bit.
    pub(super) fn group_bits(&self, parent: NodeId, mode: u32) -> Result<u32> {
        let may_lack = mode & libc::S_ISGID != 0 && mode & OPEN_TO_GROUP != OPEN_TO_GROUP && parent != ROOT;
        Ok(if may_lack && self.group_directories(parent)? != OFF { OPEN_TO_GROUP } else { 0 })
    }

    /// Downgrades [`ALL`] to [`NEW`] before a chmod or chown takes a directory away from its group.
    pub(crate) fn note_closing_directory(&self, id: NodeId, set: &SetAttr) -> Result<()> {
        let closes = set.mode.is_some_and(|mode| mode & OPEN_TO_GROUP != OPEN_TO_GROUP);
        if (!closes && set.gid.is_none()) || id == ROOT || !self.records.is_directory(id) {
            return Ok(());
        }
        let Some(dir) = self.tree.attr(id)? else { return Ok(()) };
        if (closes || set.gid != Some(dir.attr.gid)) && self.group_directories(id)? == ALL {
            self.set_group_directories(id, NEW)?;
        }
        Ok(())
    }
}
