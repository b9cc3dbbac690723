//! Input and output on an open file, where the kernel does not do it by itself: read, write, allocate, seek, copy.
//!
//! Without passthrough, reads of a file that is open for writing in place bypass the page cache (from Linux 6.6 on), so that
//! they see the latest write. Of an unaligned O_DIRECT write under `--direct-io lenient`, only the partial blocks at either
//! end go through the page cache.
//!
//! # Reads and writes (docs/reference/files.md)
//!
//! - fallocate can allocate space, punch holes and zero ranges, if the store's filesystem can.
//!   Its other modes fail with EOPNOTSUPP.
//! - O_DIRECT works with any alignment where the daemon copies the data, as with `--passthrough off`.
//! - With passthrough, `fcntl(F_SETFL)` does not change O_DIRECT or O_APPEND, and `posix_fadvise` drops
//!   nothing from the page cache.
//! - Without passthrough, simultaneous changes of one page by a memory map and by write(2) are merged only for the 16,384
//!   most recently used pages.

use std::fs::File;
use std::ops::{Deref, Range};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use fuser::FileHandle;

use super::FileIo;
use crate::at_once::require_waiting_allowed;
use crate::error::{Error, Kind, Result};
use crate::format::legacy::Span;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::open_files::request::{FileHandleOffset, WriteRequest};
use crate::fuse::open_files::table::Handle;
use crate::fuse::writes::rules;
use crate::fuse::writes::state::WriteEvent;
use crate::os::direct::{self, AlignedBuffer};
use crate::os::{self, Attr};
use crate::store::space::allocator::growth::{Allocation, Written};

const WHOLE_FILE_RANGE: Range<u64> = 0..u64::MAX;

/// Where the kernel puts the bytes of a READ.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadFor {
    PageCache,
    Caller,
}

/// The file that a handle reads. `span` is the value's range in it, if it is an attached file with several values.
struct ReadSource {
    file: Arc<File>,
    span: Option<Span>,
}

impl ReadSource {
    /// Translates a range of the value into a range of the file, clipped to the value's end.
    fn file_span_of_value_range(&self, offset: u64, bytes: u64) -> Span {
        self.span.map_or(Span { offset, bytes }, |span| {
            let from = offset.min(span.bytes);
            Span { offset: span.offset + from, bytes: bytes.min(span.bytes - from) }
        })
    }
}

impl FileIo {
    /// Returns the file that a handle reads, once any acknowledged write that overlaps `range` has reached it.
    fn source_after_overlapping_write(&self, handle: &Handle, range: &Range<u64>) -> Result<ReadSource> {
        let own = handle.file.file_after_overlapping_write(range)?;
        let span = handle.open.span.filter(|_| handle.only_reads());
        let moved =
            if span.is_some() { self.view.record_copied_from_mooncake_value(&handle.open)? } else { None };
        let file = Arc::clone(moved.unwrap_or(own));
        Ok(ReadSource { file, span: span.filter(|_| moved.is_none()) })
    }

    /// READ through the page cache of the store's filesystem.
    pub(super) fn read(&self, handle: &Handle, offset: u64, size: u32, target: ReadFor) -> Result<Vec<u8>> {
        let pages = &handle.open.uses.cached_pages;
        let tracked = (target == ReadFor::PageCache)
            .then(|| pages.try_lock().map_or_else(|| require_waiting_allowed().map(|()| pages.lock()), Ok));
        // Keep the lock on `cached_pages` during the read only if a write can race with the read.
        let is_written = || handle.is_overwriting_through_old_inode() || handle.open.has_writers();
        let tracked = tracked.transpose()?.filter(|tracked| tracked.is_some() || is_written());
        let content =
            self.source_after_overlapping_write(handle, &(offset..offset.saturating_add(size.into())))?;
        let span = content.file_span_of_value_range(offset, size.into());
        let data = self.check_and_count_read_data(
            handle,
            os::read_range(&content.file, span.offset, span.bytes as usize)?,
        )?;
        if let Some(mut tracked) = tracked {
            // Copy the pages now: once an overwrite is published, others can write it unseen through its new inode.
            let copy = handle.is_overwriting_through_old_inode().then_some(data.as_slice());
            self.shared.opens.mapped.note_cache_filling_read(&mut tracked, offset, size as usize, copy);
            let is_own =
                |writing: &PendingWrite| writing.node == handle.written_node() && !handle.only_reads();
            for writing in self.view.staged_writes_through_inode(handle.open.node) {
                // Mark every write that could be mapped, since a later map finds these pages cached and sends no READ.
                if is_own(&writing) || writing.state(|write| write.is_read_write) {
                    writing.apply_event(WriteEvent::Mapped);
                }
            }
        }
        Ok(data)
    }

