//! Decides whether a file that is being written may go on growing. `space/growth.rs` and the write watch gather the facts, and act.
//!
//! # Values that grow in place (docs/reference/capacity.md)
//!
//! When a program extends an existing value in place, the added bytes count as a write in progress. They
//! become used space when the file is closed, or when it has not grown for a second.
//!
//! - If the value grows larger than the store's quota, fencefs evicts that key at once, even if it is pinned.
//!   The writer's fsync and close then fail with ENOSPC.
//! - The same happens if the disk is full and the value has grown by 16 MiB.
//! - If an unpinned value grows larger than its tenant's quota, fencefs evicts that key at its last close,
//!   with the error EDQUOT.
//!
//! # A nearly full disk (docs/reference/capacity.md)
//!
//! - The daemon cannot see whether a passthrough write has failed. So it discards a value that is being
//!   written by passthrough if free space falls below 2.5 % of the filesystem or 128 MiB, whichever is less.
//!   The close of that value fails with ENOSPC.
//! - If free space falls below 256 KiB, the daemon discards every new value that is being written.
//! - The two preceding rules spare a value that stays within the space that its writer has allocated with
//!   fallocate.
//! - Writing a value evicts about as many bytes as the value has. Background eviction frees the rest of the
//!   missing space, and leaves the tenants' reserves alone.
//! - Truncating a file works even on a full disk, with two exceptions. It can fail if the value must first be
//!   copied from an attached Mooncake directory, or if the file needs a new block for its attributes.

use super::holdings::{Holdings, Shortage};
use super::samples::Growth;
use crate::config::limits;

/// The largest file that a stand-in store accepts: enough for an inference engine's settings file, but not for its values.
pub(in crate::store) const STAND_IN_FILE_BYTES: u64 = 16 << 10;

