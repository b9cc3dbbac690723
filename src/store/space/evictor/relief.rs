//! Stops evicting for disk space when evicting does not help.
//!
//! Eviction keeps some disk space free: the *floor*. If other programs' use of the disk grows by more than twice the floor
//! during a shortage, they are taking the space that eviction frees, so eviction pauses. Each time that this recurs, the
//! pause is longer and less growth triggers it. So a program that takes all the space it can get makes the store evict
//! about three times the floor, instead of every key.
//!
//! A value that can never fit must not evict every key either. Its length is unknown until it is closed, so eviction for
//! growing values stops when the existing keys are down to an eighth of the disk space that other programs do not use. A
//! writer that calls fallocate has stated its length, so eviction for it may take every key.
//!
//! The status's `last_error` reports both cases.

use std::time::{Duration, Instant};

use super::Evictor;
use crate::config::limits;
use crate::store::base::disk::free_space::free_bytes_kept_by_eviction;
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal};

/// If other programs fill the disk no faster than this, the store keeps evicting to make room for them, and never pauses.
const TOLERATED_FOREIGN_BYTES_PER_SECOND: u64 = 1 << 20;

/// Tracks other programs' disk use during a shortage of space, so that eviction can pause if they take what it frees.
#[derive(Debug, Default)]
pub(in crate::store) struct DiskShortageHistory {
    /// The disk space that other programs used when this series of evictions began.
    others_bytes: u64,
    /// When the disk was last short of space.
    short_at: Option<Instant>,
    /// The disk space that other programs used at `short_at`.
    last_others_bytes: u64,
    /// When evictions resume after a pause.
    paused_until: Option<Instant>,
    futile_rounds: u32,
    /// The largest total size that the values being written have had during this shortage. If such a value is discarded,
    /// the filesystem frees its blocks only later. So up to this many bytes that seem to be other programs' may really be
    /// the store's.
    written_bytes: u64,
    /// Whether the status has already reported that the values being written do not fit.
    is_too_large_reported: bool,
}

/// One measurement of who uses the disk.
#[derive(Debug, Clone, Copy, Default)]
struct DiskUseMeasurement {
    /// Other programs' use.
    others_bytes: u64,
    /// By how much `others_bytes` may be too low, because the store was deleting or writing during the measurement.
    doubt_bytes: u64,
    /// By how much `others_bytes` may be too high, because the filesystem has not freed the evicted keys' blocks yet.
    coming_bytes: u64,
    /// The size of the values being written.
    written_bytes: u64,
}

impl DiskShortageHistory {
    /// Returns the most bytes to evict now, or 0 during a pause. `defended_bytes` is the free space that eviction tries
    /// to keep.
    fn max_bytes_to_evict_now(
        &mut self,
        found: DiskUseMeasurement,
        defended_bytes: u64,
        now: Instant,
    ) -> u64 {
        let DiskUseMeasurement { others_bytes, doubt_bytes, coming_bytes, written_bytes } = found;
        let most_others_bytes = others_bytes.saturating_add(doubt_bytes);
        // Decide whether the last shortage is over. A quiet period alone does not prove that: eviction frees a margin,
        // and a program that keeps filling the disk needs a while to use it up. So other programs must also have grown
        // only slowly during that period.
        let pause = self.short_at.map_or(Duration::MAX, |at| now.saturating_duration_since(at));
        let growth = others_bytes.saturating_sub(self.last_others_bytes);
        if pause > limits::RELIEF_QUIET
            && growth <= pause.as_secs().saturating_mul(TOLERATED_FOREIGN_BYTES_PER_SECOND)
        {
            *self = DiskShortageHistory { others_bytes: most_others_bytes, ..DiskShortageHistory::default() };
        }
        (self.short_at, self.last_others_bytes) = (Some(now), others_bytes);
        self.written_bytes = self.written_bytes.max(written_bytes);
        if let Some(until) = self.paused_until {
            if now < until {
                return 0;
            }
            (self.paused_until, self.others_bytes) = (None, most_others_bytes);
        }
        self.others_bytes = self.others_bytes.min(most_others_bytes);
        let most = (2 * defended_bytes) >> (2 * self.futile_rounds).min(limits::RELIEF_HALVINGS);
        let allowed_bytes = self.others_bytes.saturating_add(most).saturating_add(self.written_bytes);
        let excess = others_bytes.saturating_sub(allowed_bytes);
        if excess == 0 {
            return if self.futile_rounds == 0 { u64::MAX } else { most };
        }
        if excess <= coming_bytes {
            // Evict nothing until the next measurement shows whether the evicted space was freed late or taken by others.
            return 0;
        }
        let pause = limits::RELIEF_PAUSE * (1 << self.futile_rounds.min(limits::RELIEF_DOUBLINGS));
        self.paused_until = Some(now + pause);
        self.futile_rounds += 1;
        0
    }
}

