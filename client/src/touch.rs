//! Counts uses of keys without reading them, and without a hit or a miss in the mount's figures.
//!
//! The mount's ioctl counts the uses of many keys at once, but postpones no expiry. So keys with a time to live
//! are touched by their paths, and only if the ioctl finds them, since a look-up of a missing name is a miss.

use std::fs::File;
use std::io::Result;
use std::sync::Arc;

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;

use crate::drive::Drive;
use crate::find::{FindResult, Finder};
use crate::health::CallKind;
use crate::job::Key;
use crate::lookup::{examine, on_file};
use crate::plan::Answer;

/// What a use does to a key's time to live, which runs from its modification time.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Expiry {
    Kept,
    /// As by touch(1), which needs the file's ownership or write permission. Without these the expiry is kept.
    Postponed,
}

/// One thread touches a job's keys, so that the daemon sees them in order, as it does the keys of a load.
pub(crate) fn submit<B: Send + 'static>(drive: &Arc<Drive>, keys: Vec<Key<B>>) {
    let own = Arc::clone(drive);
    drive.background.run(move || {
        if let Err(e) = own.probe() {
            return own.refuse(&keys[0], e);
        }
        let finder = own.health.watch(CallKind::Metadata, || Finder::open(&own.directory));
        let counts_uses = finder.as_ref().is_ok_and(|finder| should_count_by_ioctl(&own, finder, &keys));
        let found = finder.map(|finder| find_all(&own, finder, &keys, counts_uses)).unwrap_or_default();
        for (place, key) in keys.iter().enumerate().filter(|(_, key)| !key.is_answered()) {
            let result = match found.get(place) {
                Some(Err(Errno::NOENT)) => Ok(Answer::Absent),
                Some(Ok(false)) if counts_uses => Ok(Answer::Done),
                // A new modification time would falsify the value's age, and lose the value if the disk then fails a write.
                Some(Ok(false)) => touch(&own, key, Expiry::Kept),
                None if own.directory.is_plain() => touch(&own, key, Expiry::Kept),
                // The key has a time to live, or may have one, since an older daemon does not tell.
                _ => touch(&own, key, Expiry::Postponed),
            };
            own.answer(key, "touch", result);
        }
    });
}

/// Returns whether the ioctl should count the uses, which it does if the first keys have no time to live. A later key that
/// has one is also touched by its path, and so counts twice.
fn should_count_by_ioctl<B>(drive: &Drive, finder: &Finder<'_>, keys: &[Key<B>]) -> bool {
    if keys.iter().any(|key| drive.damage.has(key.name())) {
        return false;
    }
    let first = drive.health.watch(CallKind::Metadata, || finder.find(keys.iter().map(Key::name)));
    first.is_ok_and(|first| first.contains(&Ok(false)) && !first.contains(&Ok(true)))
}

/// Finds all keys by ioctl, and counts their uses if `counts_uses`. The list ends early if a call fails.
fn find_all<B>(drive: &Drive, finder: Finder<'_>, keys: &[Key<B>], counts_uses: bool) -> Vec<FindResult> {
    let mut found = Vec::new();
    while found.len() < keys.len() {
        let names = keys[found.len()..].iter().map(Key::name);
        let call = || if counts_uses { finder.count_uses(names) } else { finder.find(names) };
        let Ok(more) = drive.health.watch(CallKind::Metadata, call) else { break };
        found.extend(more);
    }
    found
}

fn touch<B>(drive: &Drive, key: &Key<B>, expiry: Expiry) -> Result<Answer> {
    let is_damaged = drive.damage.has(key.name()) && examine(drive, key)? == Answer::Damaged;
    Ok(if !is_damaged && count_use(drive, key.name(), expiry)? { Answer::Done } else { Answer::Absent })
}

/// Counts a use of a key by setting its times. False if it is gone.
pub(crate) fn count_use(drive: &Drive, name: &str, expiry: Expiry) -> Result<bool> {
    let path = drive.directory.file(name);
    let time = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let modified = if expiry == Expiry::Postponed { UTIME_NOW } else { UTIME_OMIT };
    let times = Timestamps { last_access: time(UTIME_NOW), last_modification: time(modified) };
    let touched = on_file(drive, || match rustix::fs::utimensat(CWD, &path, &times, AtFlags::empty()) {
        Err(Errno::PERM | Errno::ACCESS | Errno::ROFS) => {
            match Finder::open(&drive.directory).and_then(|finder| finder.count_use(name)) {
                Ok(used) => Ok(used.map(drop)?),
                // As a last resort, open the file. That counts a use too, but also a hit.
                Err(_) => File::open(&path).map(drop),
            }
        }
        result => Ok(result?),
    });
    Ok(touched?.is_some())
}
