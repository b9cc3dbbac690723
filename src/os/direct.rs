//! Reads and writes that bypass the page cache, at any offset and of any length.
//!
//! Whole blocks go through a second descriptor that has O_DIRECT. The partial blocks at the ends of a write use the page cache, and so
//! does everything on a filesystem that refuses O_DIRECT.

use std::fs::File;
use std::io;
use std::ops::{Deref, Range};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use memmap2::{Advice, MmapMut, MmapOptions};
use parking_lot::Mutex;
use rustix::fs::OFlags;

/// Alignment of memory, offset and length. It satisfies every device with sectors of up to 4 KiB.
const DIRECT_IO_ALIGNMENT: usize = 4096;
/// An [`AlignedBuffer`] is one transparent huge page, where the kernel has one. The kernel pins a buffer page by page for
/// each transfer. With small pages, that and the longer scatter lists take a third of the daemon's time for a read.
const HUGE_PAGE: usize = 2 << 20;
/// A write shorter than this is copied to the heap, since it would leave most of a huge page unused.
const LEAST_HUGE_PAGE_WRITE_BYTES: usize = 256 << 10;
/// How long a buffer is kept for reuse. A new one must be cleared, which costs more than the copy into it.
const IDLE_BUFFER_LIFETIME: Duration = Duration::from_secs(10);

/// The unused buffers, in the order of their last use.
static SPARE: Mutex<Vec<(Instant, MmapMut)>> = Mutex::new(Vec::new());

/// Frees the buffers that have been unused for a while.
pub(crate) fn free_unused_buffers(now: Instant) {
    let mut spare = SPARE.lock();
    let count = spare.partition_point(|(used_at, _)| *used_at + IDLE_BUFFER_LIFETIME <= now);
    let _unused = Vec::from_iter(spare.drain(..count));
    // Unmapping is slow, so release the lock before the buffers are dropped.
    drop(spare);
}

/// Bytes of a file, placed in memory so that the file's blocks start at aligned addresses.
pub(crate) struct AlignedBuffer {
    /// `None` only during the drop.
    memory: Option<MmapMut>,
    content: Range<usize>,
}

impl AlignedBuffer {
    /// Allocates a buffer for the whole blocks that cover `length` bytes at `offset`.
    fn new(offset: u64, length: usize) -> io::Result<AlignedBuffer> {
        // One more huge page, since Linux before 6.7 does not align a mapping. Pages that are never touched take no memory.
        let mapped_bytes = (offset_within_block(offset) + length).next_multiple_of(HUGE_PAGE) + HUGE_PAGE;
        let spare =
            SPARE.lock().pop().map(|(_, memory)| memory).filter(|memory| memory.len() >= mapped_bytes);
        let memory = match spare {
            Some(memory) => memory,
            // A kernel without huge pages refuses the advice.
            None => MmapMut::map_anon(mapped_bytes).inspect(|memory| _ = memory.advise(Advice::HugePage))?,
        };
        let start = memory.as_ptr().addr().wrapping_neg() % HUGE_PAGE + offset_within_block(offset);
        Ok(AlignedBuffer { memory: Some(memory), content: start..start + length })
    }

    fn slice_mut(&mut self, range: Range<usize>) -> &mut [u8] {
        &mut self.memory.as_deref_mut().unwrap_or_default()[range]
    }
}

impl Deref for AlignedBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory.as_deref().unwrap_or_default()[self.content.clone()]
    }
}

impl Drop for AlignedBuffer {
    fn drop(&mut self) {
        SPARE.lock().extend(self.memory.take().map(|memory| (Instant::now(), memory)));
    }
}

/// A copy of data that will be written, placed in memory so that the file's blocks start at aligned addresses.
pub(crate) enum WriteBuffer {
    /// The data is in `bytes`, from `start` on.
    Short {
        bytes: Vec<u8>,
        start: usize,
    },
    Long(AlignedBuffer),
}

impl WriteBuffer {
    /// The memory that a copy of `length` bytes for `offset` takes.
    pub(crate) fn memory_bytes_for_copy(offset: u64, length: usize) -> usize {
        if length < LEAST_HUGE_PAGE_WRITE_BYTES {
            return length + DIRECT_IO_ALIGNMENT;
        }
        (offset_within_block(offset) + length).next_multiple_of(HUGE_PAGE)
    }

    /// Copies data that will be written at `offset`.
    pub(crate) fn copy_of(data: &[u8], offset: u64) -> io::Result<WriteBuffer> {
        if data.len() < LEAST_HUGE_PAGE_WRITE_BYTES {
            let mut bytes: Vec<u8> =
                Vec::with_capacity(WriteBuffer::memory_bytes_for_copy(offset, data.len()));
            let start = offset_within_block(offset).wrapping_sub(bytes.as_ptr().addr()) % DIRECT_IO_ALIGNMENT;
            bytes.resize(start, 0);
            bytes.extend_from_slice(data);
            return Ok(WriteBuffer::Short { bytes, start });
        }
        let mut buffer = AlignedBuffer::new(offset, data.len())?;
        buffer.slice_mut(buffer.content.clone()).copy_from_slice(data);
        Ok(WriteBuffer::Long(buffer))
    }
}

impl Deref for WriteBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            WriteBuffer::Short { bytes, start } => &bytes[*start..],
            WriteBuffer::Long(buffer) => buffer,
        }
    }
}

fn offset_within_block(offset: u64) -> usize {
    (offset % DIRECT_IO_ALIGNMENT as u64) as usize
}

/// The part of `length` bytes at `offset` that consists of whole blocks.
pub(crate) fn range_of_whole_blocks(offset: u64, length: usize) -> Range<usize> {
    let start = offset_within_block(offset.wrapping_neg()).min(length);
    start..start + (length - start) / DIRECT_IO_ALIGNMENT * DIRECT_IO_ALIGNMENT
}