    /// Reads a range of a value past the page cache.
    pub(super) fn read_from_disk(&self, handle: &Handle, range: &Range<u64>) -> Result<AlignedBuffer> {
        let content = self.source_after_overlapping_write(handle, range)?;
        let span = content.file_span_of_value_range(range.start, range.end - range.start);
        let data = direct::read_at(&content.file, span.offset, span.bytes as usize);
        data.map_err(|e| Error::os("cannot read a value", e))
    }

    /// The last step of every READ. It checks that the data may be given out, and counts it.
    pub(super) fn check_and_count_read_data<T: Deref<Target = [u8]>>(
        &self,
        handle: &Handle,
        data: T,
    ) -> Result<T> {
        // Checked after the read, since a value that grows too much is marked as discarded before it is truncated.
        handle.require_no_lost_data()?;
        self.check_edit_fits_quota(handle)?;
        self.store.counters.read_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        Ok(data)
    }

    /// Serves a WRITE. An append goes to the file's true end, since another process's CREATE may have reset the length in
    /// the kernel. Once this has called `answer_early`, an error only marks the staged value as failed.
    /// Unless it `may_evict`, a write that needs a grant of space does nothing, and fails with [`Kind::WouldWait`].
    pub(super) fn write(
        &self,
        request: WriteRequest,
        data: &[u8],
        may_evict: bool,
        answer_early: impl FnOnce(),
    ) -> Result<u32> {
        let WriteRequest { who, fh, offset, .. } = request;
        let handle = self.shared.opens.require_handle(fh)?;
        let file = handle.file_to_change()?;
        handle.check_not_cancelled_by_removal()?;
        self.shared.opens.activity.record_tenant_use(handle.open.tenant_epoch.number, Instant::now());
        let attr = os::stat(&**file)?;
        let at = if request.has_open_flag(libc::O_APPEND) { attr.size_bytes } else { offset };
        let range = at..at.saturating_add(data.len() as u64);
        if !may_evict && !self.store.allocator.needs_no_grant(handle.written_node(), &attr, range.end) {
            return Err(Error::new(Kind::WouldWait, "a grant of space"));
        }
        self.check_space_for_write(&handle, file, &attr, at, data.len() as u64)?;
        if may_evict && handle.node_edited_in_place().is_none() {
            self.store
                .allocator
                .evict_before_write_if_disk_low(handle.open.tenant_epoch.number, data.len() as u64);
        }
        let tracked = handle.open.backing.is_none().then(|| handle.open.uses.cached_pages.lock());
        let pages = tracked.as_deref().copied().flatten();
        let merged =
            self.shared.opens.mapped.record_write_and_merge_bytes(pages, file, request.source, at, data);
        let merged = merged.map_err(|e| Error::os("cannot read a mapped page", e));
        let data = &*merged.inspect_err(|e| {
            handle.writing.iter().for_each(|writing| writing.integrity.mark_failed_with_cause(e))
        })?;
        if let Some(writing) = &handle.writing {
            writing.apply_event(WriteEvent::Wrote(self.shared.opens.processes.unverified_process(who)));
            writing.hash_write(at, data);
        }
        let behind = self.begin_write_behind(&handle, request, range).inspect(|_| answer_early());
        // Unlock the cached pages if the write was acknowledged early: overlapping reads wait for that write anyway.
        let tracked = tracked.filter(|_| behind.is_none());
        let write =
            if request.bypasses_page_cache(data.len()) { direct::write_all_at } else { File::write_all_at };
        let write = || {
            step!("write.data");
            write(file, data, at).map_err(|e| Error::os("cannot write a value", e))
        };
        let written = match may_evict {
            true => self.store.allocator.write_with_evict_and_retry(
                handle.open.tenant_epoch.number,
                data.len() as u64,
                write,
            ),
            false => write(),
        };
        if let (Err(e), Some(writing)) = (&written, &handle.writing) {
            writing.invalidate_checksum();
            writing.integrity.mark_failed_with_cause(e);
        }
        drop(tracked);
        written?;
        self.store.counters.written_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        drop(behind);
        if let Some(writing) =
            handle.writing.as_ref().filter(|w| handle.is_overwriting_through_old_inode() && !w.is_staged())
        {
            self.view.invalidate_new_inode(writing);
        }
        Ok(data.len() as u32)
    }

