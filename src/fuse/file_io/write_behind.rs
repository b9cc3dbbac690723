//! Answers a long O_DIRECT write of a new value before the disk has it, so that the kernel copies the next meanwhile.
//!
//! A value has at most one such write at a time. Any use that the write affects waits for it (`open_files/value_file.rs`).
//!
//! # Long direct writes (docs/reference/files.md)
//!
//! Without passthrough, a long O_DIRECT write to a new value can return before the disk has it.
//! If the disk then fails, the value is not published, and the next write, fsync, close or link reports the error.

use std::ops::Range;

use super::FileIo;
use crate::fuse::MAX_WRITE_BYTES;
use crate::fuse::open_files::request::WriteRequest;
use crate::fuse::open_files::table::Handle;
use crate::fuse::open_files::value_file::WriteBehindGuard;
use crate::fuse::writes::state::WriteState;

impl FileIo {
    /// Begins a write that is acknowledged before the disk has it, if that is safe and faster. It ends with the guard.
    pub(super) fn begin_write_behind<'a>(
        &self,
        handle: &'a Handle,
        request: WriteRequest,
        range: Range<u64>,
    ) -> Option<WriteBehindGuard<'a>> {
        let length = (range.end - range.start) as usize;
        // Only a request of the maximum length can be followed by another from the same system call.
        let is_full = length + rustix::param::page_size() > MAX_WRITE_BYTES as usize;
        if !is_full || !request.bypasses_page_cache(length) || request.has_open_flag(libc::O_DSYNC) {
            return None;
        }
        let sees_all_uses = !self.shared.opens.is_passthrough_enabled()
            && handle.open.backing.is_none()
            && !handle.is_overwriting_through_old_inode();
        // ENOSPC must be reported by the write that causes it, so no write is answered early when space may run out.
        let has_room = self.store.disk.has_ample_free_space() && !self.store.allocator.has_filesystem_quota();
        if !sees_all_uses || !has_room || self.shared.workers.has_many_running_changes() {
            return None;
        }
        let writing = handle.writing.as_ref()?;
        // Give up if a publication holds this lock, which it does from waiting for the last write until it is done.
        let staged = writing.staged.try_lock()?;
        if !staged.is_staged() || writing.state(WriteState::is_closed_awaiting_rename) {
            return None;
        }
        writing.file.begin_write_behind(range)
    }
}
