//! The parts of values that the daemon reads ahead, and the limits on them.
//!
//! A part is read by the first thread that comes to it, so no request waits for a job that has not begun. Nothing waits for
//! a free slot either: a request that gets no parts reads only what it asks for.

use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::key::TenantNumber;
use crate::os::Timespec;
use crate::os::direct::AlignedBuffer;
use crate::store::NodeId;
use crate::workers::shares::may_tenant_take_slot;

/// Values are read ahead in parts of this length, which is that of the kernel's longest READ.
pub(crate) const READ_AHEAD_PART_BYTES: u64 = 1 << 20;
/// The most read-ahead parts that one reader has at a time.
pub(crate) const MAX_READ_AHEAD_PARTS_PER_READER: usize = 8;
/// A tenant's limit on read-ahead while another tenant is active. More would delay that tenant at the CPU and the drive.
const READ_AHEAD_BYTES_UNDER_CONTENTION: u64 = 8 * READ_AHEAD_PART_BYTES;
/// How long a part that was read ahead is kept after its reader's last request.
pub(super) const IDLE_READ_AHEAD_LIFETIME: Duration = Duration::from_secs(1);

/// Identifies the sequence of READ requests for which data is read ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadStreamId {
    /// The requests of the O_DIRECT handle with this number.
    Direct(u64),
    /// The requests that fill an inode's page cache, which can come through any of its handles.
    Cache(NodeId),
}

/// A sequence of READs, with the file's size and timestamps. If those change, data that was read ahead is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VersionedReadStream {
    pub(crate) stream: ReadStreamId,
    pub(crate) tenant: TenantNumber,
    pub(crate) size_bytes: u64,
    pub(crate) ctime: Timespec,
    pub(crate) mtime: Timespec,
    pub(crate) was_edited: bool,
}

/// The limits on how much may be read ahead for a tenant.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct TenantReadAheadLimits {
    /// The number of read-ahead parts that a tenant gets if it is alone. It gets fewer while other tenants hold parts.
    pub(crate) depth: usize,
    pub(crate) has_neighbour: bool,
}

pub(crate) struct ReadAheadPart {
    /// Where the part is in its value.
    pub(crate) range: Range<u64>,
    /// Holds `None` if the read has failed.
    pub(crate) data: OnceLock<Option<AlignedBuffer>>,
}

struct ReadAheadPartEntry {
    reader: VersionedReadStream,
    part: Arc<ReadAheadPart>,
    last_request: Instant,
    /// The reader has come to the part's end, or has closed the file.
    is_spent: bool,
}

/// The parts that one READ request needs, and those that it causes to be read ahead.
#[derive(Default)]
pub(crate) struct ClaimedReadAheadParts {
    /// The parts that cover the request's bytes. Empty if the tenant's limit does not allow them all.
    pub(crate) needed: Vec<Arc<ReadAheadPart>>,
    /// New parts that follow the needed ones, and that other threads are to read.
    pub(crate) ahead: Vec<Arc<ReadAheadPart>>,
}

#[derive(Default)]
pub(crate) struct ReadAheadParts(Mutex<ReadAheadPartTable>);

tables!(ReadAheadParts { 0 });

#[derive(Default)]
struct ReadAheadPartTable(Vec<ReadAheadPartEntry>);

tables!(ReadAheadPartTable { 0 });

/// The bytes that two ranges have in common.
pub(crate) fn overlap(a: &Range<u64>, b: &Range<u64>) -> Range<u64> {
    let start = a.start.max(b.start);
    start..a.end.min(b.end).max(start)
}

impl ReadAheadParts {
    /// Finds the read-ahead parts for a request, which must lie within the value. Adds missing ones within `allowed`.
    pub(crate) fn find_or_add_for_request(
        &self,
        reader: VersionedReadStream,
        request: &Range<u64>,
        allowed: TenantReadAheadLimits,
        now: Instant,
    ) -> ClaimedReadAheadParts {
        let mut table = self.0.lock();
        for entry in table.0.iter_mut().filter(|entry| entry.reader == reader) {
            entry.last_request = now;
            // Drop read-ahead buffers far behind this READ. Their ends may never be requested if the kernel cached them.
            entry.is_spent |= request.start > entry.part.range.end + 2 * READ_AHEAD_PART_BYTES;
        }
        table.drop_spent_and_expired(now);
        let mut claim = ClaimedReadAheadParts::default();
        let mut next = request.start;
        while next < request.end {
            // The requested bytes must be read anyway, so the lower limit for competing tenants does not apply.
            let own = TenantReadAheadLimits { has_neighbour: false, ..allowed };
            let found = table.find(reader, next).or_else(|| table.add(reader, next, own, now));
            let Some(at) = found else { return ClaimedReadAheadParts::default() };
            let entry = &mut table.0[at];
            next = entry.part.range.end;
            entry.is_spent |= request.end >= next;
            claim.needed.push(Arc::clone(&entry.part));
        }
        // The more of the value the reader has consumed, the further the daemon reads ahead.
        let end = reader.size_bytes.min(request.end.saturating_mul(MAX_READ_AHEAD_PARTS_PER_READER as u64));
        for start in
            (next..end).step_by(READ_AHEAD_PART_BYTES as usize).take(MAX_READ_AHEAD_PARTS_PER_READER - 1)
        {
            if table.find(reader, start).is_none() {
                let Some(at) = table.add(reader, start, allowed, now) else {
                    break;
                };
                claim.ahead.push(Arc::clone(&table.0[at].part));
            }
        }
        claim
    }