    /// Refuses a write after which the value could never be published or kept. A refusal also fails a staged value for
    /// good, since it then lacks data whatever its writer does next.
    fn check_space_for_write(
        &self,
        handle: &Handle,
        file: &File,
        attr: &Attr,
        at: u64,
        bytes: u64,
    ) -> Result<()> {
        match (handle.node_edited_in_place(), &handle.writing) {
            (Some(id), _) => {
                let end = at.saturating_add(bytes);
                let count = |e: &Error| {
                    handle.writing.iter().for_each(|writing| writing.integrity.count_if_refused(e))
                };
                self.store
                    .allocator
                    .check_space_for_edit(id, file, attr, at..end, handle.is_short_of_room)
                    .inspect_err(count)
            }
            (None, Some(writing)) => {
                writing.integrity.require_no_data_lost()?;
                handle.refuse_growth_for_map(at)?;
                self.publisher.refuse_write_of_a_part(writing, at)?;
                let room = match self.store.allocator.check_space_for_staged_write(
                    writing.node,
                    file,
                    attr,
                    at,
                    bytes,
                ) {
                    Ok(Some(growth)) if writing.state(rules::is_close_maybe_unchecked) => {
                        self.store.writer.require_room_to_publish(writing.node, growth)
                    }
                    checked => checked.map(drop),
                };
                room.inspect_err(|e| writing.integrity.mark_failed_with_cause(e))
            }
            (None, None) => Ok(()),
        }
    }

    /// Returns a handle, or fails: [`Kind::Stale`] after a removal, [`Kind::NoSpace`] if its edit outgrew the quota.
    pub(super) fn usable_handle(&self, fh: FileHandle) -> Result<Arc<Handle>> {
        let handle = self.shared.opens.require_handle(fh)?;
        handle
            .check_not_cancelled_by_removal()
            .and_then(|()| self.check_edit_fits_quota(&handle))
            .map(|()| handle)
    }

    /// Fails if the handle edits a value in place that has outgrown the quota.
    fn check_edit_fits_quota(&self, handle: &Handle) -> Result<()> {
        handle
            .node_edited_in_place()
            .map_or(Ok(()), |id| self.store.allocator.require_edited_value_within_quota(id))
    }

    /// Serves FALLOCATE. Space beyond the quota is refused at once. It may wait for another FALLOCATE or for evictions.
    pub(crate) fn fallocate(&self, fh: FileHandle, range: Allocation) -> Result<()> {
        let handle = self.usable_handle(fh)?;
        handle.refuse_growth_for_map(range.offset.saturating_add(range.length))?;
        let file = handle.file_to_change()?;
        handle.writing.iter().for_each(|writing| writing.invalidate_checksum());
        let id = handle.written_node();
        let is_edited = handle.node_edited_in_place().is_some();
        match handle.writing.as_ref().filter(|_| !is_edited) {
            Some(writing) => {
                self.store.writer.fallocate_staged_value(id, file, &writing.integrity, range).inspect(|()| {
                    _ = writing.apply_event(WriteEvent::Sized(range.offset.saturating_add(range.length)))
                })
            }
            None => self.store.writer.allocate(id, file, Written::InPlace, range),
        }
    }

    /// LSEEK for holes and data.
    pub(crate) fn lseek(&self, fh: FileHandle, offset: u64, whence: fuser::Whence) -> Result<u64> {
        let outside = || Error::new(Kind::Io(libc::ENXIO), "past the end of the value");
        let what = match whence {
            fuser::Whence::Hole => os::Hole::Hole,
            fuser::Whence::Data => os::Hole::Data,
        };
        let ReadSource { file, span } =
            self.source_after_overlapping_write(&*self.shared.opens.require_handle(fh)?, &WHOLE_FILE_RANGE)?;
        match span {
            None => os::seek_hole(&*file, what, offset),
            // A value that is a range of a larger file counts as having no holes.
            Some(span) if offset < span.bytes => Ok(if what == os::Hole::Data { offset } else { span.bytes }),
            Some(_) => Err(outside()),
        }
    }

    /// COPY_FILE_RANGE between two open files of the mount.
    pub(crate) fn copy_range(
        &self,
        from: FileHandleOffset,
        to: FileHandleOffset,
        length: u64,
    ) -> Result<u64> {
        let source = self.shared.opens.require_handle(from.fh)?;
        let target = self.shared.opens.require_handle(to.fh)?;
        let file = target.file_to_change()?;
        target.check_not_cancelled_by_removal()?;
        let content = self.source_after_overlapping_write(&source, &WHOLE_FILE_RANGE)?;
        source.require_no_lost_data()?;
        let Span { offset, bytes } = content.file_span_of_value_range(from.offset, length.min(1 << 30));
        let left = os::stat(&*content.file)?.size_bytes.saturating_sub(offset);
        self.check_space_for_write(&target, file, &os::stat(&**file)?, to.offset, left.min(bytes))?;
        target.writing.iter().for_each(|writing| writing.invalidate_checksum());
        let copy = || os::copy_between(&content.file, offset, file, to.offset, bytes as usize);
        let copied =
            self.store.allocator.run_with_eviction_on_filesystem_quota(target.open.tenant_epoch.number, copy);
        // Only a disk error fails the value. After any other error, programs fall back to write(2).
        if let (Err(e), Some(writing)) = (&copied, &target.writing)
            && e.is_of_disk()
        {
            writing.integrity.mark_failed_with_cause(e);
        }
        copied.map(|bytes| bytes as u64)
    }
}
