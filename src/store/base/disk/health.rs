//! Whether the disk works, and which writes it may have lost.
//!
//! The disk counts as failed from a failed probe or sync of the filesystem until a later check passes. Meanwhile gets and
//! puts fail. A write error of a single file only loses that value and triggers a check, because any
//! program can cause such an error on a sound disk, by writing its file with O_DIRECT and through a memory map at once.
//!
//! Linux reports a writeback error once and marks the pages clean, so a later sync succeeds although data is missing.
//! A failed sync therefore also starts a [`WritebackLossWindow`], which lasts until the affected values are deleted.

use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use super::stand_in_cause::StandInCause;
use super::superseded::StoreBeingOpened;
use crate::error::{Error, Kind, Result};
use crate::key::{Key, Tenant};
use crate::os::{self, Timespec};
use crate::store::base::threads::worker::WakeSignal;
use crate::sync::Mutex;

/// Identifies a value by its node's ID. Unlike an inode number, the ID is not reused for the next file.
pub(in crate::store) type ValueId = u64;

/// The writes that a writeback error may have affected: those since the last good sync, to files created before `until`.
#[derive(Debug, Default)]
struct WritebackLossWindow {
    /// When the disk worked again; `None` until it does.
    until: Option<Timespec>,
}

/// The error that made the disk count as failed.
#[derive(Debug, Clone)]
pub(crate) struct DiskFailure {
    errno: i32,
    /// The kernel's error message. It names no key, so every tenant may see it.
    pub(crate) cause: String,
    /// The time of the error, in milliseconds since 1970.
    pub(crate) since_ms: u64,
}

/// The drive that an in-memory stand-in store replaces. It may be sound, if its store cannot serve for another reason.
#[derive(Debug)]
pub(crate) struct MissingDrive {
    /// Where the drive should be mounted.
    pub(crate) path: String,
    /// Whether the real store has served this mount before, so that the stand-in store knows its tenants' epochs.
    pub(crate) knows_epochs: bool,
    failure: Mutex<(StandInCause, DiskFailure)>,
}

impl MissingDrive {
    pub(crate) fn new(path: String, cause: StandInCause, why: String, knows_epochs: bool) -> MissingDrive {
        let failure = DiskFailure { errno: libc::ENODEV, cause: why, since_ms: Timespec::now().millis() };
        MissingDrive { path, knows_epochs, failure: Mutex::new((cause, failure)) }
    }

    pub(in crate::store) fn failure(&self) -> DiskFailure {
        self.failure.lock().1.clone()
    }

    pub(crate) fn cause(&self) -> StandInCause {
        self.failure.lock().0
    }

    /// Notes why the drive cannot be used now, and returns whether that has changed.
    pub(crate) fn note_cause(&self, cause: StandInCause, why: &str) -> bool {
        let mut failure = self.failure.lock();
        failure.0 = cause;
        std::mem::replace(&mut failure.1.cause, why.to_owned()) != why
    }
}

/// The disk's part of the status and the metrics.
#[derive(Debug, Clone)]
pub(crate) struct DiskStatus {
    pub(crate) failure: Option<DiskFailure>,
    /// How often the disk has gone from working to failed.
    pub(crate) failures: u64,
    /// Values deleted because a power loss or a write error may have damaged them.
    pub(crate) lost_values: u64,
    /// The time since the last check ended. It keeps growing while the disk hangs.
    pub(crate) check_age: Duration,
}

/// Identifies the errors that were known when a check began. A check cannot clear a later error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(in crate::store) struct DiskErrorSequenceNumber(u64);

#[derive(Default)]
struct DiskHealthState {
    failure: Option<DiskFailure>,
    loss: Option<WritebackLossWindow>,
    /// The values whose own file has had a write error, until they are deleted.
    damaged: BTreeSet<ValueId>,
    errors: DiskErrorSequenceNumber,
    failures: u64,
    lost_values: u64,
    checked_at: Option<Instant>,
}

tables!(DiskHealthState { damaged });

/// Tracks whether the disk works. The atomic flags mirror `state`, so that a request on a sound disk takes no lock.
#[derive(Default)]
pub(in crate::store) struct DiskHealth {
    state: Mutex<DiskHealthState>,
    /// Set if this is the stand-in store that serves while the real store is being opened (`store/service/stand_in/`).
    pub(in crate::store) opening: OnceLock<StoreBeingOpened>,
    /// Set if this is the stand-in store that serves in place of an unusable drive.
    pub(in crate::store) missing_drive: OnceLock<MissingDrive>,
    is_failed: AtomicBool,
    has_loss: AtomicBool,
    has_damaged: AtomicBool,
    has_ever_failed: AtomicBool,
    is_check_requested: AtomicBool,
    signal: Arc<WakeSignal>,
}