    /// Adds read-ahead parts for a whole value that has had no READ yet. `None` if they would exceed `allowed`.
    pub(crate) fn add_parts_for_whole_value(
        &self,
        reader: VersionedReadStream,
        allowed: TenantReadAheadLimits,
        now: Instant,
    ) -> Option<Vec<Arc<ReadAheadPart>>> {
        let mut table = self.0.lock();
        table.drop_spent_and_expired(now);
        let first = table.0.len();
        for start in (0..reader.size_bytes).step_by(READ_AHEAD_PART_BYTES as usize) {
            if table.find(reader, start).is_none() && table.add(reader, start, allowed, now).is_none() {
                table.0.truncate(first);
                return None;
            }
        }
        Some(table.0[first..].iter().map(|entry| Arc::clone(&entry.part)).collect())
    }

    pub(crate) fn has_any(&self, stream: ReadStreamId) -> bool {
        self.0.lock().0.iter().any(|entry| entry.reader.stream == stream)
    }

    /// Gives up the parts of a file that was closed.
    pub(super) fn release(&self, stream: ReadStreamId) {
        let mut table = self.0.lock();
        for entry in table.0.iter_mut().filter(|entry| entry.reader.stream == stream) {
            entry.is_spent = true;
        }
        table.drop_spent_and_expired(Instant::now());
    }
}

impl ReadAheadPartTable {
    /// Drops consumed and expired parts. A part stays, and counts against the limits, while a thread or a request uses it.
    fn drop_spent_and_expired(&mut self, now: Instant) {
        let is_wanted = |entry: &ReadAheadPartEntry| {
            !entry.is_spent && now < entry.last_request + IDLE_READ_AHEAD_LIFETIME
        };
        self.0.retain(|entry| is_wanted(entry) || Arc::strong_count(&entry.part) > 1);
    }

    fn find(&self, reader: VersionedReadStream, start: u64) -> Option<usize> {
        self.0.iter().position(|entry| entry.reader == reader && entry.part.range.contains(&start))
    }

