//! The name that a request is about.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use fuser::INodeNo;

use crate::fuse::writes::EntryName;

/// A name as the kernel sends it.
pub(crate) struct ParentInodeAndName {
    pub(crate) parent: INodeNo,
    pub(crate) name: Box<[u8]>,
}

impl ParentInodeAndName {
    pub(crate) fn new(parent: INodeNo, name: impl AsRef<OsStr>) -> ParentInodeAndName {
        ParentInodeAndName { parent, name: name.as_ref().as_bytes().into() }
    }
}

/// The store's directory entry that a [`ParentInodeAndName`] stands for.
pub(crate) struct ResolvedEntryName {
    pub(crate) at: EntryName,
    /// Whether the request reached the entry through `by-key`.
    pub(crate) by_key: bool,
}
