//! Files in memory (memfds). One process keeps each open under a known name, and the others open it through /proc.

use std::fs::{File, OpenOptions};
use std::io::Write;

use rustix::fs::FlockOperation;

use crate::error::{Error, Result};
use crate::os::{self, other_process};

/// The memfd in which each daemon lists the inodes that the kernel knows, for the next daemon. The supervisor makes it.
pub(crate) const INODE_JOURNAL_MEMFD: &str = "fencefs-known";
/// The daemon's reply to FUSE_INIT. A supervisor that takes the mount over reads it.
pub(crate) const INIT_REPLY_MEMFD: &str = "fencefs-answer";
/// An empty file, without which the command of 0.8.0 refuses to replace a mount's 125th daemon, as in a rollback.
pub(crate) const UNLIMITED_RESTARTS_MEMFD: &str = "fencefs-no-limit";
/// The memfd with the last served store's tenants and settings, as JSON. The supervisor makes it, and daemons write it.
pub(crate) const STORE_OUTLINE_MEMFD: &str = "fencefs-outline";
/// The tenants file and the coordinator's file in force, as JSON. The supervisor makes it, and its daemons write it.
pub(crate) const CONFIG_FILES_MEMFD: &str = "fencefs-files";
/// The counts that a daemon leaves for the next one, as JSON. The supervisor makes it, and its daemons write it.
pub(crate) const COUNTS_MEMFD: &str = "fencefs-counts";
/// The records that have ended since the store's last sync. The supervisor makes it, and its daemons write it.
pub(crate) const ENDED_RECORDS_MEMFD: &str = "fencefs-ended";
/// The supervisor writes a byte to this file before it stops its daemon, which can thus tell who has sent the signal.
pub(crate) const STOP_NOTICE_MEMFD: &str = "fencefs-stopping";

/// Makes a memfd with this name and content. Other processes can find it for as long as the returned file stays open.
pub(crate) fn create_memfd(name: &str, content: &[u8]) -> Result<File> {
    let mut file = os::memory_file(name)?;
    file.write_all(content).map_err(|e| Error::os(format!("cannot write the file {name} in memory"), e))?;
    Ok(file)
}

/// Opens the memfd with this name that the process `pid` keeps open.
pub(crate) fn open_memfd_of_process(pid: u32, name: &str) -> Option<File> {
    let number = other_process::descriptor_number(pid, format!("/memfd:{name} (deleted)").as_ref())?;
    OpenOptions::new().read(true).write(true).open(format!("/proc/{pid}/fd/{number}")).ok()
}

/// Whether another process has locked the file.
pub(super) fn is_locked(file: &File) -> Result<bool> {
    let is_free = os::lock_exclusive(file)?;
    rustix::fs::flock(file, FlockOperation::Unlock).map_err(|e| Error::os("cannot release a lock", e))?;
    Ok(!is_free)
}

/// A memfd that holds a byte while an unsupervised daemon serves. The guard process has it as stdout, to detect a crash.
pub(crate) struct DaemonRunningMark(pub(crate) File);

impl DaemonRunningMark {
    pub(crate) fn new() -> Result<DaemonRunningMark> {
        create_memfd("running", &[0]).map(DaemonRunningMark)
    }

    /// Called in the guard process: whether the daemon has died without emptying the memfd, as after a kill or a crash.
    pub(crate) fn shows_crash() -> bool {
        rustix::fs::fstat(std::io::stdout()).is_ok_and(|mark| mark.st_size > 0)
    }
}

impl Drop for DaemonRunningMark {
    fn drop(&mut self) {
        if let Err(e) = os::truncate(&self.0, 0) {
            log::warn!("the guard will report this stop as a crash: {e}");
        }
    }
}
