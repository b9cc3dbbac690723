//! Detects from a reader's requests whether it is loading a whole value.

use std::ops::Range;
use std::time::Instant;

use parking_lot::Mutex;

use super::parts::{IDLE_READ_AHEAD_LIFETIME, READ_AHEAD_PART_BYTES};

/// How far out of order a sequential reader's READs may arrive. The kernel sends several at once, to different threads.
const MAX_READ_REORDER_BYTES: u64 = 4 * READ_AHEAD_PART_BYTES;
/// The bytes that the kernel reads ahead by itself when a program reads only a header, or touches one mapped page.
const HEADER_ONLY_READ_BYTES: u64 = 256 << 10;
/// An O_DIRECT READ of up to this length starts no read-ahead, since its system call rarely sends further READs.
const SHORT_DIRECT_READ_BYTES: u64 = READ_AHEAD_PART_BYTES / 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadPattern {
    /// The request does not continue a sequential read that began at the value's start.
    Random,
    /// The request continues a sequential read, but the reader has asked for too little, or too slowly, for read-ahead.
    InOrder,
    Load,
}

/// Whether a reader's requests come from O_DIRECT calls, or fill the kernel's page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadCachingMode {
    Direct,
    Cache,
    /// The requests fill a page cache whose widened read-ahead window reads 1 MiB for one page fault.
    WideCache,
}

/// Follows the requests of one descriptor with O_DIRECT, or those that fill one inode's cache.
#[derive(Default)]
pub(crate) struct SequentialReadDetector(Mutex<SequentialReadProgress>);

#[derive(Default)]
struct SequentialReadProgress {
    reached: u64,
    last_request: Option<Instant>,
    has_paused: bool,
}

impl SequentialReadDetector {
    pub(crate) fn note_and_classify_request(
        &self,
        request: &Range<u64>,
        origin: ReadCachingMode,
        now: Instant,
    ) -> ReadPattern {
        let fills_cache = origin != ReadCachingMode::Direct;
        let mut progress = self.0.lock();
        if request.start == 0 {
            *progress = SequentialReadProgress::default();
        }
        let bytes = request.end - request.start;
        let slack = if fills_cache { progress.reached.max(2 * bytes).min(MAX_READ_REORDER_BYTES) } else { 0 };
        if request.start.abs_diff(progress.reached) > slack {
            return ReadPattern::Random;
        }
        progress.reached = request.end;
        progress.has_paused |=
            progress.last_request.replace(now).is_some_and(|last| now >= last + IDLE_READ_AHEAD_LIFETIME);
        let is_long = match origin {
            ReadCachingMode::Direct => bytes > SHORT_DIRECT_READ_BYTES,
            ReadCachingMode::Cache => request.end > HEADER_ONLY_READ_BYTES,
            ReadCachingMode::WideCache => request.end > READ_AHEAD_PART_BYTES,
        };
        if is_long && !progress.has_paused { ReadPattern::Load } else { ReadPattern::InOrder }
    }
}

#[cfg(test)]
mod tests {
    use super::ReadCachingMode::{Cache, Direct, WideCache};
    use super::ReadPattern::{InOrder, Load, Random};
    use super::*;

    fn patterns<const N: usize>(origin: ReadCachingMode, bytes: u64, steps: [u64; N]) -> [ReadPattern; N] {
        let progress = SequentialReadDetector::default();
        let now = Instant::now();
        steps.map(|step| progress.note_and_classify_request(&(step * bytes..(step + 1) * bytes), origin, now))
    }

    #[test]
    fn only_a_long_read_from_the_start_is_a_load() {
        assert_eq!(
            patterns(Direct, READ_AHEAD_PART_BYTES, [1, 2, 0, 2, 1]),
            [Random, Random, Load, Random, Load]
        );
        assert_eq!(patterns(Direct, 128 << 10, [0, 1, 2]), [InOrder; 3]);
        assert_eq!(patterns(Cache, 128 << 10, [24, 0, 1, 2, 16]), [Random, InOrder, InOrder, Load, Random]);
        assert_eq!(patterns(Cache, READ_AHEAD_PART_BYTES, [1, 0, 3, 2, 4]), [Load; 5]);
        assert_eq!(patterns(WideCache, READ_AHEAD_PART_BYTES, [0, 1]), [InOrder, Load]);
    }

    #[test]
    fn a_pause_ends_the_load() {
        let progress = SequentialReadDetector::default();
        let begun = Instant::now();
        let read = |(part, pauses): (u64, u32)| {
            progress.note_and_classify_request(
                &(part * READ_AHEAD_PART_BYTES..(part + 1) * READ_AHEAD_PART_BYTES),
                Direct,
                begun + IDLE_READ_AHEAD_LIFETIME * pauses,
            )
        };
        assert_eq!([(0, 0), (1, 1), (2, 1), (0, 2)].map(read), [Load, InOrder, InOrder, Load]);
    }
}
