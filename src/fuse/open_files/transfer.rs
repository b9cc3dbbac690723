//! READ and WRITE requests: on which thread they run, and whether they use the page cache.
//!
//! Transfers with O_DIRECT, long reads and reads that miss the page cache run on the pool, in parallel.

use std::sync::Arc;

use fuser::{FileHandle, ReplyData, ReplyWrite};

use super::mapped_pages::Source;
use crate::at_once::at_once;
use crate::error::{Error, Kind};
use crate::fuse::Fs;
use crate::fuse::caller::Caller;
use crate::fuse::reply::Answer;
use crate::os::direct::{self, AlignedBuffer};

/// The longest read that the event loop copies itself. Read-ahead sends many longer ones at once, and every other request would queue behind them.
const INLINE_READ_BYTES: u32 = 64 << 10;

/// An offset in an open file.
#[derive(Clone, Copy)]
pub(in crate::fuse) struct Position {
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
    pub(in crate::fuse) source: Source,
}

impl WriteRequest {
    pub(super) fn has(&self, flag: i32) -> bool {
        self.flags & flag == flag
    }

    /// Whether any of `length` bytes bypass the page cache.
    pub(super) fn is_direct(&self, length: usize) -> bool {
        self.has(libc::O_DIRECT) && !direct::whole_blocks(self.offset, length).is_empty()
    }
}

impl Fs {
    /// READ. `flags` are the descriptor's current ones; `None` for a read that fills the page cache.
    pub(in crate::fuse) fn serve_read(
        self: &Arc<Self>,
        from: Position,
        size: u32,
        flags: Option<i32>,
        reply: ReplyData,
    ) {
        if flags.is_some_and(|flags| flags & libc::O_DIRECT != 0) {
            return self.on_pool(reply, move |fs| fs.read_direct(from, size));
        }
        let read = move |fs: &Fs| fs.read(from, size, flags.is_none());
        match (size <= INLINE_READ_BYTES).then(|| at_once(|| read(self))) {
            Some(done) if !done.as_ref().is_err_and(|e| e.kind() == Kind::WouldWait) => reply.answer(done),
            _ => self.on_pool(reply, read),
        }
    }

    /// WRITE.
    pub(in crate::fuse) fn serve_write(
        self: &Arc<Self>,
        request: WriteRequest,
        data: &[u8],
        reply: ReplyWrite,
    ) {
        // A grant may evict, and so may a write on a full disk or under a quota of the filesystem.
        let needs_grant =
            || self.handle(request.fh).is_ok_and(|handle| self.store.needs_grant(handle.written_node()));
        let capacity = self.store.capacity();
        let needs_room = || capacity.has_filesystem_quota() || capacity.could_fill_disk(data.len() as u64);
        if !request.is_direct(data.len()) && !needs_grant() && !needs_room() {
            return self.write_and_answer(request, data, false, reply);
        }
        let fs = Arc::clone(self);
        match AlignedBuffer::copy_of(data, request.offset) {
            Ok(data) => self.workers.run(move || fs.write_and_answer(request, &data, true, reply)),
            Err(e) => reply.answer(Err(fs.miss_write(request.fh, Error::os("cannot buffer a write", e)))),
        }
    }

    /// Notes that a write was not made: its value is not whole.
    fn miss_write(&self, fh: FileHandle, e: Error) -> Error {
        if let Some(writing) = self.handle(fh).ok().and_then(|handle| handle.writing.clone()) {
            writing.integrity.fail(&e);
        }
        e
    }

    fn write_and_answer(
        self: &Arc<Self>,
        request: WriteRequest,
        data: &[u8],
        may_evict: bool,
        reply: ReplyWrite,
    ) {
        match self.write(request, data, may_evict) {
            // After a write that bypassed its cache, the kernel sends no FSYNC.
            Ok(n) if request.has(libc::O_DSYNC) => {
                self.fsync(request.fh, !request.has(libc::O_SYNC), move |synced| {
                    reply.answer(synced.map(|()| n))
                });
            }
            written => reply.answer(written),
        }
    }
}
