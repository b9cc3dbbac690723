//! What the kernel has not judged: whether a caller may use a value that it did not know when it looked the path up.

use std::fs::File;

use fuser::{FileAttr, FileType};

use super::xattr::kept_access;
use crate::error::{Error, Kind, Result};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::os;
use crate::os::access::{Guard, READ, WRITE};
use crate::os::acl::Acl;
use crate::store::NodeId;

/// What a node says of who may use it, as the kernel was told.
pub(in crate::fuse) fn guard<'a>(attr: &FileAttr, acl: Option<&'a Acl>) -> Guard<'a> {
    let kind = if attr.kind == FileType::Directory { libc::S_IFDIR } else { libc::S_IFREG };
    Guard { mode: kind | u32::from(attr.perm), uid: attr.uid, gid: attr.gid, acl }
}

/// What an open asks of a file that is there.
pub(in crate::fuse) fn wants(flags: i32) -> u32 {
    let read = if flags & libc::O_ACCMODE == libc::O_WRONLY { 0 } else { READ };
    let write = if writes(flags) || flags & libc::O_TRUNC != 0 { WRITE } else { 0 };
    read | write
}

impl Fs {
    /// Applies the sticky bit of `dir` to a file of `owner`, where the kernel has not seen one of the two.
    pub(super) fn check_sticky(&self, who: Caller, dir: NodeId, owner: u32) -> Result<()> {
        if who.credentials().may_take(guard(&self.attr_of(dir, who)?.0, None), owner) {
            return Ok(());
        }
        Err(Error::new(Kind::NotPermitted, "the directory is sticky, and the file belongs to another user"))
    }

    /// Refuses what ext4 would refuse a caller that opens a node's value to do all that `wants` says
    /// ([`crate::os::access::READ`], `WRITE`): [`Kind::AccessDenied`]. The kernel judged by another value's owner and mode, or
    /// by none.
    pub(in crate::fuse) fn may_use(
        &self,
        who: Caller,
        (id, value): (NodeId, &File),
        wants: u32,
    ) -> Result<()> {
        let attr = self.value_attr(id, os::stat(value)?, true);
        let acl = if self.store.has_acls() { kept_access(value)? } else { None };
        if who.credentials().may(wants, guard(&attr, acl.as_ref())) {
            return Ok(());
        }
        Err(Error::new(Kind::AccessDenied, "the value may not be used so"))
    }
}

pub(in crate::fuse) fn writes(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_RDONLY
}
