//! The mode of the mount's root and of a tenant, which are real directories in the store.
//!
//! A daemon without root needs all of the owner's permissions there. It keeps them on the disk, and notes in an attribute which of them the
//! directory is not to show.

use crate::error::Result;
use crate::os::{self, Dir, XattrMode};
use crate::store::index::DirAttr;

/// The owner's bits as one octal digit.
const HIDDEN_XATTR: &str = "user.fencefs.hidden-mode";

/// The attributes that such a directory shows.
pub(in crate::store) fn top_attr(top: &Dir) -> Result<DirAttr> {
    let hidden = match os::xattr_get(top, HIDDEN_XATTR, 8)?.as_deref() {
        Some(&[digit @ b'0'..=b'7']) => u32::from(digit - b'0') << 6,
        _ => 0,
    };
    let attr = DirAttr::of(&top.attr()?);
    Ok(DirAttr { mode: attr.mode & !hidden, ..attr })
}

pub(in crate::store) fn set_top_mode(top: &Dir, mode: u32) -> Result<()> {
    let hidden = if rustix::process::geteuid().is_root() { 0 } else { !mode & 0o700 };
    os::chmod(top, mode | hidden)?;
    match hidden {
        0 => os::xattr_remove(top, HIDDEN_XATTR).map(drop),
        _ => os::xattr_set(top, HIDDEN_XATTR, (hidden >> 6).to_string().as_bytes(), XattrMode::Set),
    }
}
