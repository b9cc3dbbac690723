//! Reads a value ahead of a program that loads it from its start, where the daemon copies the data.
//!
//! The kernel sends a large O_DIRECT read as requests of 1 MiB, one after another, and fills its page cache with
//! few at a time. So at the first long request, the daemon reads the next [parts](crate::fuse::open_files::parts) together.
//! It reads them with O_DIRECT, since a buffered reader's pages are cached in the mount anyway.
//! The first read of a [batch](crate::fuse::open_files::batch) of files begins the parts of the later ones.
//!
//! No reader gets old bytes. Parts are begun and used only while nobody is writing the value, and only while its
//! size and times are what they were before the part was read.
//!
//! While another tenant has used a file in the last 2 s, the daemon reads at most 8 MiB ahead for a tenant.
//!
//! # Reading ahead (docs/reference/files.md)
//!
//! Without passthrough, the kernel carries out a program's AIO or io_uring reads with O_DIRECT one after another.
//! So open a batch of files in one thread before you load the first, and the daemon reads those of up to 8 MiB ahead.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use super::FileIo;
use crate::at_once::run_without_blocking;
use crate::error::Result;
use crate::format::legacy::Span;
use crate::fuse::KERNEL_CLOCK_GRANULARITY;
use crate::fuse::open_files::batch::ReadAheadBatchMember;
use crate::fuse::open_files::parts::{
    MAX_READ_AHEAD_PARTS_PER_READER, READ_AHEAD_PART_BYTES, ReadAheadPart, ReadStreamId,
    TenantReadAheadLimits, VersionedReadStream, overlap,
};
use crate::fuse::open_files::table::{Handle, OpenInode};
use crate::key::TenantNumber;
use crate::os::{self, Attr, Timespec, direct};
use crate::workers::pool::PoolJobKind;

/// The coarsest time stamps of a store's filesystem, which ext4 has with inodes of 128 bytes.
const COARSEST_TIMESTAMP_PRECISION: Duration = Duration::from_secs(1);

/// A READ request that can be answered from the chunks of its value that the daemon reads ahead.
pub(super) struct ReadAheadRequest {
    range: Range<u64>,
    parts: Vec<Arc<ReadAheadPart>>,
}

impl ReadAheadRequest {
    pub(super) fn is_ready(&self) -> bool {
        self.parts.iter().all(|part| matches!(part.data.get(), Some(Some(_))))
    }
}

/// Whether the next write to a file will give it another time stamp than `stamp`.
fn will_next_write_change_timestamp(stamp: Timespec, now: SystemTime) -> bool {
    let precision = if stamp.nsec == 0 {
        COARSEST_TIMESTAMP_PRECISION + KERNEL_CLOCK_GRANULARITY
    } else {
        KERNEL_CLOCK_GRANULARITY
    };
    now.duration_since(stamp.to_system_time()).is_ok_and(|age| age > precision)
}

/// Whether a value is not in the page cache, judged by one inner page. A header or a partial block may cache the ends.
fn is_absent_from_page_cache(open: &OpenInode) -> bool {
    let file = open.file.file_after_write_blocking();
    let whole = || os::stat(&**file).ok().map(|attr| Span { offset: 0, bytes: attr.size_bytes });
    open.span.or_else(whole).is_some_and(|span| !direct::is_cached(file, span.offset + span.bytes / 3))
}

impl FileIo {
    /// Whether nobody writes the handle's value, through any inode. An O_RDWR handle (as NIXL's) counts once it writes.
    fn has_no_writers(&self, handle: &Handle) -> bool {
        let open = &handle.open;
        let is_edited =
            open.uses.edits.load(Ordering::SeqCst) > 0 && open.uses.was_edited.load(Ordering::SeqCst);
        let is_written = || is_edited || open.is_being_created() || self.shared.writes.is_open(open.node);
        handle.writing.is_none() && open.backing.is_none() && !is_written()
    }