tables!(DiskHealth { state, opening });

impl DiskHealth {
    pub(in crate::store) fn is_stand_in_store(&self) -> bool {
        self.missing_drive.get().is_some() || self.opening.get().is_some()
    }

    /// If this is a stand-in for a store that is still opening, notes in the real store that its value of `key` is outdated.
    pub(in crate::store) fn list_key_as_superseded(&self, tenant: &Tenant, key: &Key) -> Result<()> {
        self.opening.get().map_or(Ok(()), |store| store.list_key_as_superseded(tenant, key))
    }

    pub(in crate::store) fn is_failed(&self) -> bool {
        self.is_failed.load(Ordering::SeqCst)
    }

    /// Returns whether values that a write error may have damaged are still in the store.
    pub(in crate::store) fn has_unresolved_writeback_loss(&self) -> bool {
        self.has_loss.load(Ordering::SeqCst)
    }

    /// Returns whether the disk has failed since the store was opened, so that an existing value may have been a miss.
    pub(in crate::store) fn has_ever_failed(&self) -> bool {
        self.has_ever_failed.load(Ordering::SeqCst)
    }

    /// The signal that the checking thread waits on.
    pub(in crate::store) fn checker_wake_signal(&self) -> &Arc<WakeSignal> {
        &self.signal
    }

    /// Asks for a probe and a sync now, unless the disk is already known to have failed.
    pub(in crate::store) fn request_check(&self) {
        if !self.is_failed() {
            self.is_check_requested.store(true, Ordering::SeqCst);
            self.signal.wake();
        }
    }

    /// Returns whether a check was requested since the last call.
    pub(in crate::store) fn take_check_request(&self) -> bool {
        self.is_check_requested.swap(false, Ordering::SeqCst)
    }

    /// Fails with the disk's error while the disk counts as failed.
    pub(in crate::store) fn require_working(&self) -> Result<()> {
        let errno = self.is_failed().then(|| self.state.lock().failure.as_ref().map(|f| f.errno)).flatten();
        errno.map_or(Ok(()), |errno| {
            Err(Error::os("the store's disk has failed", std::io::Error::from_raw_os_error(errno)))
        })
    }

    /// Marks the disk as failed.
    pub(in crate::store) fn mark_failed(&self, cause: &Error) {
        self.mark_failed_and_update_state(cause, |_| ());
    }

    /// Marks the disk as failed after a sync of the filesystem has reported a writeback error.
    pub(super) fn mark_failed_by_writeback_error(&self, cause: &Error) {
        self.mark_failed_and_update_state(cause, |state| state.loss = Some(WritebackLossWindow::default()));
    }

    fn mark_failed_and_update_state(&self, cause: &Error, change: impl FnOnce(&mut DiskHealthState)) {
        let is_new = self.update(|state| {
            state.errors.0 += 1;
            change(state);
            let is_new = state.failure.is_none();
            state.failures += u64::from(is_new);
            state.failure.get_or_insert_with(|| DiskFailure {
                // ENOSPC from writeback must not look like a full cache to a client.
                errno: if cause.is_of_disk() && !cause.is_full_disk() { cause.errno() } else { libc::EIO },
                cause: cause.os_message().unwrap_or_else(|| cause.to_string()),
                since_ms: Timespec::now().millis(),
            });
            is_new
        });
        if is_new {
            log::error!("the store's disk has failed, so gets and puts fail until it works again: {cause}");
            self.signal.wake();
        }
    }

    /// Notes a write error that the kernel has reported for one value, and asks for a check of the disk.
    pub(super) fn note_damaged(&self, value: ValueId, cause: &Error) {
        if self.update(|state| state.damaged.insert(value) && state.failure.is_none()) {
            log::warn!("a value is lost, because a write to its file has failed: {cause}");
        }
        self.request_check();
    }

    /// Returns whether the kernel has reported a write error for this value.
    pub(in crate::store) fn is_damaged(&self, value: ValueId) -> bool {
        self.has_damaged.load(Ordering::SeqCst) && self.state.lock().damaged.contains(&value)
    }

    /// Returns whether a disk error may have cost a value that the index still lists.
    pub(in crate::store) fn may_have_lost_value(&self, value: ValueId) -> bool {
        self.is_failed() || self.has_unresolved_writeback_loss() || self.is_damaged(value)
    }

