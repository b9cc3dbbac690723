//! The arguments of a READ or a WRITE.

use fuser::FileHandle;

use super::mapped_pages::WriteDataOrigin;
use crate::fuse::caller::Caller;
use crate::os::direct;

/// An offset in an open file.
#[derive(Clone, Copy)]
pub(in crate::fuse) struct FileHandleOffset {
    pub(in crate::fuse) fh: FileHandle,
    pub(in crate::fuse) offset: u64,
}

/// A WRITE without its data.
#[derive(Debug, Clone, Copy)]
pub(in crate::fuse) struct WriteRequest {
    pub(in crate::fuse) who: Caller,
    pub(in crate::fuse) fh: FileHandle,
    pub(in crate::fuse) offset: u64,
    /// The descriptor's current flags; 0 for pages that the kernel writes back.
    pub(in crate::fuse) flags: i32,
    pub(in crate::fuse) source: WriteDataOrigin,
}

impl WriteRequest {
    pub(crate) fn has_open_flag(&self, flag: i32) -> bool {
        self.flags & flag == flag
    }

    /// Whether a write of `length` bytes has O_DIRECT and covers a whole block, which then bypasses the page cache.
    pub(crate) fn bypasses_page_cache(&self, length: usize) -> bool {
        self.has_open_flag(libc::O_DIRECT) && !direct::range_of_whole_blocks(self.offset, length).is_empty()
    }
}
