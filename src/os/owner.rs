//! The owner's access to a file whose mode denies it.
//!
//! A record has its value's mode, which binds a daemon without root: it could neither set the xattr of a read-only value
//! nor validate an unreadable one. So after EACCES it adds the owner's read and write bits for one call. A crash in between
//! leaves them set.
//!
//! Only root can copy a store that has such files, or check it on a read-only disk.

use std::os::fd::{AsFd, AsRawFd};

use parking_lot::RwLock;
use rustix::fs::{FileType, Mode};
use rustix::io::{Errno, Result};

/// Locked for writing while any file's mode is temporarily widened.
static MODES: RwLock<()> = RwLock::new(());

/// Makes a call that reads or sets a mode, while no file's mode is temporarily widened.
pub(super) fn run_excluding_temporary_chmods<T>(call: impl FnOnce() -> T) -> T {
    let _unwidened = MODES.read();
    call()
}

/// Makes a call on an open file, whatever the file's mode denies its owner.
pub(super) fn with_owner_access<T>(file: impl AsFd, mut call: impl FnMut() -> Result<T>) -> Result<T> {
    match call() {
        Err(Errno::ACCESS) => retry_with_widened_mode(file, call),
        done => done,
    }
}

/// Repeats a denied call with the owner's read and write bits added to the file's mode. `file` may be open with O_PATH.
pub(super) fn retry_with_widened_mode<T>(file: impl AsFd, call: impl FnOnce() -> Result<T>) -> Result<T> {
    let _alone = MODES.write();
    let stat = rustix::fs::fstat(&file)?;
    let mode = Mode::from_raw_mode(stat.st_mode);
    let needed = Mode::RUSR | Mode::WUSR;
    let is_own_file = stat.st_uid == rustix::process::geteuid().as_raw()
        && FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile;
    if !is_own_file || mode.contains(needed) {
        return call();
    }
    let path = format!("/proc/self/fd/{}", file.as_fd().as_raw_fd());
    rustix::fs::chmod(&path, mode | needed)?;
    let done = call();
    rustix::fs::chmod(&path, mode)?;
    done
}