    /// The values with a write error of their own that are not deleted yet.
    pub(in crate::store) fn damaged_values(&self) -> BTreeSet<ValueId> {
        self.state.lock().damaged.clone()
    }

    /// Returns whether a file created at `born` existed during a writeback error whose damaged values are not deleted yet.
    pub(super) fn may_have_lost_file_born_at(&self, born: Timespec) -> bool {
        self.state.lock().loss.as_ref().is_some_and(|loss| loss.until.is_none_or(|until| born < until))
    }

    pub(in crate::store) fn error_sequence_number(&self) -> DiskErrorSequenceNumber {
        self.state.lock().errors
    }

    /// Marks the disk as working since the time `at`, unless there was an error after `known`. Returns whether that
    /// ended a failure.
    pub(super) fn mark_working_unless_newer_error(
        &self,
        known: DiskErrorSequenceNumber,
        at: Timespec,
    ) -> bool {
        self.update(|state| {
            if state.errors != known {
                return false;
            }
            if let Some(loss) = &mut state.loss {
                loss.until.get_or_insert(at);
            }
            state.failure.take().is_some()
        })
    }

    /// Clears the writeback error once the values it may have damaged are deleted, unless an error came after `known`.
    pub(in crate::store) fn clear_loss_unless_newer_error(&self, known: DiskErrorSequenceNumber) {
        self.update(|state| {
            if state.errors == known {
                state.loss = None;
            }
        });
    }

    /// Counts a value that was deleted because it may be damaged.
    pub(in crate::store) fn count_lost_value(&self) {
        self.state.lock().lost_values += 1;
    }

    /// Forgets the write error of a value that is gone.
    pub(in crate::store) fn forget_damaged(&self, value: ValueId) {
        self.update(|state| state.damaged.remove(&value));
    }

    pub(in crate::store) fn set_last_check_time_to_now(&self) {
        self.state.lock().checked_at = Some(Instant::now());
    }

    pub(in crate::store) fn status(&self) -> DiskStatus {
        let state = self.state.lock();
        DiskStatus {
            failure: state.failure.clone(),
            failures: state.failures,
            lost_values: state.lost_values,
            check_age: state.checked_at.map_or(Duration::ZERO, |at| at.elapsed()),
        }
    }

    fn update<T>(&self, change: impl FnOnce(&mut DiskHealthState) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.has_ever_failed.store(state.failures > 0, Ordering::SeqCst);
        self.has_loss.store(state.loss.is_some(), Ordering::SeqCst);
        self.has_damaged.store(!state.damaged.is_empty(), Ordering::SeqCst);
        self.is_failed.store(state.failure.is_some(), Ordering::SeqCst);
        result
    }
}

/// Writes and syncs one block in `dir`. A lack of room or of descriptors is no failure of the disk, and neither is a filesystem
/// without unnamed files.
pub(in crate::store) fn write_and_sync_probe_block(dir: &os::Dir) -> Result<()> {
    let written = dir.create_unnamed_file().and_then(|file| {
        file.write_all_at(&[1; 4096], 0).map_err(|e| Error::os("cannot write a test block", e))?;
        Ok(file)
    });
    match written {
        Ok(file) => os::sync_data(file).or_else(|e| if e.is_full_disk() { Ok(()) } else { Err(e) }),
        Err(e) if matches!(e.kind(), Kind::Io(_)) && e.is_of_disk() && !e.is_full_disk() => Err(e),
        Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_clears_no_error_that_came_after_its_start() {
        let health = DiskHealth::default();
        let error = Error::os("sync", std::io::Error::from_raw_os_error(libc::ENOSPC));
        let [early, recovered, late] = [1, 2, 3].map(|sec| Timespec { sec, nsec: 0 });
        health.mark_failed_by_writeback_error(&error);
        assert_eq!(health.require_working().unwrap_err().errno(), libc::EIO);
        let known = health.error_sequence_number();
        health.mark_failed_by_writeback_error(&error);
        assert!(!health.mark_working_unless_newer_error(known, recovered));
        health.clear_loss_unless_newer_error(known);
        assert!(health.is_failed() && health.may_have_lost_file_born_at(late));

        assert!(health.mark_working_unless_newer_error(health.error_sequence_number(), recovered));
        assert!(health.require_working().is_ok());
        assert_eq!([early, late].map(|born| health.may_have_lost_file_born_at(born)), [true, false]);
        health.clear_loss_unless_newer_error(health.error_sequence_number());
        assert!(!health.has_unresolved_writeback_loss());
        assert_eq!(health.status().failures, 1);
    }
}
