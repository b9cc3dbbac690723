//! Counts uses of keys for eviction, without reading them and without adding a hit or a miss to the mount's statistics.
//!
//! The mount's ioctl counts the uses of many keys at once, but postpones no expiry. So keys with a time to live
//! are touched by their paths, and only if the ioctl finds them, since a look-up of a missing name is a miss.

use std::fs::File;
use std::io::Result;
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;

use crate::drive::Drive;
use crate::find::{HasTtlOrErrno, IoctlKeyFinder};
use crate::health::SyscallKind;
use crate::job::JobKeyOnDrive;
use crate::lookup::{call_on_key_file, check_for_usable_value};
use crate::plan::DriveAnswer;

/// What a use does to a key's time to live, which runs from its modification time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum TouchEffectOnTtl {
    Kept,
    /// Restarts the time to live, as touch(1) does. Without the file's ownership or write permission, it is kept.
    Postponed,
}

/// Queues the touches for one thread, so that the daemon sees a job's keys in order, as it does the keys of a get.
pub(crate) fn submit<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<JobKeyOnDrive<B>>) {
    let own = Arc::clone(drive);
    drive.background.run(move || {
        if let Err(e) = own.require_live_mount() {
            return own.fail_keys_of_job(&keys[0], e);
        }
        let finder = own
            .health
            .run_with_hang_detection(SyscallKind::Metadata, || IoctlKeyFinder::open(&own.directory));
        let counts_uses = finder.as_ref().is_ok_and(|finder| should_count_by_ioctl(&own, finder, &keys));
        let found = finder.map(|finder| find_all(&own, finder, &keys, counts_uses)).unwrap_or_default();
        for (place, key) in keys.iter().enumerate().filter(|(_, key)| !key.is_answered()) {
            let result = match found.get(place) {
                Some(Err(Errno::NOENT)) => Ok(DriveAnswer::Absent),
                Some(Ok(false)) if counts_uses => Ok(DriveAnswer::Done),
                // A new modification time would falsify the value's age, and lose the value if the disk then fails a write.
                Some(Ok(false)) => touch(&own, key, TouchEffectOnTtl::Kept),
                None if own.directory.is_outside_fencefs() => touch(&own, key, TouchEffectOnTtl::Kept),
                // The key has a time to live, or may have one, if the ioctl has failed.
                _ => touch(&own, key, TouchEffectOnTtl::Postponed),
            };
            own.record_key_result(key, "touch", result);
        }
    });
}

/// Returns whether the ioctl should count the uses, which it does if the first keys have no time to live. A later key that
/// has one is also touched by its path, and so counts twice.
fn should_count_by_ioctl<B>(drive: &Drive, finder: &IoctlKeyFinder<'_>, keys: &[JobKeyOnDrive<B>]) -> bool {
    if keys.iter().any(|key| drive.damage.has(key.name())) {
        return false;
    }
    let first = drive
        .health
        .run_with_hang_detection(SyscallKind::Metadata, || finder.find(keys.iter().map(JobKeyOnDrive::name)));
    first.is_ok_and(|first| first.contains(&Ok(false)) && !first.contains(&Ok(true)))
}

/// Finds all keys by ioctl, and counts their uses if `counts_uses`. The list ends early if a call fails.
fn find_all<B>(
    drive: &Drive,
    finder: IoctlKeyFinder<'_>,
    keys: &[JobKeyOnDrive<B>],
    counts_uses: bool,
) -> Vec<HasTtlOrErrno> {
    let mut found = Vec::new();
    while found.len() < keys.len() {
        let names = keys[found.len()..].iter().map(JobKeyOnDrive::name);
        let call = || if counts_uses { finder.count_uses(names) } else { finder.find(names) };
        let Ok(more) = drive.health.run_with_hang_detection(SyscallKind::Metadata, call) else { break };
        found.extend(more);
    }
    found
}

fn touch<B>(drive: &Drive, key: &JobKeyOnDrive<B>, expiry: TouchEffectOnTtl) -> Result<DriveAnswer> {
    let is_damaged =
        drive.damage.has(key.name()) && check_for_usable_value(drive, key)? == DriveAnswer::Damaged;
    Ok(if !is_damaged && count_use(drive, key.name(), expiry)? {
        DriveAnswer::Done
    } else {
        DriveAnswer::Absent
    })
}

/// Counts a use of a key by setting its times. False if it is gone.
pub(crate) fn count_use(drive: &Drive, name: &str, expiry: TouchEffectOnTtl) -> Result<bool> {
    let path = drive.directory.key_path(name);
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let modified = if expiry == TouchEffectOnTtl::Postponed { UTIME_NOW } else { UTIME_OMIT };
    let times = Timestamps { last_access: time(UTIME_NOW), last_modification: time(modified) };
    let touched =
        call_on_key_file(drive, || match rustix::fs::utimensat(CWD, &path, &times, AtFlags::empty()) {
            Err(Errno::PERM | Errno::ACCESS | Errno::ROFS) => {
                match IoctlKeyFinder::open(&drive.directory).and_then(|finder| finder.count_use(name)) {
                    Ok(used) => Ok(used.map(drop)?),
                    // As a last resort, open the file. That counts a use too, but also a hit.
                    Err(_) => File::open(&path).map(drop),
                }
            }
            result => Ok(result?),
        });
    Ok(touched?.is_some())
}
