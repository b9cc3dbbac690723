//! The thread that probes the disk, syncs it, and deletes the values that a write error may have damaged.
//!
//! A probe writes a block, and also runs at once after an I/O error. A value that a failure may have damaged stays if its
//! writer's own fsync succeeded.
//!
//! # Disk failures (docs/reference/operations.md)
//!
//! - While the disk [hangs](../operators.md#drive-failures), calls that do not need it are served, until more than
//!   64 programs are blocked.
//! - A write error in a single file loses only that value, and `lost_values` in the status counts it.
//! - A value that a failure may have damaged moves to `STORE/data/.quarantine` if it is pinned or its tenant never evicts.
//!   It is deleted instead if the quarantine has 1,000 entries, or cannot grow on a full disk.
//! - Until a damaged value is moved or deleted, a new reader can get wrong bytes if the kernel has
//!   dropped the file from memory.
//! - A call that fails with a disk error has changed nothing, unless only its final sync failed, or the freeing of space
//!   in an attached bucket.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::DiskCheck;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::format::layout;
use crate::os::OpenFor;
use crate::os::{self, SetTime};
use crate::store::Event;
use crate::store::base::disk::health::{DiskStatus, write_and_sync_probe_block};
use crate::store::base::index::{Node, NodeId, NodeState};
use crate::store::base::threads::worker::start_thread;

const PROBE_WAIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
const KERNEL_LOG_ADVICE: &str = " (the kernel's log says more)";

fn is_value(node: &Node) -> bool {
    node.state == NodeState::Linked && node.dir.is_none()
}

impl DiskCheck {
    /// Starts the thread that checks the disk periodically, and after an error.
    pub(in crate::store) fn start_disk_check(self: &Arc<Self>) -> Result<()> {
        self.base.disk.health().set_last_check_time_to_now();
        let disk_check = Arc::downgrade(self);
        let signal = Arc::clone(self.base.disk.health().checker_wake_signal());
        let run = move || {
            let mut pause = limits::DISK_PROBE_INTERVAL;
            let mut sync_due = Instant::now() + limits::SYNC_INTERVAL;
            let mut failed_checks = 0_u64;
            while signal.wait(pause) {
                let Some(disk_check) = disk_check.upgrade() else { return };
                let health = disk_check.base.disk.health();
                let is_sync_due = Instant::now() >= sync_due;
                if is_sync_due {
                    sync_due = Instant::now() + limits::SYNC_INTERVAL;
                }
                disk_check.check_disk(
                    health.take_check_request()
                        || is_sync_due && disk_check.base.horizon.has_unsynced_publications(),
                );
                if disk_check.is_last_sync_time_in_future()
                    && let Err(e) = disk_check.correct_future_sync_time()
                {
                    log::info!("the clock was set back, and each put is synced until the next attempt: {e}");
                }
                failed_checks = if health.is_failed() { failed_checks + 1 } else { 0 };
                // A disk error that is gone by the second check is not worth emptying the kernel's cache for.
                if failed_checks == 2 {
                    disk_check.invalidate_values_in_kernel_cache();
                }
                pause = if health.is_failed() {
                    limits::FAILED_DISK_PROBE_INTERVAL
                } else {
                    limits::DISK_PROBE_INTERVAL
                };
                drop(disk_check);
                signal.sleep_ignoring_wakeups(limits::MIN_PAUSE_BETWEEN_DISK_CHECKS);
            }
        };
        start_thread("fencefs-horizon", run)
    }

    /// Probes the disk, and syncs it if `syncs` or if it has failed. If a failed disk works again, resumes service and
    /// deletes the values that may be damaged.
    pub(in crate::store) fn check_disk(&self, syncs: bool) {
        const SYNCING: &str = "cannot sync the store, so recent writes may not be on the disk";
        let health = self.base.disk.health();
        self.base.disk.detect_quota_hidden_from_statfs();
        let known = health.error_sequence_number();
        let needs_recovery = health.is_failed() || health.has_unresolved_writeback_loss();
        let probed = write_and_sync_probe_block(self.base.disk.data_dir())
            .and_then(|()| self.require_store_file_exists(layout::DATA));
        let probed = probed.inspect_err(|e| health.mark_failed(e));
        let whole = self.require_store_files_exist();
        self.base.errors.note_task_outcome("the store is damaged", &whole);
        self.renew_times_of_store_files();
        if whole.is_ok() && probed.is_ok() {
            self.records.ensure_all_tenant_dirs();
        }
        if needs_recovery && probed.is_ok() {
            if self.base.horizon.sync_to_recover_failed_disk(known) {
                log::warn!("the store's disk works again");
            }
            if health.has_unresolved_writeback_loss() && !health.is_failed() {
                let dropped = self
                    .delete_possibly_damaged_values()
                    .map(|()| health.clear_loss_unless_newer_error(known));
                self.base.errors.note_task_outcome(
                    "cannot delete the values that a write error may have damaged",
                    &dropped,
                );
            }
        }
        if syncs || needs_recovery || probed.is_err() {
            let synced = self.base.horizon.sync_filesystem_and_save_time();
            if !health.is_failed() {
                self.base.errors.note_task_outcome(SYNCING, &synced);
            }
        }
        if !health.is_failed() {
            self.base.errors.note_task_outcome(
                "cannot delete a value whose write has failed",
                &self.delete_values_with_write_errors(),
            );
        }
        if let Some(failure) = health.status().failure.filter(|_| !needs_recovery) {
            self.set_last_disk_error(&failure.cause, KERNEL_LOG_ADVICE);
        }
        health.set_last_check_time_to_now();
    }