/// Opens a file again with O_DIRECT; `None` where its filesystem refuses that, or no descriptor is free.
fn reopen_with_o_direct(file: &File, access: OFlags) -> Option<File> {
    super::reopen::reopen(file, access | OFlags::DIRECT).ok()
}

/// Whether a direct transfer failed because the filesystem needs another alignment than [`DIRECT_IO_ALIGNMENT`].
fn is_misaligned(e: &io::Error) -> bool {
    e.raw_os_error() == Some(libc::EINVAL)
}

/// Writes all of `data`. Unless that is in a [`WriteBuffer`], it may go through the page cache.
pub(crate) fn write_all_at(file: &File, data: &[u8], offset: u64) -> io::Result<()> {
    let Some(direct) = reopen_with_o_direct(file, OFlags::WRONLY) else {
        return file.write_all_at(data, offset);
    };
    let Range { start, end } = range_of_whole_blocks(offset, data.len());
    if start < end {
        crate::at_once::assert_off_event_loop("a direct write");
    }
    file.write_all_at(&data[..start], offset)?;
    let rest = match direct.write_all_at(&data[start..end], offset + start as u64) {
        Ok(()) => end,
        Err(e) if is_misaligned(&e) => start,
        Err(e) => return Err(e),
    };
    file.write_all_at(&data[rest..], offset + rest as u64)
}

/// Reads `length` bytes, or up to the end of the file.
pub(crate) fn read_at(file: &File, offset: u64, length: usize) -> io::Result<AlignedBuffer> {
    crate::at_once::assert_off_event_loop("a direct read");
    let mut buffer = AlignedBuffer::new(offset, length)?;
    let head = offset_within_block(offset);
    let first = buffer.content.start - head;
    let blocks = buffer.slice_mut(first..first + (head + length).next_multiple_of(DIRECT_IO_ALIGNMENT));
    let mut direct = reopen_with_o_direct(file, OFlags::RDONLY);
    let mut filled = 0;
    while filled < head + length {
        match direct
            .as_ref()
            .unwrap_or(file)
            .read_at(&mut blocks[filled..], offset - head as u64 + filled as u64)
        {
            Ok(0) => break,
            Ok(n) => filled += n,
            Err(e) if is_misaligned(&e) && direct.is_some() => direct = None,
            Err(e) => return Err(e),
        }
    }
    buffer.content.end = buffer.content.start + filled.saturating_sub(head).min(length);
    Ok(buffer)
}

/// Whether the page with this offset is in the page cache. Returns `true` if the kernel does not tell.
#[expect(unsafe_code, reason = "rustix does not have mincore(2)")]
pub(crate) fn is_cached(file: &File, offset: u64) -> bool {
    let start = offset - offset % rustix::param::page_size() as u64;
    let Ok(page) = MmapOptions::new().offset(start).len(1).map_raw_read_only(file) else { return true };
    let mut state = 1;
    // SAFETY: the address is that of one mapped page, for which the kernel writes one byte. The page is not read.
    unsafe { libc::mincore(page.as_mut_ptr().cast(), 1, &raw mut state) };
    state & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::random::Random;

    #[test]
    fn whole_blocks_leave_out_the_partial_ends() {
        assert_eq!(range_of_whole_blocks(0, 8192), 0..8192);
        assert_eq!(range_of_whole_blocks(1, 8192), 4095..8191);
        assert_eq!(range_of_whole_blocks(4096, 9000), 0..8192);
        assert!(range_of_whole_blocks(1, 4096).is_empty() && range_of_whole_blocks(7, 3).is_empty());
    }

    #[test]
    fn a_copy_of_any_length_is_aligned_as_its_offset() {
        for length in
            [1, DIRECT_IO_ALIGNMENT, LEAST_HUGE_PAGE_WRITE_BYTES - 1, LEAST_HUGE_PAGE_WRITE_BYTES, 1 << 20]
        {
            let data: Vec<u8> = (0..length).map(|n| (n % 251) as u8).collect();
            for offset in [0, 1, 4095, 12_345] {
                let copy = WriteBuffer::copy_of(&data, offset).unwrap();
                assert!(*copy == data, "{length} at {offset}");
                assert_eq!(
                    copy.as_ptr().addr() % DIRECT_IO_ALIGNMENT,
                    offset_within_block(offset),
                    "{length} at {offset}"
                );
                assert!(
                    WriteBuffer::memory_bytes_for_copy(offset, length) <= 8 * length + DIRECT_IO_ALIGNMENT
                );
            }
        }
    }

    #[test]
    fn any_offset_and_length_reads_back() {
        let file = tempfile::tempfile().unwrap();
        let mut expected = Vec::new();
        let mut random = Random(35);
        for round in 0..200_u8 {
            let mut near_a_block =
                |blocks| (random.below(blocks) * DIRECT_IO_ALIGNMENT + random.below(3)).saturating_sub(1);
            let at = near_a_block(8);
            let length = near_a_block(4).max(1);
            let data: Vec<u8> = (0..length).map(|n| (n % 251) as u8 ^ round).collect();
            write_all_at(&file, &WriteBuffer::copy_of(&data, at as u64).unwrap(), at as u64).unwrap();
            expected.resize(expected.len().max(at + length), 0);
            expected[at..at + length].copy_from_slice(&data);
            let at = near_a_block(14);
            let length = near_a_block(4);
            let within = at.min(expected.len())..(at + length).min(expected.len());
            assert!(*read_at(&file, at as u64, length).unwrap() == expected[within], "round {round}");
        }
    }
}
