//! Free space as it is: btrfs gives back what was deleted only with its next transaction, which may be half a minute away. Until
//! then its disk looks as full as before, and whoever evicts by that look evicts everything.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use super::floor::free_floor;
use crate::config::limits;
use crate::error::Result;
use crate::os::{self, FsSpace};
use crate::store::Store;
use crate::sync::Mutex;

/// What this store's filesystem has yet to give back.
#[derive(Debug, Default)]
pub(in crate::store) struct LateSpace {
    /// Something was evicted since it was asked for.
    evicted: AtomicBool,
    asked: Mutex<Option<Instant>>,
}

impl LateSpace {
    pub(super) fn note_evicted(&self) {
        self.evicted.store(true, Ordering::Relaxed);
    }
}

impl Store {
    /// What the disk has. Where that is short, with all that was deleted.
    pub(in crate::store) fn space(&self) -> Result<FsSpace> {
        let space = self.disk.data().space()?;
        if space.available_bytes >= free_floor(&space) || !os::frees_late(self.disk.data()) {
            return Ok(space);
        }
        let mut asked = self.capacity.late_space.asked.lock();
        // Others delete as well.
        let is_due = asked.is_none_or(|at| at.elapsed() >= limits::LATE_SPACE_PAUSE);
        if !self.capacity.late_space.evicted.swap(false, Ordering::Relaxed) && !is_due {
            return Ok(space);
        }
        self.disk.data().sync_filesystem()?;
        *asked = Some(Instant::now());
        self.disk.data().space()
    }
}
