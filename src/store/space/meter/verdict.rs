//! Decides whether a file that is being written may go on growing. `allocator/growth.rs` and `write_watch` act on the result.
//!
//! The growth of a value in place counts as a write in progress until the file is closed, or has not grown for a second. The
//! daemon cannot see whether a passthrough write has failed, so it discards such a value early on a nearly full disk.
//!
//! # Values that grow in place (docs/reference/capacity.md)
//!
//! A value that is extended in place beyond a quota is evicted, unless its tenant never evicts:
//!
//! - Beyond the store's quota, or after it has grown by 16 MiB on a full disk, that happens at once, and fsync and
//!   close fail with ENOSPC.
//! - Beyond its tenant's quota, that happens at its last close, which fails with EDQUOT.
//! - The write fails instead if the key was pinned at the open.
//!   So does a write-only descriptor that was opened within 16 MiB of its tenant's quota.
//!
//! # A nearly full disk (docs/reference/capacity.md)
//!
//! A value that is being written with passthrough is discarded if free space falls below 2.5 % of the filesystem or
//! 128 MiB, whichever is less.
//! Below 256 KiB, every new value is discarded.
//! The close then fails with ENOSPC.
//! To avoid that, allocate the value's space with fallocate.
//!
//! Truncating a file works on a full disk, unless the value is in an attached directory or needs a new
//! block for its attributes.

use super::holdings::{OpenFileSpaceShortage, OpenFileSpaceSnapshot};
use super::samples::FileGrowthFacts;
use crate::config::limits;

/// The largest file that the stand-in store accepts: enough for an inference engine's settings file, but not for values.
pub(in crate::store) const MAX_STAND_IN_STORE_FILE_BYTES: u64 = 16 << 10;

