//! The decisions about files that are being written, as plain values and pure functions: no file, lock or clock.
//!
//! `open_files` gathers the facts of a request, asks here, and acts on the answer.

#[cfg(test)]
mod model;
pub(super) mod rules;
pub(super) mod state;
pub(super) mod ticket;

use crate::store::NodeId;

/// A directory and a name in it.
pub(super) type EntryName = (NodeId, Box<[u8]>);

/// The flags of open(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Flags(pub(super) i32);

impl Flags {
    pub(super) fn writes(self) -> bool {
        self.0 & libc::O_ACCMODE != libc::O_RDONLY
    }

    pub(super) fn is_read_write(self) -> bool {
        self.0 & libc::O_ACCMODE == libc::O_RDWR
    }

    pub(super) fn truncates(self) -> bool {
        self.0 & libc::O_TRUNC != 0
    }
}