/// The occasion on which a growing file is checked.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) enum Moment<'a> {
    /// Before a write that reaches the daemon.
    Write,
    /// Before fallocate(2). The holdings include what it would take.
    Allocation(&'a Holdings),
    /// At a sample of the write watch, which sees what passthrough has written.
    Sample(DiskRisk),
    /// When the write watch picks files to discard for a shortage. Usage does not count the file's `uncounted_bytes`.
    Shortage { holdings: &'a Holdings, shortage: Shortage, uncounted_bytes: u64 },
    /// At a close of an edit in place.
    Close,
}

/// What a full disk may have done to a file's writes that the daemon has not seen.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::store) struct DiskRisk {
    pub(in crate::store) is_full: bool,
    /// The disk was nearly full at some time while the kernel wrote the file.
    pub(in crate::store) was_short: bool,
    pub(in crate::store) is_preallocated: bool,
    pub(in crate::store) is_readable: bool,
    /// The file's bytes that usage does not count yet.
    pub(in crate::store) uncounted_bytes: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Verdict {
    Proceed,
    /// The call fails, and the value stays as it is.
    Refuse(Cause),
    /// The value is never published, but its content stays for the descriptor that reads it.
    Withhold(Cause),
    /// The value is lost: a staged one is never published, and an edited one is evicted.
    Discard(Cause),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Cause {
    NoDrive,
    /// No eviction could make room for the value.
    StoreQuota,
    TenantQuota,
    PinLimit,
    FullDisk,
    Shortage(Shortage),
}

/// The rules of "Writes in progress" and "When the disk is full" in docs/capacity.md.
pub(in crate::store) fn verdict(file: &Growth, moment: Moment<'_>) -> Verdict {
    use Verdict::{Discard, Proceed, Refuse, Withhold};
    let too_large = match () {
        () if file.is_in_stand_in && file.bytes > STAND_IN_FILE_BYTES => Some(Cause::NoDrive),
        () if file.is_granted => return Proceed,
        () => (file.bytes > file.most_bytes).then_some(Cause::StoreQuota),
    };
    match (moment, too_large) {
        (Moment::Close, _) if file.tenant_quota_bytes.is_some_and(|quota| file.bytes > quota) => {
            Discard(Cause::TenantQuota)
        }
        (Moment::Allocation(_), Some(cause)) => Refuse(cause),
        (_, Some(cause)) => Discard(cause),
        (Moment::Write | Moment::Allocation(_), None) if file.is_above_pin_limit => Refuse(Cause::PinLimit),
        (Moment::Write | Moment::Close, None) => Proceed,
        (Moment::Allocation(holdings), None) => {
            holdings.shortage_paid_by(file.tenant).map_or(Proceed, |it| Refuse(Cause::Shortage(it)))
        }
        (Moment::Sample(disk), None) => {
            // An edit that has grown only a little is kept, since its program gets ENOSPC from its own write.
            let needs_disk = match file.is_edited {
                true => disk.uncounted_bytes >= limits::EDIT_ON_FULL_DISK_BYTES,
                false => !disk.is_preallocated,
            };
            match () {
                () if disk.is_full && needs_disk || disk.was_short && !disk.is_readable => {
                    Discard(Cause::FullDisk)
                }
                () if disk.was_short => Withhold(Cause::FullDisk),
                () => Proceed,
            }
        }
        (Moment::Shortage { holdings, shortage, uncounted_bytes }, None) => {
            // Spare an edit that has grown only a little, or a shortage that others caused would cost its whole key.
            let is_small_edit = file.is_edited
                && uncounted_bytes <= limits::EDIT_ON_FULL_DISK_BYTES
                && !holdings.is_writing_too_much(file.tenant);
            let pays = uncounted_bytes > 0 && !is_small_edit && holdings.must_pay(file.tenant, shortage);
            if pays { Discard(Cause::Shortage(shortage)) } else { Proceed }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::{Discard, Proceed, Refuse, Withhold};
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_file_is_judged_by_its_size_at_each_moment() {
        let fitting = Growth { bytes: 2 * MIB, most_bytes: 2 * MIB, ..Growth::default() };
        let large = Growth { bytes: 3 * MIB, ..fitting };
        let idle = Holdings::default();
        let [store, tenant, drive] = [Cause::StoreQuota, Cause::TenantQuota, Cause::NoDrive];
        let moments =
            [Moment::Write, Moment::Allocation(&idle), Moment::Sample(DiskRisk::default()), Moment::Close];
        let pin = Refuse(Cause::PinLimit);
        for (file, expected) in [
            (fitting, [Proceed; 4]),
            (large, [Discard(store), Refuse(store), Discard(store), Discard(store)]),
            (Growth { is_granted: true, ..large }, [Proceed; 4]),
            (
                Growth { tenant_quota_bytes: Some(MIB), ..fitting },
                [Proceed, Proceed, Proceed, Discard(tenant)],
            ),
            (Growth { is_above_pin_limit: true, ..fitting }, [pin, pin, Proceed, Proceed]),
            (Growth { is_in_stand_in: true, bytes: 4096, ..fitting }, [Proceed; 4]),
            (
                Growth { is_in_stand_in: true, is_granted: true, ..fitting },
                [Discard(drive), Refuse(drive), Discard(drive), Discard(drive)],
            ),
        ] {
            assert_eq!(moments.map(|moment| verdict(&file, moment)), expected, "{file:?}");
        }
    }

    #[test]
    fn a_full_disk_costs_only_what_may_have_missed_a_write() {
        let full = DiskRisk { is_full: true, ..DiskRisk::default() };
        let short = DiskRisk { was_short: true, ..DiskRisk::default() };
        let lost = Discard(Cause::FullDisk);
        for (is_edited, disk, expected) in [
            (false, full, lost),
            (false, DiskRisk { is_preallocated: true, ..full }, Proceed),
            (true, DiskRisk { uncounted_bytes: MIB, ..full }, Proceed),
            (true, DiskRisk { uncounted_bytes: 16 * MIB, ..full }, lost),
            (false, short, lost),
            (false, DiskRisk { is_readable: true, ..short }, Withhold(Cause::FullDisk)),
        ] {
            assert_eq!(
                verdict(&Growth { is_edited, ..Growth::default() }, Moment::Sample(disk)),
                expected,
                "{disk:?}"
            );
        }
    }
}