    /// Whether READs that fill the kernel's cache can use O_DIRECT: the record is not in the store's page cache, nobody
    /// writes it, and none of its pages is tracked in `MappedPages`.
    pub(super) fn can_fill_cache_with_direct_io(&self, handle: &Handle) -> bool {
        let uses = &handle.open.uses;
        !handle.open.has_writers()
            && self.has_no_writers(handle)
            && *uses.is_cold.get_or_init(|| is_absent_from_page_cache(&handle.open))
            && uses.cached_pages.lock().is_none()
    }

    /// Finds the read-ahead parts that cover a request, and has the thread pool read the parts that follow them.
    pub(super) fn claim_parts_and_read_ahead(
        self: &Arc<Self>,
        handle: &Arc<Handle>,
        stream: ReadStreamId,
        request: &Range<u64>,
        is_load: bool,
    ) -> Option<ReadAheadRequest> {
        // A short request starts no reading ahead, but it may be for the end of a value that is being read ahead.
        let has_parts = || self.shared.opens.parts.has_any(stream);
        if !is_load && !has_parts() {
            return None;
        }
        let reader = self.sample_value_version(handle, stream)?;
        let range = overlap(request, &(0..reader.size_bytes));
        if range.is_empty() || range == (0..reader.size_bytes) && !has_parts() {
            return None;
        }
        let allowed =
            if is_load { self.read_ahead_limits_of(reader.tenant) } else { TenantReadAheadLimits::default() };
        let claim = self.shared.opens.parts.find_or_add_for_request(reader, &range, allowed, Instant::now());
        if !claim.ahead.is_empty() {
            let unread = claim.needed.iter().filter(|part| part.data.get().is_none());
            for part in unread.chain(&claim.ahead) {
                self.read_part_in_background(handle, part);
            }
        }
        (!claim.needed.is_empty()).then_some(ReadAheadRequest { range, parts: claim.needed })
    }

    /// Samples the size and times of a handle's value. Returns `None` if the value could change without changing them.
    fn sample_value_version(&self, handle: &Handle, stream: ReadStreamId) -> Option<VersionedReadStream> {
        let now = SystemTime::now();
        let Attr { size_bytes, ctime, mtime, .. } =
            run_without_blocking(|| self.view.stat_open_value(&handle.open)).ok()?;
        let was_edited = handle.open.uses.was_edited.load(Ordering::SeqCst);
        // An open with O_RDWR flags the record, which sets its ctime. So until the first edit, an old mtime is enough.
        let shows_next_write = will_next_write_change_timestamp(ctime, now)
            || !was_edited && will_next_write_change_timestamp(mtime, now);
        let reader = VersionedReadStream {
            stream,
            tenant: handle.open.tenant_epoch.number,
            size_bytes,
            ctime,
            mtime,
            was_edited,
        };
        // Check for writers after reading the times: a writer that set them is either still open, or has written all data.
        (shows_next_write && self.has_no_writers(handle)).then_some(reader)
    }

    fn read_ahead_limits_of(&self, tenant: TenantNumber) -> TenantReadAheadLimits {
        let has_neighbour = self.shared.opens.activity.is_other_tenant_active(tenant, Instant::now());
        TenantReadAheadLimits { depth: self.shared.workers.tenant_concurrency().buffers, has_neighbour }
    }

    /// Notes an O_DIRECT read at offset 0. If the whole file is read, prefetches the files that its thread opened next.
    pub(super) fn read_ahead_files_opened_next(
        self: &Arc<Self>,
        handle: &Handle,
        number: u64,
        bytes: u64,
        is_load: bool,
    ) {
        let member = handle.read_ahead_batch_member(number);
        self.shared.opens.unread.remove(member);
        if self.shared.opens.unread.next_opened_by_same_thread(member).is_none() {
            return;
        }
        let reads_all = || {
            run_without_blocking(|| self.view.stat_open_value(&handle.open))
                .is_ok_and(|attr| bytes >= attr.size_bytes)
        };
        if !is_load && !reads_all() {
            return;
        }
        let io = Arc::clone(self);
        // One job does this, so that the event loop does not wait while the pool starts a thread for each part.
        self.shared.workers.run_job_of_kind(PoolJobKind::Lookup, move || {
            while let Some(next) = io.shared.opens.unread.next_opened_by_same_thread(member)
                && io.read_whole_file_ahead(next)
            {
                io.shared.opens.unread.remove(next);
            }
        });
    }

