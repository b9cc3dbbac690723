//! Bounds the memory that the daemon keeps for each user's open files in `.fencefs`.
//!
//! The bound applies once to the root's `.fencefs`, and once to those of all tenants together. Event feeds have the same
//! bound apart from the other files, and count as 1 MiB each. A few files always work, so that a pod cannot lock out
//! other pods with its user ID.
//!
//! # Open files in .fencefs (docs/reference/control-file.md)
//!
//! A user with 64 open event feeds, 4,096 other open files or 64 MiB of unread text gets EBUSY until it closes some.
//! Four open files in each `.fencefs` always work.

use crate::error::{Error, Kind, Result};

/// The unread text at which a user gets no more.
const MAX_BYTES_PER_USER: usize = 64 << 20;
/// The least that an open file counts as, which also bounds their number.
const MIN_BYTES_PER_OPEN_FILE: usize = 16 << 10;
/// The open files that a user may have in each `.fencefs`, whatever this user holds in others.
const FILES_ALWAYS_ALLOWED: usize = 4;

/// A user of one `.fencefs`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Reader {
    pub(super) uid: u32,
    /// The scope of the virtual inode, which is 0 at the mount's root.
    pub(super) directory: u32,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RoomFor {
    NewFile,
    MoreText,
}

impl Reader {
    /// The root's directory is counted apart, since a container's root has the user ID of the administrator.
    fn shares_room_with(self, other: Reader) -> bool {
        self.uid == other.uid && (self.directory == 0) == (other.directory == 0)
    }

    /// Fails if the daemon keeps too much for this reader's user. `open` has the reader and the bytes of each open file.
    pub(super) fn require_room(
        self,
        open: impl Iterator<Item = (Reader, usize)>,
        need: RoomFor,
    ) -> Result<()> {
        let mut kept_bytes = 0;
        let mut files_here = usize::from(need == RoomFor::NewFile);
        for (reader, bytes) in open.filter(|(reader, _)| self.shares_room_with(*reader)) {
            kept_bytes += bytes.max(MIN_BYTES_PER_OPEN_FILE);
            files_here += usize::from(reader == self);
        }
        if kept_bytes < MAX_BYTES_PER_USER || files_here <= FILES_ALWAYS_ALLOWED {
            return Ok(());
        }
        let why = format!("user {} has too many files of .fencefs open, and must close some", self.uid);
        log::warn!("{why}");
        Err(Error::new(Kind::Busy, why))
    }
}
