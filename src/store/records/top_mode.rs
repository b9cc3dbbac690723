//! The mode of the mount's root and of a tenant's directory, which are real directories in the store.
//!
//! A daemon that is not root needs owner read, write and search permission on these directories. So it keeps those
//! bits set on the disk, and records in an attribute which of them the mount must show as cleared.

use crate::error::Result;
use crate::os::{self, Dir, XattrMode};
use crate::store::base::index::DirAttr;

/// The attribute that lists, as one octal digit, the owner's permission bits that are set on the disk but shown as
/// cleared in the mount.
const HIDDEN_OWNER_BITS_XATTR: &str = "user.fencefs.hidden-mode";

/// No user has this group, since it is -1 in 16 bits. Yet it is among the 65,536 IDs that a container maps.
const EMPTY_GROUP: u32 = 65535;

/// Turns a root of mode 0755 and group 0 into one of mode 0705 and a group without members, which admits the same users.
/// The kernel never caches the ACL of a mount's root, and asks for it in each path walk if the mode has group bits.
pub(in crate::store) fn drop_group_bits_of_root(root: &Dir) -> Result<()> {
    let attr = root.attr()?;
    if attr.mode & 0o7777 == 0o755 && attr.gid == 0 && rustix::process::geteuid().is_root() {
        os::chown(root, None, Some(EMPTY_GROUP))?;
        os::chmod(root, 0o705)?;
    }
    Ok(())
}

/// The mode of a root that gets the real group `gid`. Its members must keep the rights that they had as others.
pub(in crate::store) fn root_mode_for_group(root: &DirAttr, gid: u32) -> Option<u32> {
    (root.gid == EMPTY_GROUP && gid != EMPTY_GROUP).then_some(root.mode | (root.mode & 0o005) << 3)
}

/// The attributes that the mount shows for its root or for a tenant's directory.
pub(in crate::store) fn shown_attr_of_root_or_tenant_dir(top: &Dir) -> Result<DirAttr> {
    let hidden = match os::xattr_get(top, HIDDEN_OWNER_BITS_XATTR, 8)?.as_deref() {
        Some(&[digit @ b'0'..=b'7']) => u32::from(digit - b'0') << 6,
        _ => 0,
    };
    let attr = DirAttr::of(&top.attr()?);
    Ok(DirAttr { mode: attr.mode & !hidden, ..attr })
}

pub(in crate::store) fn set_root_or_tenant_dir_mode(top: &Dir, mode: u32) -> Result<()> {
    let hidden = if rustix::process::geteuid().is_root() { 0 } else { !mode & 0o700 };
    os::chmod(top, mode | hidden)?;
    match hidden {
        0 => os::xattr_remove(top, HIDDEN_OWNER_BITS_XATTR).map(drop),
        _ => {
            os::xattr_set(top, HIDDEN_OWNER_BITS_XATTR, (hidden >> 6).to_string().as_bytes(), XattrMode::Set)
        }
    }
}
