//! How far a daemon is that answers no requests, because it opens or closes its store. It says so in an attribute of the
//! store's lock file, and commands that wait for the store give up only when that stops changing.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::XattrFlags;

use crate::format::layout;

/// The daemon's side. Dropping it removes the note.
pub(super) struct ProgressNote {
    lock: PathBuf,
    is_set: bool,
}

impl ProgressNote {
    pub(super) fn new(store: &Path) -> ProgressNote {
        ProgressNote { lock: store.join(layout::LOCK), is_set: false }
    }

    /// If the note cannot be written, commands wait only for their usual time.
    pub(super) fn set(&mut self, phase: &str, count: u64) {
        let note = format!("{count} {phase}");
        let set =
            rustix::fs::lsetxattr(&self.lock, layout::PROGRESS_XATTR, note.as_bytes(), XattrFlags::empty());
        self.is_set |= set.inspect_err(|e| log::debug!("cannot note the progress in the store: {e}")).is_ok();
    }
}

impl Drop for ProgressNote {
    fn drop(&mut self) {
        if self.is_set
            && let Err(e) = rustix::fs::lremovexattr(&self.lock, layout::PROGRESS_XATTR)
        {
            log::debug!("cannot remove the note of progress from the store: {e}");
        }
    }
}

/// The phase and the count in a lock file's note.
fn read(lock: &Path) -> Option<(String, u64)> {
    let mut bytes = [0; 128];
    let length = rustix::fs::lgetxattr(lock, layout::PROGRESS_XATTR, &mut bytes[..]).ok()?;
    let (count, phase) = std::str::from_utf8(&bytes[..length]).ok()?.split_once(' ')?;
    Some((phase.replace(char::is_control, " "), count.parse().ok()?))
}

/// The waiting side: a time limit that begins again whenever the store's note changes.
pub(super) struct StallLimit {
    lock: PathBuf,
    limit: Duration,
    since: Instant,
    note: Option<(String, u64)>,
}

impl StallLimit {
    pub(super) fn new(store: &Path, limit: Duration) -> StallLimit {
        let lock = store.join(layout::LOCK);
        StallLimit { note: read(&lock), lock, limit, since: Instant::now() }
    }

    /// Whether the limit has passed without progress. Passes any new progress to `tell`.
    pub(super) fn is_over(&mut self, tell: &mut dyn FnMut(&str, u64)) -> bool {
        let note = read(&self.lock);
        if note != self.note {
            note.iter().for_each(|(phase, count)| tell(phase, *count));
            (self.note, self.since) = (note, Instant::now());
            return false;
        }
        self.since.elapsed() >= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_note_that_changes_extends_the_limit() {
        let store = tempfile::tempdir().unwrap();
        std::fs::write(store.path().join(layout::LOCK), "").unwrap();
        let mut note = ProgressNote::new(store.path());
        note.set("left by a crash", 1);
        let (mut limit, mut told) = (StallLimit::new(store.path(), Duration::ZERO), Vec::new());
        let mut is_over = || limit.is_over(&mut |phase, count| told.push(format!("{phase}: {count}")));
        assert!(is_over());
        note.set("keys saved", 7);
        assert_eq!([is_over(), is_over()], [false, true]);
        drop(note);
        assert_eq!([is_over(), is_over()], [false, true]);
        assert_eq!(told, ["keys saved: 7"]);
    }
}
