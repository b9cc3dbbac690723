//! What the threads of one drive share. Drives share nothing, so one that fails or stalls holds up no other.

use std::io::{Error, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::budget::Budget;
use crate::directory::Directory;
use crate::epoch::EpochReader;
use crate::job::Key;
use crate::options::Options;
use crate::pool::Pool;

pub(crate) struct Drive {
    pub(crate) directory: Arc<Directory>,
    pub(crate) epoch: EpochReader,
    pub(crate) budget: Budget,
    pub(crate) depth: usize,
    pub(crate) lookups: Pool,
    /// One thread, which opens the keys of loads.
    pub(crate) opener: Pool,
    pub(crate) transfers: Pool,
    /// Counts the keys that the drive's threads have finished with.
    progress: AtomicU64,
    /// The value of `progress` at which the watchdog gave up on the drive.
    stalled_at: AtomicU64,
}

impl Drive {
    pub(crate) fn new(directory: Directory, options: &Options) -> Result<Drive> {
        let directory = Arc::new(directory);
        Ok(Drive {
            epoch: EpochReader::new(Arc::clone(&directory))?,
            directory,
            budget: Budget::new(options.depth, options.bytes_in_flight),
            depth: options.depth,
            lookups: Pool::new("fencefs-lookup", options.depth)?,
            opener: Pool::new("fencefs-open", 1)?,
            // The budget admits one value beyond the depth.
            transfers: Pool::new("fencefs-io", options.depth + 1)?,
            progress: AtomicU64::new(0),
            stalled_at: AtomicU64::new(u64::MAX),
        })
    }

    pub(crate) fn answer<B>(&self, key: &Key<B>, result: Result<bool>) {
        self.progress.fetch_add(1, Ordering::Relaxed);
        key.answer(result);
    }

    /// Answers all keys with false, for one reason.
    pub(crate) fn refuse<B>(&self, keys: &[Key<B>], reason: Error) {
        let mut reason = Some(reason);
        keys.iter().for_each(|key| self.answer(key, reason.take().map_or(Ok(false), Err)));
    }

    pub(crate) fn progress(&self) -> u64 {
        self.progress.load(Ordering::Relaxed)
    }

    /// Marks the drive as stalled until its progress moves on from `progress`, that is, until a blocked call returns.
    pub(crate) fn mark_stalled(&self, progress: u64) {
        self.stalled_at.store(progress, Ordering::Relaxed);
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_at.load(Ordering::Relaxed) == self.progress()
    }
}
