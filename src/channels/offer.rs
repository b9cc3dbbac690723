//! `--take-over`: how one supervisor passes a live mount to another, such as the next pod of a DaemonSet.
//!
//! Every supervisor keeps an empty memfd, its [`TakeoverOffer`]. A successor opens that through /proc, locks it, and asks
//! the daemon to release the mount. The old supervisor finds the lock and starts no further daemon. If the successor's
//! daemon comes up, the successor writes a byte to the file. If the lock is released without that byte, the old supervisor
//! resumes. A successor that is stopped while the old supervisor still runs, as in a rollback, writes a second byte and
//! releases the lock. The old one then takes the mount back.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::memory;
use crate::error::{Error, Kind, Result};
use crate::os::other_process::OtherProcess;
use crate::os::{self, lock_exclusive, memory_file};

/// The name of a supervisor's takeover memfd. The pid tells it from a previous supervisor's, which may be open too.
fn takeover_memfd_name(supervisor: u32) -> String {
    format!("fencefs-offer-{supervisor}")
}

/// A supervisor's own memfd, which the next supervisor locks in order to take the mount over.
pub(crate) struct TakeoverOffer(File);

impl TakeoverOffer {
    pub(crate) fn new() -> Result<TakeoverOffer> {
        memory_file(&takeover_memfd_name(std::process::id())).map(TakeoverOffer)
    }

    /// Whether a successor has locked this file: it is taking the mount over, or has taken it and still runs.
    pub(crate) fn is_locked_by_successor(&self) -> Result<bool> {
        memory::is_locked(&self.0)
    }

    /// Keeps successors out until the next unlock or `is_locked_by_successor` call. Returns `false` if one already has the lock.
    pub(crate) fn try_lock_against_takeover(&self) -> Result<bool> {
        lock_exclusive(&self.0)
    }

    /// Releases the lock of [`TakeoverOffer::try_lock_against_takeover`], so that a successor can claim the mount again.
    pub(crate) fn unlock_for_takeover(&self) -> Result<()> {
        self.is_locked_by_successor().map(drop)
    }

    /// Whether the successor wants to give the mount back.
    pub(crate) fn is_successor_returning_mount(&self) -> Result<bool> {
        Ok(os::stat(&self.0)?.size_bytes > 1)
    }

    /// Whether a successor's daemon has served the mount.
    pub(crate) fn has_successor_served(&self) -> Result<bool> {
        Ok(os::stat(&self.0)?.size_bytes > 0)
    }
}

/// The lock that a new supervisor holds on the old one during a takeover, so that the old one starts no further daemon.
#[derive(Debug)]
pub(crate) struct OldSupervisorLock {
    lock: File,
    pub(crate) process: OtherProcess,
}

impl OldSupervisorLock {
    /// Keeps the supervisor of a daemon from starting another one, until the result is dropped.
    pub(crate) fn acquire(supervisor: u32) -> Result<OldSupervisorLock> {
        let ended = || Error::new(Kind::Busy, "its supervisor has just ended (try again)");
        let lock =
            memory::open_memfd_of_process(supervisor, &takeover_memfd_name(supervisor)).ok_or_else(ended)?;
        let process = OtherProcess::open(supervisor).ok_or_else(ended)?;
        if !lock_exclusive(&lock)? {
            return Err(Error::new(Kind::Busy, "another process is taking it over"));
        }
        Ok(OldSupervisorLock { lock, process })
    }

    /// Tells the old supervisor that the successor's daemon serves the mount.
    pub(crate) fn confirm_takeover(&self) -> Result<()> {
        self.lock.write_all_at(b"1", 0).map_err(|e| Error::os("cannot confirm the take-over", e))
    }

    /// Asks the old supervisor to take the mount back.
    pub(crate) fn ask_to_take_mount_back(&self) -> Result<()> {
        let failed = |e| Error::os("cannot give the mount back", e);
        self.lock.write_all_at(b"2", 1).map_err(failed)?;
        rustix::fs::flock(&self.lock, rustix::fs::FlockOperation::Unlock).map_err(|e| failed(e.into()))
    }
}