    /// Reads a whole file ahead, if it is short and unwritten. Returns `false` if that would exceed its tenant's limit.
    fn read_whole_file_ahead(self: &Arc<Self>, member: ReadAheadBatchMember) -> bool {
        let Some(handle) = self.shared.opens.handle(member.handle) else { return true };
        let reader = self.sample_value_version(&handle, ReadStreamId::Direct(member.handle));
        // A longer value is skipped, since its own read-ahead keeps the drive busy.
        let Some(reader) = reader.filter(|reader| {
            reader.size_bytes <= MAX_READ_AHEAD_PARTS_PER_READER as u64 * READ_AHEAD_PART_BYTES
        }) else {
            return true;
        };
        let allowed = self.read_ahead_limits_of(reader.tenant);
        let Some(parts) = self.shared.opens.parts.add_parts_for_whole_value(reader, allowed, Instant::now())
        else {
            return false;
        };
        for part in &parts {
            self.read_part_in_background(&handle, part);
        }
        true
    }

    fn read_part_in_background(self: &Arc<Self>, handle: &Arc<Handle>, part: &Arc<ReadAheadPart>) {
        let io = Arc::clone(self);
        let handle = Arc::downgrade(handle);
        let part = Arc::downgrade(part);
        self.shared.workers.run_job_of_kind(PoolJobKind::Load, move || {
            if let Some((handle, part)) = handle.upgrade().zip(part.upgrade()) {
                io.read_or_await_part(&handle, &part);
            }
        });
    }

    /// Reads one read-ahead part from the disk, or waits for the thread that is reading it.
    fn read_or_await_part<'a>(&self, handle: &Handle, part: &'a ReadAheadPart) -> Option<&'a [u8]> {
        let read = || {
            let data = self.read_from_disk(handle, &part.range).ok();
            stall!("read.part");
            data.filter(|data| data.len() as u64 == part.range.end - part.range.start)
        };
        part.data.get_or_init(read).as_deref()
    }

    /// Assembles a READ's bytes from read-ahead parts. If one has failed, reads just those bytes, which may be undamaged.
    pub(super) fn bytes_from_read_ahead_parts<'a>(
        &self,
        handle: &Handle,
        read: &'a ReadAheadRequest,
    ) -> Result<Cow<'a, [u8]>> {
        let piece_of = |part: &'a Arc<ReadAheadPart>| {
            let Range { start, end } = overlap(&part.range, &read.range);
            self.read_or_await_part(handle, part)?
                .get((start - part.range.start) as usize..(end - part.range.start) as usize)
        };
        let pieces: Option<Vec<&[u8]>> = read.parts.iter().map(piece_of).collect();
        let data = match pieces.as_deref() {
            Some([whole]) => Cow::Borrowed(*whole),
            Some(pieces) => Cow::Owned(pieces.concat()),
            None => Cow::Owned(self.read_from_disk(handle, &read.range)?.to_vec()),
        };
        self.check_and_count_read_data(handle, data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ctime_that_the_next_write_could_repeat_proves_nothing() {
        let has_passed_at = |nsec, ms| {
            will_next_write_change_timestamp(
                Timespec { sec: 5, nsec },
                SystemTime::UNIX_EPOCH + Duration::from_millis(ms),
            )
        };
        assert_eq!([4000, 5010, 5030].map(|ms| has_passed_at(1, ms)), [false, false, true]);
        assert_eq!([5030, 6010, 6030].map(|ms| has_passed_at(0, ms)), [false, false, true]);
    }
}
