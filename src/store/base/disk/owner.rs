//! The owner and mode of a new file.

use crate::os::Attr;

/// The owner and permission bits of a new file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
}

impl From<&Attr> for Owner {
    fn from(a: &Attr) -> Self {
        Owner { mode: a.mode & 0o7777, uid: a.uid, gid: a.gid }
    }
}
