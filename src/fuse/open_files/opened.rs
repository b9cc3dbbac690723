//! The result of an OPEN or a CREATE, until it is sent to the kernel.

use std::sync::Arc;
use std::time::Duration;

use fuser::{FileAttr, FileHandle, FopenFlags};

use super::table::Handle;
use crate::fuse::writes::state::WriteEvent;
use crate::store::NodeId;

pub(crate) struct OpenedFile {
    pub(crate) attr: FileAttr,
    pub(crate) fh: FileHandle,
    pub(crate) flags: FopenFlags,
    /// How long the kernel may cache a CREATE's entry. Usually zero, since only some callers may find a staged file.
    pub(crate) ttl: Duration,
    pub(crate) handle: Arc<Handle>,
}

impl OpenedFile {
    /// The node of the inode that the file is open on.
    pub(crate) fn node(&self) -> NodeId {
        self.handle.open.node
    }

    /// Records that the kernel now uses the new inode that was reserved for this overwrite.
    pub(crate) fn mark_overwrite_known_to_kernel(self) -> OpenedFile {
        self.handle.writing.as_ref().map(|writing| writing.apply_event(WriteEvent::Claimed));
        self
    }
}