    /// Requests a probe of the disk, and waits until a check has ended. Returns false if the checks have stopped.
    pub(crate) fn request_and_await_disk_check(&self) -> bool {
        let health = self.base.disk.health();
        let began = Instant::now();
        health.checker_wake_signal().wake();
        while health.status().check_age >= began.elapsed() {
            if health.checker_wake_signal().is_stopped() {
                return false;
            }
            std::thread::sleep(PROBE_WAIT_POLL_INTERVAL);
        }
        true
    }

    /// Fails if somebody has deleted a part of the open store.
    pub(crate) fn require_store_files_exist(&self) -> Result<()> {
        let parts = [layout::DATA, layout::SUPERBLOCK, layout::LEDGER, layout::LOCK];
        parts.into_iter().try_for_each(|part| self.require_store_file_exists(part))
    }

    /// Keeps the files without which the store is damaged too young for a cleaner that goes by age.
    fn renew_times_of_store_files(&self) {
        for name in [layout::SUPERBLOCK, layout::LEDGER, layout::LOCK, layout::ATTACHED] {
            let renew = |file| os::set_times(file, SetTime::Now, SetTime::Now);
            if let Err(e) =
                self.base.root.dir.open_file(name, OpenFor::Read).and_then(|file| file.map(renew).transpose())
            {
                log::debug!("cannot renew the times of {name}: {e}");
            }
        }
    }

    /// Fails if `name` is missing from the store. An I/O error is ignored here, since the probe reports it.
    fn require_store_file_exists(&self, name: &str) -> Result<()> {
        let Ok(None) = self.base.root.dir.stat(name) else { return Ok(()) };
        let store = self.base.root.path.display();
        let why = format!("{store}/{name} was deleted (for a new store, empty {store} and mount or reload)");
        Err(Error::new(Kind::Corrupt, why))
    }

    /// Makes the kernel drop its cached entries of values, so that a test for a key's existence misses too.
    fn invalidate_values_in_kernel_cache(&self) {
        for id in self.base.index.nodes_where(|node| is_value(node) && node.is_referred_to()) {
            let index = self.base.index.lock();
            let Ok(node) = index.linked(id) else { continue };
            let event = Event::Ages { parent: index.parent_of(node), name: node.name.clone(), node: id };
            drop(index);
            self.base.events.send(event);
        }
    }

    /// Deletes every value that a write error may have damaged. Requests are served meanwhile, and miss such values.
    fn delete_possibly_damaged_values(&self) -> Result<()> {
        let lost_values = || self.base.disk.health().status().lost_values;
        let before = lost_values();
        let mut outcome = Ok(());
        for id in self.base.index.nodes_where(is_value) {
            if self.remover.are_long_walks_told_to_stop() {
                return Err(Error::new(Kind::Busy, "the store is being closed"));
            }
            self.base.disk.health().require_working()?;
            self.base.disk.health().set_last_check_time_to_now();
            outcome = outcome.and(self.delete_if_possibly_damaged(id));
        }
        let message = format!(
            "the disk failed to write: {} recently written values may have been incomplete and were deleted",
            lost_values() - before
        );
        log::warn!("{message}");
        self.base.errors.note_error(message);
        outcome
    }

    /// Deletes the values whose own file has had a write error.
    pub(in crate::store) fn delete_values_with_write_errors(&self) -> Result<()> {
        let health = self.base.disk.health();
        let drop_one =
            |value| self.delete_if_possibly_damaged(NodeId(value)).map(|()| health.forget_damaged(value));
        health.damaged_values().into_iter().map(drop_one).fold(Ok(()), Result::and)
    }

    /// Deletes a value if a write error has damaged it. The error names no key, since all tenants can read the status.
    fn delete_if_possibly_damaged(&self, id: NodeId) -> Result<()> {
        self.records.drop_if_damaged_by_write_error(id).map_err(|e| {
            log::warn!("cannot check a value after a write error: {e}");
            Error::new(e.kind(), e.os_message().unwrap_or_else(|| e.errno_name().to_owned()))
        })
    }

    /// The disk's health for the status. A stand-in store reports the drive that it replaces as a failed disk.
    pub(crate) fn disk_status(&self) -> DiskStatus {
        let status = self.base.disk.health().status();
        let failure = self.base.disk.missing_drive().map(|drive| drive.failure()).or(status.failure);
        DiskStatus { failure, ..status }
    }

    /// Reports a request that failed with a disk error. Requests a check, unless the disk is full or a record is corrupt.
    pub(crate) fn note_disk_error(&self, error: &Error) {
        if error.is_filesystem_quota() {
            self.allocator.note_filesystem_quota_refusal();
        }
        let is_failure = !error.is_full_disk() && error.kind() != Kind::Corrupt;
        if self.base.errors.count_request_error(error.errno()) && !self.base.disk.is_disk_failed() {
            log::error!(
                "{error} (more errors of this kind are not logged until a minute passes without one)"
            );
        }
        self.set_last_disk_error(
            &error.os_message().unwrap_or_else(|| "a record is damaged".to_owned()),
            if is_failure { KERNEL_LOG_ADVICE } else { "" },
        );
        if is_failure {
            self.base.disk.health().request_check();
        }
    }

    /// Sets `last_error`, which all tenants can read, so `cause` names no key. The store's path is public anyway.
    fn set_last_disk_error(&self, cause: &str, advice: &str) {
        self.base
            .errors
            .note_error(format!("the disk of the store {}: {cause}{advice}", self.base.root.path.display()));
    }

    /// The number of requests that failed with an error of the disk, by errno.
    pub(crate) fn error_counts_by_errno(&self) -> Vec<(i32, u64)> {
        self.base.errors.request_errors()
    }
}