/// The purpose of an eviction for disk space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum DiskEvictionPurpose {
    /// Room for values of unknown length that are being written or will be written next.
    Writing,
    /// Room for a known amount that a program allocates at once.
    Allocation,
}

impl Evictor {
    /// Returns `level` with its target raised, if need be, so that eviction stops once it no longer relieves the disk.
    /// Only the limits on the disk's bytes and inodes are affected.
    pub(in crate::store) fn cap_goal_to_useful_eviction(
        &self,
        level: EvictionGoal,
        purpose: DiskEvictionPurpose,
    ) -> EvictionGoal {
        let used = level.limit.used(&self.base.index.lock());
        let most = match level.limit {
            CapacityLimit::DiskBytes if used > level.target => self.max_bytes_worth_evicting(purpose),
            // On XFS, a disk filled by another program also runs out of inodes. If evicting cannot relieve the disk, do
            // not evict for inodes either.
            CapacityLimit::Inodes
                if self.base.disk.free_space_samples().is_nearly_full()
                    && self.max_bytes_worth_evicting(purpose) == 0 =>
            {
                0
            }
            _ => u64::MAX,
        };
        EvictionGoal { target: level.target.max(used.saturating_sub(most)), ..level }
    }

    /// The most bytes that are worth evicting now, for a disk that is short of space.
    fn max_bytes_worth_evicting(&self, purpose: DiskEvictionPurpose) -> u64 {
        let own = || {
            let written = self.meter.uncounted_bytes_being_written();
            let index = self.base.index.lock();
            (
                index.usage().bytes + index.unlinked_bytes() + written,
                written,
                index.usage_being_evicted(None).bytes,
            )
        };
        // Measure the store's own use before and after the free space, and take the larger, so that concurrent writes and
        // evictions are not mistaken for another program's use.
        let before = own();
        let Ok(space) = self.base.disk.measure_usable_space() else { return u64::MAX };
        let after = own();
        let own = before.0.max(after.0);
        let written = before.1.max(after.1);
        if self.base.disk.min_free_deficit(&space) > written {
            return u64::MAX;
        }
        let others = space.total_bytes.saturating_sub(space.available_bytes).saturating_sub(own);
        let defended = free_bytes_kept_by_eviction(&space).max(limits::RELIEF_LEAST_BYTES);
        let used = self.base.index.lock().charged().bytes;
        let found = DiskUseMeasurement {
            others_bytes: others,
            doubt_bytes: before.0.abs_diff(after.0) + after.2,
            coming_bytes: self.base.disk.evicted_bytes_not_yet_freed(),
            written_bytes: written,
        };
        let in_quota = self.quotas.learned_filesystem_quotas().bytes_of(None).unwrap_or(u64::MAX);
        let mut relief = self.relief.lock();
        let times = relief.futile_rounds;
        let most = relief.max_bytes_to_evict_now(found, defended, Instant::now());
        // Estimate other programs' use without the blocks of discarded values, which may not be freed yet but are the
        // store's.
        let known_others = relief.others_bytes.max(others.saturating_sub(relief.written_bytes));
        let stays = match purpose {
            DiskEvictionPurpose::Writing => {
                space.total_bytes.saturating_sub(known_others).min(in_quota) / limits::DISK_PART
            }
            DiskEvictionPurpose::Allocation => 0,
        };
        let is_futile = relief.futile_rounds > times;
        let is_too_large = used <= stays && space.available_bytes < limits::FULL_DISK_BYTES && written > 0;
        let reports_too_large = is_too_large && !is_futile && !relief.is_too_large_reported;
        relief.is_too_large_reported |= reports_too_large;
        drop(relief);
        if is_futile || reports_too_large {
            let sentence =
                if is_futile { OTHER_PROGRAM_FILLS_DISK_MESSAGE } else { WRITES_TOO_LARGE_MESSAGE };
            if reports_too_large || times == 0 {
                log::warn!("{sentence}");
            }
            self.base.errors.note_error(sentence.to_owned());
        }
        most.min(used.saturating_sub(stays))
    }
}

