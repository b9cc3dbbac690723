//! READ and WRITE requests: on which thread they run, and whether they use the page cache.
//!
//! Transfers with O_DIRECT, long reads and reads that miss the page cache run on the pool, in parallel.
//!
//! A write that may wait for the disk or for room is copied into a buffer. A write of less than 256 KiB takes its length and
//! 4 KiB, and a longer one takes 2 MiB. While these buffers fill their budget, the daemon reads further requests only as
//! fast as writes end, so the calls of all tenants can be slower.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use fuser::{FileHandle, ReplyData, ReplyWrite};

use super::FileIo;
use super::io::ReadFor;
use crate::at_once::run_without_blocking;
use crate::error::{Error, Kind};
use crate::fuse::open_files::parts::ReadStreamId;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::progress::{ReadCachingMode, ReadPattern};
use crate::fuse::open_files::request::{FileHandleOffset, WriteRequest};
use crate::fuse::open_files::table::Handle;
use crate::fuse::reply::{Answer, errno};
use crate::fuse::scheduler::schedule::RunOn;
use crate::os::direct::WriteBuffer;
use crate::store::SyncScope;
use crate::workers::pool::PoolJobKind;

/// The longest read that the event loop copies itself. Longer ones come many at once, and would delay other requests.
const MAX_EVENT_LOOP_READ_BYTES: u32 = 64 << 10;

/// The longest read that the event loop answers from data that was read ahead, which takes one copy instead of two.
const MAX_EVENT_LOOP_READ_AHEAD_BYTES: u32 = 2 * MAX_EVENT_LOOP_READ_BYTES;

/// How long an event loop waits for memory to buffer a write for the pool. It then does the write itself, without a copy. A
/// write that may evict must not run on the loop, so it gets a buffer beyond the memory budget.
const WRITE_BUFFER_BUDGET_TIMEOUT: Duration = Duration::from_secs(1);

impl FileIo {
    /// READ. `flags` are the descriptor's current ones; `None` for a read that fills the page cache.
    pub(crate) fn serve_read(
        self: &Arc<Self>,
        from: FileHandleOffset,
        size: u32,
        flags: Option<i32>,
        reply: ReplyData,
    ) {
        let handle = match self.shared.opens.require_handle(from.fh) {
            Ok(handle) => handle,
            Err(e) => return reply.error(errno(&e)),
        };
        let range = from.offset..from.offset.saturating_add(size.into());
        let now = Instant::now();
        self.shared.opens.activity.record_tenant_use(handle.open.tenant_epoch.number, now);
        let (stream, pattern) = match flags {
            Some(flags) if flags & libc::O_DIRECT == 0 => {
                return self.serve_buffered_read(handle, from.offset, size, ReadFor::Caller, reply);
            }
            Some(_) => (
                ReadStreamId::Direct(from.fh.0),
                handle.progress.note_and_classify_request(&range, ReadCachingMode::Direct, now),
            ),
            None => {
                let is_wide = self.shared.opens.has_wide_window.load(Ordering::Relaxed);
                let origin = if is_wide { ReadCachingMode::WideCache } else { ReadCachingMode::Cache };
                (
                    ReadStreamId::Cache(handle.open.node),
                    handle.open.uses.fills.note_and_classify_request(&range, origin, now),
                )
            }
        };
        // A reader that does not begin at the value's start relies on the read-ahead of the store's filesystem.
        if flags.is_none() && (pattern == ReadPattern::Random || !self.can_fill_cache_with_direct_io(&handle))
        {
            return self.serve_buffered_read(handle, from.offset, size, ReadFor::PageCache, reply);
        }
        let parts = self.claim_parts_and_read_ahead(&handle, stream, &range, pattern == ReadPattern::Load);
        if flags.is_some() && from.offset == 0 {
            self.read_ahead_files_opened_next(&handle, from.fh.0, size.into(), pattern == ReadPattern::Load);
        }
        let Some(parts) = parts else {
            return self.read_on_pool(handle, PoolJobKind::Load, move |io, handle| {
                reply.answer(
                    io.read_from_disk(handle, &range)
                        .and_then(|data| io.check_and_count_read_data(handle, data)),
                );
            });
        };
        let is_ready = parts.is_ready() && size <= MAX_EVENT_LOOP_READ_AHEAD_BYTES;
        let answer =
            move |io: &Self, handle: &Handle| reply.answer(io.bytes_from_read_ahead_parts(handle, &parts));
        if is_ready { answer(self, &handle) } else { self.read_on_pool(handle, PoolJobKind::Load, answer) }
    }

