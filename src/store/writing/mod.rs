//! A value from its staged file to its record, and changes in place.

pub mod attributes;
pub mod checksum;
pub mod edit;
pub(super) mod orphaned_writers;
pub mod publish;
mod staged_state;
pub(super) mod write_watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The values that are being written, staged or in place.
pub(super) struct Writes {
    watch: Arc<write_watch::Watch>,
    edits: checksum::Edits,
    staged_bytes: AtomicU64,
}

impl Writes {
    pub(super) fn new() -> Self {
        Writes { watch: Arc::default(), edits: checksum::Edits::new(), staged_bytes: AtomicU64::new(0) }
    }

    /// What they occupied at the watch's last look, beside what usage counts.
    pub(super) fn staged_bytes(&self) -> u64 {
        self.staged_bytes.load(Ordering::Relaxed)
    }

    /// Whether there are any, or were lately.
    pub(super) fn are_active(&self) -> bool {
        self.watch.is_looking()
    }

    /// Ends the watch.
    pub(super) fn stop(&self) {
        self.watch.stop();
    }

    #[cfg(test)]
    pub(super) fn watch(&self) -> &write_watch::Watch {
        &self.watch
    }

    #[cfg(test)]
    pub(super) fn edits(&self) -> &checksum::Edits {
        &self.edits
    }
}
