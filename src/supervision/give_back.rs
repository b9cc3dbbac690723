//! A supervisor that is stopped while its predecessor still runs gives the mount back, instead of unmounting it.
//!
//! That is a rollback in Kubernetes, which deletes the newer of a node's two pods.

use std::time::{Duration, Instant};

use crate::channels::offer::OldSupervisorLock;
use crate::error::Result;

/// How long the old supervisor gets to take the mount back.
const OLD_SUPERVISOR_TAKE_BACK_TIMEOUT: Duration = Duration::from_secs(120);

/// Tracks whether, and since when, this supervisor has been waiting for its predecessor to take the mount back.
#[derive(Default)]
pub(super) struct MountGiveBack {
    recalled_at: Option<Instant>,
}

impl MountGiveBack {
    pub(super) fn has_asked_old_supervisor_to_take_over(&self) -> bool {
        self.recalled_at.is_some()
    }

    /// Asks the predecessor to take the mount over, unless it was asked before.
    pub(super) fn ask_predecessor_to_take_over(&mut self, predecessor: &OldSupervisorLock) -> Result<()> {
        if self.recalled_at.is_none() && self.may_old_supervisor_take_mount_back(predecessor) {
            log::warn!("the supervisor from which the mount was taken still runs, so it gets the mount back");
            self.recalled_at = Some(Instant::now());
            predecessor.ask_to_take_mount_back()?;
        }
        Ok(())
    }

    /// Whether the predecessor may yet claim the mount.
    pub(super) fn may_old_supervisor_take_mount_back(&self, predecessor: &OldSupervisorLock) -> bool {
        let is_in_time = self.recalled_at.is_none_or(|at| at.elapsed() < OLD_SUPERVISOR_TAKE_BACK_TIMEOUT);
        is_in_time && !predecessor.process.has_ended(Duration::ZERO)
    }
}