    fn serve_buffered_read(
        self: &Arc<Self>,
        handle: Arc<Handle>,
        offset: u64,
        size: u32,
        target: ReadFor,
        reply: ReplyData,
    ) {
        let read = move |io: &Self, handle: &Handle| io.read(handle, offset, size, target);
        let work = if size > MAX_EVENT_LOOP_READ_BYTES { PoolJobKind::Load } else { PoolJobKind::Lookup };
        match (size <= MAX_EVENT_LOOP_READ_BYTES).then(|| run_without_blocking(|| read(self, &handle))) {
            Some(done) if !done.as_ref().is_err_and(|e| e.kind() == Kind::WouldWait) => reply.answer(done),
            _ => self.read_on_pool(handle, work, move |io, handle| reply.answer(read(io, handle))),
        }
    }

    fn read_on_pool(
        self: &Arc<Self>,
        handle: Arc<Handle>,
        work: PoolJobKind,
        read: impl FnOnce(&Self, &Handle) + Send + 'static,
    ) {
        let io = Arc::clone(self);
        self.shared.workers.run_job_of_kind(work, move || read(&io, &handle));
    }

    pub(crate) fn serve_write(self: &Arc<Self>, request: WriteRequest, data: &[u8], mut reply: ReplyWrite) {
        // A write may evict on a full disk, or under a quota of the filesystem.
        let needs_room = self.store.allocator.might_filesystem_refuse_write(data.len() as u64);
        // If an in-place edit grows a value beyond the quota, that value is evicted, which may sync the disk.
        let may_sync = || {
            self.publisher.has_fsync_durability()
                && self
                    .shared
                    .opens
                    .require_handle(request.fh)
                    .is_ok_and(|it| it.node_edited_in_place().is_some())
        };
        let may_evict = needs_room || may_sync();
        let is_quick = !request.bypasses_page_cache(data.len())
            && !may_evict
            && self.scheduler.unfinished_write_behind(request.fh).is_none();
        if is_quick {
            let Some(unanswered) = self.write_and_answer(request, data, RunOn::Loop, reply) else { return };
            reply = unanswered;
        }
        let bytes = WriteBuffer::memory_bytes_for_copy(request.offset, data.len());
        let charge = self.shared.workers.write_memory_budget().charge(bytes, WRITE_BUFFER_BUDGET_TIMEOUT);
        if charge.is_none() && !may_evict {
            let Some(unanswered) = self.write_and_answer(request, data, RunOn::Loop, reply) else { return };
            reply = unanswered;
        }
        let io = Arc::clone(self);
        match WriteBuffer::copy_of(data, request.offset) {
            Ok(data) => self.shared.workers.run(move || {
                io.write_and_answer(request, &data, RunOn::Pool, reply);
                drop(data);
                drop(charge);
            }),
            Err(e) => {
                reply.answer(Err(io.fail_staged_value(request.fh, Error::os("cannot buffer a write", e))))
            }
        }
    }

    fn pending_write_of(&self, fh: FileHandle) -> Option<Arc<PendingWrite>> {
        self.shared.opens.require_handle(fh).ok()?.writing.clone()
    }

    /// Fails the handle's staged value with `e`, because a write could not be made. Returns `e`.
    fn fail_staged_value(&self, fh: FileHandle, e: Error) -> Error {
        if let Some(writing) = self.pending_write_of(fh) {
            writing.integrity.mark_failed_with_cause(&e);
        }
        e
    }

    /// Returns the reply unanswered if the write must run on the pool.
    fn write_and_answer(
        self: &Arc<Self>,
        request: WriteRequest,
        data: &[u8],
        on: RunOn,
        reply: ReplyWrite,
    ) -> Option<ReplyWrite> {
        // An eviction may wait, so only the pool makes one.
        let may_evict = on == RunOn::Pool;
        let mut unanswered = Some(reply);
        let answer_early = || {
            if let Some(reply) = unanswered.take() {
                reply.written(data.len() as u32);
            }
        };
        let written = self.write(request, data, may_evict, answer_early);
        let reply = unanswered?;
        match written {
            Err(e) if !may_evict && e.kind() == Kind::WouldWait => return Some(reply),
            // After a write that bypassed its cache, the kernel sends no FSYNC.
            Ok(n) if request.has_open_flag(libc::O_DSYNC) => {
                let scope =
                    if request.has_open_flag(libc::O_SYNC) { SyncScope::All } else { SyncScope::Data };
                self.fsync(request.fh, scope, move |synced| reply.answer(synced.map(|()| n)));
            }
            // An O_TMPFILE file gets no FLUSH, which would free a failed value's space, so the space is freed here.
            Err(e) if may_evict && !self.store.disk.has_ample_free_space() => {
                let writing = self.pending_write_of(request.fh);
                if let Some(writing) = writing.filter(|writing| writing.integrity.has_failed()) {
                    writing.staged.lock().truncate_if_failed_for_space();
                }
                reply.answer(Err(e));
            }
            written => reply.answer(written),
        }
        None
    }
}