/// The occasion on which a growing file is checked.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) enum GrowthCheckOccasion<'a> {
    /// Before a write that reaches the daemon.
    Write,
    /// Before fallocate(2). The snapshot of the tenants' open files includes the space that the call would take.
    Allocation(&'a OpenFileSpaceSnapshot),
    /// At a periodic sample of the file's size, which sees what passthrough has written.
    Sample(UnseenWriteFailureRisk),
    /// When files are picked to be discarded for a shortage of space. Usage does not count the file's `uncounted_bytes`.
    Shortage { holdings: &'a OpenFileSpaceSnapshot, shortage: OpenFileSpaceShortage, uncounted_bytes: u64 },
    /// At a close of an edit in place.
    Close,
}

/// What a full disk may have done to a file's writes that the daemon has not seen.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::store) struct UnseenWriteFailureRisk {
    pub(in crate::store) is_full: bool,
    /// The disk was nearly full at some time while the kernel wrote the file.
    pub(in crate::store) was_short: bool,
    pub(in crate::store) is_preallocated: bool,
    pub(in crate::store) is_readable: bool,
    /// The file's bytes that usage does not count yet.
    pub(in crate::store) uncounted_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum FileGrowthVerdict {
    Proceed,
    /// The call fails, and the value stays as it is.
    Refuse(GrowthRefusalCause),
    /// The value is never published, but its content stays for the descriptor that reads it.
    Withhold(GrowthRefusalCause),
    /// The value is lost: a staged one is never published, and an edited one is evicted.
    Discard(GrowthRefusalCause),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum GrowthRefusalCause {
    NoDrive,
    /// No eviction could make room for the value.
    StoreQuota,
    TenantQuota,
    PinLimit,
    FullDisk,
    Shortage(OpenFileSpaceShortage),
}

/// Decides whether a file may grow, by the rules of "Writes in progress" and "When the drive is full" in docs/capacity.md.
pub(in crate::store) fn decide_whether_file_may_grow(
    file: &FileGrowthFacts,
    moment: GrowthCheckOccasion<'_>,
) -> FileGrowthVerdict {
    use FileGrowthVerdict::{Discard, Proceed, Refuse, Withhold};
    let too_large = match () {
        () if file.is_in_stand_in && file.bytes > MAX_STAND_IN_STORE_FILE_BYTES => {
            Some(GrowthRefusalCause::NoDrive)
        }
        () if file.is_granted => return Proceed,
        () => (file.bytes > file.most_bytes).then_some(GrowthRefusalCause::StoreQuota),
    };
    match (moment, too_large) {
        (GrowthCheckOccasion::Close, _)
            if file.tenant_quota_bytes.is_some_and(|quota| file.bytes > quota) =>
        {
            Discard(GrowthRefusalCause::TenantQuota)
        }
        (GrowthCheckOccasion::Allocation(_), Some(cause)) => Refuse(cause),
        (GrowthCheckOccasion::Write | GrowthCheckOccasion::Allocation(_), _) if file.is_above_pin_limit => {
            Refuse(GrowthRefusalCause::PinLimit)
        }
        (_, Some(cause)) => Discard(cause),
        (GrowthCheckOccasion::Write | GrowthCheckOccasion::Close, None) => Proceed,
        (GrowthCheckOccasion::Allocation(holdings), None) => holdings
            .first_shortage_refusing_tenant(file.tenant)
            .map_or(Proceed, |it| Refuse(GrowthRefusalCause::Shortage(it))),
        (GrowthCheckOccasion::Sample(disk), None) => {
            // An edit that has grown only a little is kept, since its program gets ENOSPC from its own write.
            let needs_disk = match file.is_edited {
                true => disk.uncounted_bytes >= limits::EDIT_ON_FULL_DISK_BYTES,
                false => !disk.is_preallocated,
            };
            match () {
                () if disk.is_full && needs_disk || disk.was_short && !disk.is_readable => {
                    Discard(GrowthRefusalCause::FullDisk)
                }
                () if disk.was_short => Withhold(GrowthRefusalCause::FullDisk),
                () => Proceed,
            }
        }
        (GrowthCheckOccasion::Shortage { holdings, shortage, uncounted_bytes }, None) => {
            // Spare an edit that has grown only a little, or a shortage that others caused would cost its whole key.
            let is_small_edit = file.is_edited
                && uncounted_bytes <= limits::EDIT_ON_FULL_DISK_BYTES
                && !holdings.do_writes_in_progress_exceed_quota(file.tenant);
            let pays = uncounted_bytes > 0
                && !is_small_edit
                && holdings.is_tenant_refused_for(file.tenant, shortage);
            if pays { Discard(GrowthRefusalCause::Shortage(shortage)) } else { Proceed }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::FileGrowthVerdict::{Discard, Proceed, Refuse, Withhold};
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_file_is_judged_by_its_size_at_each_moment() {
        let fitting = FileGrowthFacts { bytes: 2 * MIB, most_bytes: 2 * MIB, ..FileGrowthFacts::default() };
        let large = FileGrowthFacts { bytes: 3 * MIB, ..fitting };
        let idle = OpenFileSpaceSnapshot::default();
        let [store, tenant, drive] =
            [GrowthRefusalCause::StoreQuota, GrowthRefusalCause::TenantQuota, GrowthRefusalCause::NoDrive];
        let moments = [
            GrowthCheckOccasion::Write,
            GrowthCheckOccasion::Allocation(&idle),
            GrowthCheckOccasion::Sample(UnseenWriteFailureRisk::default()),
            GrowthCheckOccasion::Close,
        ];
        let pin = Refuse(GrowthRefusalCause::PinLimit);
        for (file, expected) in [
            (fitting, [Proceed; 4]),
            (large, [Discard(store), Refuse(store), Discard(store), Discard(store)]),
            (FileGrowthFacts { is_granted: true, ..large }, [Proceed; 4]),
            (
                FileGrowthFacts { tenant_quota_bytes: Some(MIB), ..fitting },
                [Proceed, Proceed, Proceed, Discard(tenant)],
            ),
            (FileGrowthFacts { is_above_pin_limit: true, ..fitting }, [pin, pin, Proceed, Proceed]),
            (FileGrowthFacts { is_in_stand_in: true, bytes: 4096, ..fitting }, [Proceed; 4]),
            (
                FileGrowthFacts { is_in_stand_in: true, is_granted: true, ..fitting },
                [Discard(drive), Refuse(drive), Discard(drive), Discard(drive)],
            ),
        ] {
            assert_eq!(
                moments.map(|moment| decide_whether_file_may_grow(&file, moment)),
                expected,
                "{file:?}"
            );
        }
    }

    #[test]
    fn a_full_disk_costs_only_what_may_have_missed_a_write() {
        let full = UnseenWriteFailureRisk { is_full: true, ..UnseenWriteFailureRisk::default() };
        let short = UnseenWriteFailureRisk { was_short: true, ..UnseenWriteFailureRisk::default() };
        let lost = Discard(GrowthRefusalCause::FullDisk);
        for (is_edited, disk, expected) in [
            (false, full, lost),
            (false, UnseenWriteFailureRisk { is_preallocated: true, ..full }, Proceed),
            (true, UnseenWriteFailureRisk { uncounted_bytes: MIB, ..full }, Proceed),
            (true, UnseenWriteFailureRisk { uncounted_bytes: 16 * MIB, ..full }, lost),
            (false, short, lost),
            (
                false,
                UnseenWriteFailureRisk { is_readable: true, ..short },
                Withhold(GrowthRefusalCause::FullDisk),
            ),
        ] {
            assert_eq!(
                decide_whether_file_may_grow(
                    &FileGrowthFacts { is_edited, ..FileGrowthFacts::default() },
                    GrowthCheckOccasion::Sample(disk)
                ),
                expected,
                "{disk:?}"
            );
        }
    }
}
