//! How this daemon recovered the store at its start, and whether its stop may write a checkpoint.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::os::{self, Dir, XattrMode};

/// The extended attribute of the data directory by which a start detects an unclean stop. It is set while a daemon has
/// the store open. After an unclean stop, it stays set until every record with a checksum has been verified.
pub(in crate::store) const UNCLEAN_STOP_XATTR: &str = "user.fencefs.unclean";

/// How this daemon recovered the store at its start, and whether its stop may write a checkpoint.
pub(crate) struct StartupRecoveryState {
    pub(in crate::store) unclean: bool,
    pub(in crate::store) follows_crash: bool,
    pub(in crate::store) ready_at: OnceLock<Instant>,
    pub(in crate::store) from_checkpoint: AtomicBool,
    pub(in crate::store) checkpoint_invalid: AtomicBool,
}

impl StartupRecoveryState {
    /// Finds out whether the last daemon stopped cleanly. `has_mark` means that the last daemon left a checkpoint.
    pub(in crate::store) fn open(data: &Dir, has_mark: bool) -> Result<Self> {
        let unclean = os::xattr_get(data, UNCLEAN_STOP_XATTR, 8)?.is_some();
        Ok(StartupRecoveryState {
            unclean,
            // `unclean` alone proves no crash: it stays set through clean stops until all checksums are verified.
            follows_crash: unclean && !has_mark,
            ready_at: OnceLock::new(),
            from_checkpoint: AtomicBool::new(false),
            checkpoint_invalid: AtomicBool::new(false),
        })
    }

    /// Durably sets the attribute by which the next start can tell that this daemon did not stop cleanly.
    pub(in crate::store) fn mark_store_open_on_disk(&self, data: &Dir) -> Result<()> {
        if self.unclean {
            return Ok(());
        }
        os::xattr_set(data, UNCLEAN_STOP_XATTR, b"1", XattrMode::Set)?;
        data.sync()
    }

    /// Returns whether the last daemon left the store without a clean stop.
    pub(in crate::store) fn was_last_stop_unclean(&self) -> bool {
        self.unclean
    }

    pub(in crate::store) fn note_ready(&self) {
        self.ready_at.get_or_init(Instant::now);
    }

    /// Returns whether this start loaded the checkpoint instead of scanning.
    pub(in crate::store) fn is_from_checkpoint(&self) -> bool {
        self.from_checkpoint.load(Ordering::Relaxed)
    }

    /// Makes the next start scan the store. Call it when the index and the disk may disagree.
    pub(in crate::store) fn invalidate_checkpoint(&self) {
        self.checkpoint_invalid.store(true, Ordering::Relaxed);
    }

    /// Returns whether the last daemon crashed, was killed or could not close the store.
    pub(crate) fn started_after_crash(&self) -> bool {
        self.follows_crash
    }

    /// The time since this daemon finished recovering the store; zero until then.
    pub(crate) fn time_since_store_ready(&self) -> Duration {
        self.ready_at.get().map_or(Duration::ZERO, Instant::elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_that_follows_no_stop_is_unclean() {
        let dir = tempfile::tempdir().unwrap();
        let data = Dir::open_root(dir.path()).unwrap();
        let first = StartupRecoveryState::open(&data, false).unwrap();
        assert!(!first.was_last_stop_unclean());
        first.mark_store_open_on_disk(&data).unwrap();
        assert!(StartupRecoveryState::open(&data, false).unwrap().was_last_stop_unclean());
    }
}
