//! Waits for a store's lock. A daemon still has it for a while after its mount has gone, until it has closed the store.

use std::path::Path;
use std::time::Duration;

use super::progress::Progress;
use crate::channels::lock_file::NoProgressTimeout;
use crate::error::{Error, Kind, Result};
use crate::os::mountinfo::{self, MountEntry};
use crate::printable::shell_word;

/// How long a store may stay locked that is mounted nowhere, if its last daemon reports no progress in closing it.
const STORE_CLOSE_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs `work`, and repeats it while it finds the store locked but mounted nowhere. `store` must be a canonical path.
///
/// # Errors
/// [`Kind::Locked`] if the store is mounted, or is not closed in time. Any other error is that of `work`.
pub(in crate::cli) fn retry_while_store_closes<T>(
    store: &Path,
    work: impl FnMut() -> Result<T>,
) -> Result<T> {
    let mut shown = Progress::new();
    retry_while_closing_with_progress(store, |_| true, |phase, count| shown.update(phase, count), work)
}

/// Like [`retry_while_store_closes`], but only a mount that `is_in_the_way` ends the wait, and progress goes to `tell`.
pub(in crate::cli) fn retry_while_closing_with_progress<T>(
    store: &Path,
    is_in_the_way: impl Fn(&MountEntry) -> bool,
    mut tell: impl FnMut(&str, u64),
    mut work: impl FnMut() -> Result<T>,
) -> Result<T> {
    let mut limit = NoProgressTimeout::new(store, STORE_CLOSE_STALL_TIMEOUT);
    loop {
        let locked = match work() {
            Err(e) if e.kind() == Kind::Locked => e,
            other => return other,
        };
        let mounts = mountinfo::read()?;
        let of_it = |m: &&MountEntry| m.is_mount_of_store(store) && is_in_the_way(m);
        if let Some(mount) = mounts.iter().find(of_it) {
            return Err(add_mountpoint_to_error(&locked, mount));
        }
        if limit.has_expired_without_progress(&mut tell) {
            return Err(locked);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Extends the error for a locked store by the place where that store is mounted.
pub(in crate::cli) fn add_mountpoint_to_error(locked: &Error, mount: &MountEntry) -> Error {
    let there = mount.mountpoint.display();
    let word = shell_word(&mount.mountpoint);
    Error::new(Kind::Locked, format!("{locked}: it is mounted at {there} (fencefs umount {word})"))
}