/// The status message for when another program takes the disk space that eviction frees.
const OTHER_PROGRAM_FILLS_DISK_MESSAGE: &str = "another program fills the store's disk as fast as eviction frees it, so \
                               fencefs evicts less for it; free some space on that disk";
/// The status message for when the values being written are too large for the disk, and eviction for them has stopped.
const WRITES_TOO_LARGE_MESSAGE: &str = "the values being written do not fit on the store's disk, and eviction leaves an \
                            eighth of it to existing keys; write smaller values, preallocate them, or use a \
                            larger disk";
#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn of_others(others_bytes: u64) -> DiskUseMeasurement {
        DiskUseMeasurement { others_bytes, ..DiskUseMeasurement::default() }
    }

    #[test]
    fn evictions_stop_while_others_take_what_they_free() {
        let mut relief = DiskShortageHistory::default();
        let mut now = Instant::now();
        let mut others = 100 * MIB;
        let mut evicted = 0;
        // Simulate a program that takes each MiB as soon as it is freed, trying every 10 ms for an hour.
        for _ in 0..360_000 {
            if relief.max_bytes_to_evict_now(of_others(others), 64 * MIB, now) > 0 {
                evicted += 1;
                others += MIB;
            }
            now += Duration::from_millis(10);
        }
        assert!((128..=128 * 3).contains(&evicted), "{evicted}");
        // The program that filled the disk has ended. Eviction resumes after its longest pause, and never pauses again.
        now += limits::RELIEF_PAUSE * (1 << limits::RELIEF_DOUBLINGS);
        for _ in 0..1000 {
            assert!(relief.max_bytes_to_evict_now(of_others(others), 64 * MIB, now) >= 4 * MIB);
            now += Duration::from_millis(10);
        }
    }

    #[test]
    fn what_was_written_and_given_up_is_not_others() {
        let mut relief = DiskShortageHistory::default();
        let now = Instant::now();
        relief.max_bytes_to_evict_now(
            DiskUseMeasurement { written_bytes: 300 * MIB, ..of_others(100 * MIB) },
            16 * MIB,
            now,
        );
        assert_eq!(relief.max_bytes_to_evict_now(of_others(400 * MIB), 16 * MIB, now), u64::MAX);
        // Growth beyond the 300 MiB that the store wrote must be another program's, so eviction pauses.
        assert_eq!(relief.max_bytes_to_evict_now(of_others(500 * MIB), 16 * MIB, now), 0);
    }

    #[test]
    fn evicted_bytes_that_are_not_free_yet_are_not_others() {
        let now = Instant::now();
        let mut relief = DiskShortageHistory::default();
        relief.max_bytes_to_evict_now(of_others(100 * MIB), 16 * MIB, now);
        let late = DiskUseMeasurement { coming_bytes: 300 * MIB, ..of_others(400 * MIB) };
        assert_eq!((relief.max_bytes_to_evict_now(late, 16 * MIB, now), relief.futile_rounds), (0, 0));
        assert_eq!(relief.max_bytes_to_evict_now(of_others(100 * MIB), 16 * MIB, now), u64::MAX);
        // A victim that the disk has freed but the index still counts makes other programs' use seem that much smaller.
        relief.max_bytes_to_evict_now(
            DiskUseMeasurement { doubt_bytes: 100 * MIB, ..of_others(0) },
            16 * MIB,
            now,
        );
        assert_eq!(relief.max_bytes_to_evict_now(of_others(100 * MIB), 16 * MIB, now), u64::MAX);
        assert_eq!(
            (relief.max_bytes_to_evict_now(of_others(400 * MIB), 16 * MIB, now), relief.futile_rounds),
            (0, 1)
        );
    }

    #[test]
    fn a_margin_between_shortages_does_not_hide_a_program_that_fills_the_disk() {
        let mut relief = DiskShortageHistory::default();
        let now = Instant::now();
        // The program takes 10 MiB a second, and uses up the margin every 10 seconds.
        let allowed = [0, 1, 2].map(|n| {
            relief.max_bytes_to_evict_now(
                of_others(n * 100 * MIB),
                64 * MIB,
                now + Duration::from_secs(n * 10),
            )
        });
        assert_eq!(allowed, [u64::MAX, u64::MAX, 0]);
    }

    #[test]
    fn what_others_take_slowly_is_given() {
        let mut relief = DiskShortageHistory::default();
        let mut now = Instant::now();
        for n in 0..1000 {
            assert_eq!(relief.max_bytes_to_evict_now(of_others(n * MIB), 64 * MIB, now), u64::MAX);
            now += limits::RELIEF_QUIET * 2;
        }
    }
}
