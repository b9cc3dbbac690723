//! Keeps the directories of a tenant open to its group, whatever the umask of the program that makes them.
//!
//! The CSI driver gives every directory of a volume to a pod's `fsGroup`. With this setting it need do that only once.
//!
//! # Directories for a tenant's group (docs/reference/files.md)
//!
//! If a tenant's attribute `user.fencefs.group_directories` is `new`, a new directory that inherits the set-group-ID bit
//! also gets `g+rwx`, whatever its mode and the umask.
//! The value `all` does the same, and records that the existing directories are open to the group too.
//! A chmod or chown that takes a directory from the group changes `all` to `new`.
//! The value `off` ends this.

use super::AccessControl;
use crate::error::{Error, Kind, Result};
use crate::format::layout::GROUP_DIRECTORIES_XATTR;
use crate::store::{NodeId, ROOT, SetAttr};

const GROUP_DIRECTORIES_OFF: &[u8] = b"off";
/// The setting by which a tenant's new directories get `g+rwx`.
const GROUP_ACCESS_FOR_NEW_DIRS_SETTING: &[u8] = b"new";
/// Like [`GROUP_ACCESS_FOR_NEW_DIRS_SETTING`], and records that the tenant's existing directories all have `g+rwx` too.
const GROUP_DIRECTORIES_ALL: &[u8] = b"all";
/// The mode bits of a directory that is open to its group, and passes the group on.
const GROUP_SHARED_MODE_BITS: u32 = libc::S_ISGID | libc::S_IRWXG;

impl AccessControl {
    /// The value of `user.fencefs.group_directories` for the tenant of a node.
    pub(crate) fn group_directories_xattr(&self, id: NodeId) -> Result<Vec<u8>> {
        Ok(self
            .store
            .attributes
            .read_tenant_dir_xattr(id, GROUP_DIRECTORIES_XATTR)?
            .unwrap_or_else(|| GROUP_DIRECTORIES_OFF.into()))
    }

    pub(crate) fn set_group_directories_xattr(&self, tenant_dir: NodeId, value: &[u8]) -> Result<()> {
        if ![GROUP_DIRECTORIES_OFF, GROUP_ACCESS_FOR_NEW_DIRS_SETTING, GROUP_DIRECTORIES_ALL].contains(&value)
        {
            return Err(Error::new(
                Kind::Invalid,
                format!("{GROUP_DIRECTORIES_XATTR} must be off, new or all"),
            ));
        }
        let kept = Some(value).filter(|value| *value != GROUP_DIRECTORIES_OFF);
        self.store.attributes.set_tenant_dir_xattr(tenant_dir, GROUP_DIRECTORIES_XATTR, kept)
    }

    /// The bits that a new directory gets so that its group can use it. `mode` includes the inherited set-group-id bit.
    pub(super) fn extra_mode_bits_for_new_directory(&self, parent: NodeId, mode: u32) -> Result<u32> {
        let may_lack = mode & libc::S_ISGID != 0
            && mode & GROUP_SHARED_MODE_BITS != GROUP_SHARED_MODE_BITS
            && parent != ROOT;
        Ok(if may_lack && self.group_directories_xattr(parent)? != GROUP_DIRECTORIES_OFF {
            GROUP_SHARED_MODE_BITS
        } else {
            0
        })
    }

    /// Before a chmod or chown unshares a directory, changes its tenant's `group_directories` xattr from `all` to `new`.
    pub(crate) fn downgrade_group_setting_for_setattr(&self, id: NodeId, set: &SetAttr) -> Result<()> {
        let closes = set.mode.is_some_and(|mode| mode & GROUP_SHARED_MODE_BITS != GROUP_SHARED_MODE_BITS);
        if (!closes && set.gid.is_none()) || id == ROOT || !self.store.node(id).is_directory {
            return Ok(());
        }
        let Some(dir) = self.store.tree.attr(id)? else { return Ok(()) };
        if (closes || set.gid != Some(dir.attr.gid))
            && self.group_directories_xattr(id)? == GROUP_DIRECTORIES_ALL
        {
            self.set_group_directories_xattr(id, GROUP_ACCESS_FOR_NEW_DIRS_SETTING)?;
        }
        Ok(())
    }
}
