//! What a daemon tells through the store's lock file: how far it is in opening or closing the store, and whether it has closed it
//! in order. Commands that wait for the store give up only when the progress stops.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, XattrFlags};
use rustix::io::Errno;

use crate::error::{Error, Result};
use crate::format::layout;

/// The greatest length of the progress note, an xattr of the lock file. Readers of every release ignore a longer note.
const MAX_PROGRESS_XATTR_BYTES: usize = 128;

/// A daemon's handle for writing its progress to an xattr of the store's lock file. Dropping it removes the xattr.
pub(crate) struct ProgressXattrWriter {
    lock: PathBuf,
    is_set: bool,
}

impl ProgressXattrWriter {
    pub(crate) fn new(store: &Path) -> ProgressXattrWriter {
        ProgressXattrWriter { lock: store.join(layout::LOCK), is_set: false }
    }

    /// Writes the progress to the lock file. If that fails, waiting commands give up after their usual time limit.
    pub(crate) fn set(&mut self, phase: &str, count: u64) {
        let mut note = format!("{count} {phase}");
        while note.len() > MAX_PROGRESS_XATTR_BYTES {
            note.pop();
        }
        let set = rustix::fs::lsetxattr(
            &self.lock,
            layout::START_STOP_PROGRESS_XATTR,
            note.as_bytes(),
            XattrFlags::empty(),
        );
        self.is_set |= set.inspect_err(|e| log::debug!("cannot note the progress in the store: {e}")).is_ok();
    }
}

impl Drop for ProgressXattrWriter {
    fn drop(&mut self) {
        if self.is_set
            && let Err(e) = rustix::fs::lremovexattr(&self.lock, layout::START_STOP_PROGRESS_XATTR)
        {
            log::debug!("cannot remove the note of progress from the store: {e}");
        }
    }
}

/// Reads the phase and the count from the progress note of the lock file at `lock`.
fn read_progress_xattr(lock: &Path) -> Option<(String, u64)> {
    let mut bytes = [0; MAX_PROGRESS_XATTR_BYTES];
    let length = rustix::fs::lgetxattr(lock, layout::START_STOP_PROGRESS_XATTR, &mut bytes[..]).ok()?;
    let (count, phase) = std::str::from_utf8(&bytes[..length]).ok()?.split_once(' ')?;
    Some((phase.replace(char::is_control, " "), count.parse().ok()?))
}

/// The current phase of opening or closing `store`, and its progress count, as the daemon last wrote them to the lock file.
pub(crate) fn open_or_close_progress(store: &Path) -> Option<(String, u64)> {
    read_progress_xattr(&store.join(layout::LOCK))
}

/// A callback that receives the phase and the count of a daemon's progress.
pub(crate) type OnProgress<'a> = &'a mut dyn FnMut(&str, u64);

/// A time limit for a process that waits for a daemon. It restarts whenever the daemon reports progress in the lock file.
pub(crate) struct NoProgressTimeout {
    lock: PathBuf,
    limit: Duration,
    since: Instant,
    note: Option<(String, u64)>,
}

impl NoProgressTimeout {
    pub(crate) fn new(store: &Path, limit: Duration) -> NoProgressTimeout {
        let lock = store.join(layout::LOCK);
        NoProgressTimeout { note: read_progress_xattr(&lock), lock, limit, since: Instant::now() }
    }

    /// Whether the limit has passed without progress. Passes any new progress to `tell`.
    pub(crate) fn has_expired_without_progress(&mut self, tell: OnProgress) -> bool {
        let note = read_progress_xattr(&self.lock);
        if note != self.note {
            note.iter().for_each(|(phase, count)| tell(phase, *count));
            (self.note, self.since) = (note, Instant::now());
            return false;
        }
        self.since.elapsed() >= self.limit
    }
}

/// The pid of the process that locked the store last. It may be a pid of another PID namespace.
pub(crate) fn last_lock_holder_pid(store: &Path) -> Option<u32> {
    std::fs::read_to_string(store.join(layout::LOCK)).ok()?.trim().parse().ok()
}

/// Whether no process has locked the store. Returns `None` if the lock file cannot be opened.
pub(crate) fn is_store_unlocked(store: &Path) -> Result<Option<bool>> {
    let Ok(lock) = std::fs::File::open(store.join(layout::LOCK)) else { return Ok(None) };
    match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockShared) {
        Ok(()) => Ok(Some(true)),
        Err(Errno::WOULDBLOCK) => Ok(Some(false)),
        Err(e) => Err(Error::os(format!("cannot check whether the store {} is closed", store.display()), e)),
    }
}

/// Whether the store's last daemon has exited without closing the store cleanly. Returns `false` if the lock file has
/// no such mark, or if the caller may not read the mark.
pub(crate) fn was_closed_uncleanly(store: &Path) -> Result<bool> {
    let mut word = [0; 1];
    let is_open = match rustix::fs::getxattr(store.join(layout::LOCK), layout::CLOSED_XATTR, &mut word[..]) {
        Ok(_) => word == *b"0",
        Err(e) => e == Errno::IO,
    };
    // Another daemon may have opened the store since then, which also marks it as open.
    Ok(is_open && is_store_unlocked(store)? != Some(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_note_that_changes_extends_the_limit() {
        let store = tempfile::tempdir().unwrap();
        std::fs::write(store.path().join(layout::LOCK), "").unwrap();
        let mut note = ProgressXattrWriter::new(store.path());
        note.set("left by a crash", 1);
        let mut limit = NoProgressTimeout::new(store.path(), Duration::ZERO);
        let mut told = Vec::new();
        let mut is_over =
            || limit.has_expired_without_progress(&mut |phase, count| told.push(format!("{phase}: {count}")));
        assert!(is_over());
        note.set("keys saved", 7);
        assert_eq!([is_over(), is_over()], [false, true]);
        drop(note);
        assert_eq!([is_over(), is_over()], [false, true]);
        assert_eq!(told, ["keys saved: 7"]);
        let mut note = ProgressXattrWriter::new(store.path());
        note.set(&"x".repeat(200), 1);
        assert_eq!(open_or_close_progress(store.path()), Some(("x".repeat(126), 1)));
    }
}