    /// Adds a part and returns its position, unless the tenant has reached its read-ahead limits.
    fn add(
        &mut self,
        reader: VersionedReadStream,
        start: u64,
        allowed: TenantReadAheadLimits,
        now: Instant,
    ) -> Option<usize> {
        let of_tenant = self.0.iter().filter(|entry| entry.reader.tenant == reader.tenant);
        if !may_tenant_take_slot(allowed.depth, of_tenant.clone().count(), self.0.len()) {
            return None;
        }
        let end = reader.size_bytes.min((start / READ_AHEAD_PART_BYTES + 1) * READ_AHEAD_PART_BYTES);
        let bytes: u64 = of_tenant.map(|entry| entry.part.range.end - entry.part.range.start).sum();
        if allowed.has_neighbour && bytes + (end - start) > READ_AHEAD_BYTES_UNDER_CONTENTION {
            return None;
        }
        let part = Arc::new(ReadAheadPart { range: start..end, data: OnceLock::new() });
        self.0.push(ReadAheadPartEntry { reader, part, last_request: now, is_spent: false });
        Some(self.0.len() - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEPTH: TenantReadAheadLimits = TenantReadAheadLimits { depth: 8, has_neighbour: false };
    const FIRST: Range<u64> = 0..READ_AHEAD_PART_BYTES - 1;

    fn reader(tenant: TenantNumber, handle: u64) -> VersionedReadStream {
        VersionedReadStream {
            stream: ReadStreamId::Direct(handle),
            tenant,
            size_bytes: 20 * READ_AHEAD_PART_BYTES + 5,
            ctime: Timespec::default(),
            mtime: Timespec::default(),
            was_edited: false,
        }
    }

    fn count(claim: ClaimedReadAheadParts) -> usize {
        claim.needed.len() + claim.ahead.len()
    }

    #[test]
    fn each_part_of_a_value_is_read_ahead_once() {
        for step in [READ_AHEAD_PART_BYTES, READ_AHEAD_PART_BYTES / 8, READ_AHEAD_PART_BYTES - 512] {
            let parts = ReadAheadParts::default();
            let reader = reader(TenantNumber(1), 1);
            let now = Instant::now();
            let mut ahead = Vec::new();
            for start in (0..reader.size_bytes).step_by(step as usize) {
                let request = start..reader.size_bytes.min(start + step);
                let claim = parts.find_or_add_for_request(reader, &request, DEPTH, now);
                let covered = claim.needed.iter().map(|part| overlap(&part.range, &request).count());
                assert_eq!(covered.sum::<usize>(), request.count());
                ahead.extend(claim.ahead.iter().map(|part| part.range.start / READ_AHEAD_PART_BYTES));
            }
            assert_eq!(ahead, Vec::from_iter(1..=20), "{step}");
        }
    }

    #[test]
    fn each_reader_of_a_tenant_has_its_own_parts() {
        let parts = ReadAheadParts::default();
        let allowed = TenantReadAheadLimits { depth: 20, ..DEPTH };
        let claim = |handle| {
            count(parts.find_or_add_for_request(
                reader(TenantNumber(1), handle),
                &FIRST,
                allowed,
                Instant::now(),
            ))
        };
        assert_eq!([1, 2, 3, 4].map(claim), [8, 8, 4, 0]);
    }

    #[test]
    fn beside_a_neighbour_a_tenant_reads_a_few_bytes_ahead_in_all() {
        let now = Instant::now();
        let allowed = TenantReadAheadLimits { depth: 64, has_neighbour: true };
        let parts = ReadAheadParts::default();
        let claim = |handle| {
            count(parts.find_or_add_for_request(reader(TenantNumber(1), handle), &FIRST, allowed, now))
        };
        assert_eq!([1, 2, 3].map(claim), [8, 1, 1]);

        let parts = ReadAheadParts::default();
        let small = |handle| VersionedReadStream {
            size_bytes: READ_AHEAD_PART_BYTES / 4,
            ..reader(TenantNumber(1), handle)
        };
        assert_eq!(
            (0..64).map_while(|handle| parts.add_parts_for_whole_value(small(handle), allowed, now)).count(),
            32
        );
    }

    #[test]
    fn a_value_of_a_batch_gets_all_its_parts_or_none() {
        let parts = ReadAheadParts::default();
        let claim = |(handle, mib): (u64, u64)| {
            let reader = VersionedReadStream {
                size_bytes: mib * READ_AHEAD_PART_BYTES,
                ..reader(TenantNumber(1), handle)
            };
            parts.add_parts_for_whole_value(reader, DEPTH, Instant::now()).map(|added| added.len())
        };
        assert_eq!([(1, 5), (1, 5), (2, 4), (3, 3)].map(claim), [Some(5), Some(0), None, Some(3)]);
    }

    #[test]
    fn a_tenant_and_the_mount_have_limited_parts() {
        let parts = ReadAheadParts::default();
        let now = Instant::now();
        let taken_by = |tenant| -> usize {
            (0..100)
                .map(|handle| {
                    count(parts.find_or_add_for_request(reader(tenant, handle), &FIRST, DEPTH, now))
                })
                .sum()
        };
        assert_eq!([1, 2, 3, 4, 5, 6].map(TenantNumber).map(taken_by), [8, 4, 2, 1, 1, 0]);
    }

    #[test]
    fn a_reader_that_closes_or_pauses_gives_up_the_parts_that_no_thread_has() {
        let parts = ReadAheadParts::default();
        let now = Instant::now();
        let _being_read =
            parts.find_or_add_for_request(reader(TenantNumber(1), 1), &FIRST, DEPTH, now).needed;
        parts.release(ReadStreamId::Direct(1));
        assert_eq!(count(parts.find_or_add_for_request(reader(TenantNumber(1), 2), &FIRST, DEPTH, now)), 7);
        assert_eq!(count(parts.find_or_add_for_request(reader(TenantNumber(1), 3), &FIRST, DEPTH, now)), 0);
        assert_eq!(
            count(parts.find_or_add_for_request(
                reader(TenantNumber(1), 4),
                &FIRST,
                DEPTH,
                now + IDLE_READ_AHEAD_LIFETIME
            )),
            7
        );
    }
}
