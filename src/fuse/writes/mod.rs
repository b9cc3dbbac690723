//! The state of files that are being written, and the decisions about them. Nothing here touches a file or /proc.
//!
//! A request's handler gathers the facts, asks this module for a decision, and carries that decision out.

#[cfg(test)]
mod model;
pub(super) mod rules;
pub(super) mod state;
pub(super) mod table;
pub(super) mod ticket;

use crate::os::access::{READ, WRITE};
use crate::store::{NOWHERE, NodeId};

/// A directory and a name in it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct EntryName {
    pub(crate) dir: NodeId,
    pub(crate) name: Box<[u8]>,
}

impl EntryName {
    pub(crate) fn new(dir: NodeId, name: impl Into<Box<[u8]>>) -> EntryName {
        EntryName { dir, name: name.into() }
    }

    /// The placeholder name of an O_TMPFILE file, which no key can have.
    pub(crate) fn tmpfile_placeholder() -> EntryName {
        EntryName::new(NOWHERE, [])
    }
}

/// The flags of open(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct OpenFileFlags(pub(crate) i32);

impl OpenFileFlags {
    pub(crate) fn has(self, flag: i32) -> bool {
        self.0 & flag != 0
    }

    pub(crate) fn reads(self) -> bool {
        self.0 & libc::O_ACCMODE != libc::O_WRONLY
    }

    pub(crate) fn writes(self) -> bool {
        self.0 & libc::O_ACCMODE != libc::O_RDONLY
    }

    pub(crate) fn is_read_write(self) -> bool {
        self.0 & libc::O_ACCMODE == libc::O_RDWR
    }

    pub(crate) fn truncates(self) -> bool {
        self.has(libc::O_TRUNC)
    }

    pub(crate) fn without_truncation(self) -> OpenFileFlags {
        OpenFileFlags(self.0 & !libc::O_TRUNC)
    }

    /// The permissions that the open needs on an existing file.
    pub(crate) fn needed_permissions(self) -> u32 {
        (if self.reads() { READ } else { 0 }) | if self.writes() || self.truncates() { WRITE } else { 0 }
    }
}
