//! Reads a value ahead of a program that loads it from its start, where the daemon copies the data.
//!
//! The kernel sends a large O_DIRECT read as requests of 1 MiB, one after another, and fills its page cache with
//! few at a time. So at the first long request, the daemon reads the next [parts](super::parts) together.
//! It reads them with O_DIRECT, since a buffered reader's pages are cached in the mount anyway.
//!
//! No reader gets old bytes. Parts are begun and used only while nobody has the value open for writing, and
//! only while its size and ctime are what they were before the part was read.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use super::parts::{Part, Reader, Stream, overlap};
use super::table::{Handle, OpenInode};
use crate::at_once::at_once;
use crate::error::Result;
use crate::format::legacy::Span;
use crate::fuse::{CLOCK_TICK, Fs};
use crate::os::{self, Timespec, direct};
use crate::workers::pool::Work;

/// The coarsest time stamps of a store's filesystem, which ext4 has with inodes of 128 bytes.
const WHOLE_SECONDS: Duration = Duration::from_secs(1);

/// A READ that parts can answer.
pub(super) struct PartRead {
    range: Range<u64>,
    parts: Vec<Arc<Part>>,
}

impl PartRead {
    pub(super) fn is_ready(&self) -> bool {
        self.parts.iter().all(|part| matches!(part.data.get(), Some(Some(_))))
    }
}

/// Whether the next change of a file will give it another ctime.
fn has_passed(ctime: Timespec, now: SystemTime) -> bool {
    let precision = if ctime.nsec == 0 { WHOLE_SECONDS + CLOCK_TICK } else { CLOCK_TICK };
    now.duration_since(ctime.to_system_time()).is_ok_and(|age| age > precision)
}

/// Judges by one page well inside the value. The pages at its ends can be cached for a header or a partial block.
fn is_cold(open: &OpenInode) -> bool {
    let whole = || os::stat(&*open.file).ok().map(|attr| Span { offset: 0, bytes: attr.size_bytes });
    open.span.or_else(whole).is_some_and(|span| !direct::is_cached(&open.file, span.offset + span.bytes / 3))
}

impl Fs {
    /// Whether a handle reads a value that nobody has open for writing, through any inode.
    fn is_only_read(&self, handle: &Handle) -> bool {
        let open = &handle.open;
        let is_written = || open.is_written() || self.writes.is_open(open.node);
        handle.only_reads() && open.backing.is_none() && !is_written()
    }

    /// Whether the pages for a handle come from the disk, and need not be remembered for a shared map.
    pub(super) fn fills_from_disk(&self, handle: &Handle) -> bool {
        let uses = &handle.open.uses;
        self.is_only_read(handle)
            && *uses.is_cold.get_or_init(|| is_cold(&handle.open))
            && uses.cached_pages.lock().is_none()
    }

    /// Finds the parts for a request, and has the pool read those behind them.
    pub(super) fn claim_parts(
        self: &Arc<Self>,
        handle: &Arc<Handle>,
        stream: Stream,
        request: &Range<u64>,
        is_load: bool,
    ) -> Option<PartRead> {
        // A short request starts no reading ahead, but it may be for the end of a value that is being read ahead.
        if !is_load && !self.opens.parts.has_any(stream) {
            return None;
        }
        let now = SystemTime::now();
        let attr = at_once(|| self.content_attr(&handle.open)).ok()?;
        let range = overlap(request, &(0..attr.size_bytes));
        if range.is_empty() || range == (0..attr.size_bytes) {
            return None;
        }
        // A writer that has set this ctime is either still open now, or has written all its data.
        if !has_passed(attr.ctime, now) || !self.is_only_read(handle) {
            return None;
        }
        let tenant = handle.open.home.number;
        let reader = Reader { stream, tenant, size_bytes: attr.size_bytes, ctime: attr.ctime };
        let depth = if is_load { self.workers.depth().buffers } else { 0 };
        let claim = self.opens.parts.claim(reader, &range, depth, Instant::now());
        if !claim.ahead.is_empty() {
            let unread = claim.needed.iter().filter(|part| part.data.get().is_none());
            for part in unread.chain(&claim.ahead) {
                self.read_in_background(handle, part);
            }
        }
        (!claim.needed.is_empty()).then_some(PartRead { range, parts: claim.needed })
    }

    fn read_in_background(self: &Arc<Self>, handle: &Arc<Handle>, part: &Arc<Part>) {
        let fs = Arc::clone(self);
        let handle = Arc::downgrade(handle);
        let part = Arc::downgrade(part);
        self.workers.run_as(Work::Load, move || {
            if let Some((handle, part)) = handle.upgrade().zip(part.upgrade()) {
                fs.data_of(&handle, &part);
            }
        });
    }

    /// Reads a part, or waits for the thread that does.
    fn data_of<'a>(&self, handle: &Handle, part: &'a Part) -> Option<&'a [u8]> {
        let read = || {
            let data = self.read_from_disk(handle, &part.range).ok();
            stall!("read.part");
            data.filter(|data| data.len() as u64 == part.range.end - part.range.start)
        };
        part.data.get_or_init(read).as_deref()
    }

    /// The bytes of a request. If a part has failed, they are read alone, since the damage may lie beside them.
    pub(super) fn read_parts<'a>(&self, handle: &Handle, read: &'a PartRead) -> Result<Cow<'a, [u8]>> {
        let piece_of = |part: &'a Arc<Part>| {
            let Range { start, end } = overlap(&part.range, &read.range);
            self.data_of(handle, part)?
                .get((start - part.range.start) as usize..(end - part.range.start) as usize)
        };
        let pieces: Option<Vec<&[u8]>> = read.parts.iter().map(piece_of).collect();
        let data = match pieces.as_deref() {
            Some([whole]) => Cow::Borrowed(*whole),
            Some(pieces) => Cow::Owned(pieces.concat()),
            None => Cow::Owned(self.read_from_disk(handle, &read.range)?.to_vec()),
        };
        self.deliver(handle, data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ctime_that_the_next_write_could_repeat_proves_nothing() {
        let has_passed_at = |nsec, ms| {
            has_passed(Timespec { sec: 5, nsec }, SystemTime::UNIX_EPOCH + Duration::from_millis(ms))
        };
        assert_eq!([4000, 5010, 5030].map(|ms| has_passed_at(1, ms)), [false, false, true]);
        assert_eq!([5030, 6010, 6030].map(|ms| has_passed_at(0, ms)), [false, false, true]);
    }
}
