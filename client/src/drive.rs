//! What the threads of one drive share. Drives share no thread, so one that fails or stalls holds up no other.

use std::io::{Error, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::io::Errno;
use serde_json::{Value, json};

use crate::borrow::RecordFdRequester;
use crate::budget::InFlightBudget;
use crate::buffer::BufferLayout;
use crate::damage::DamagedFiles;
use crate::directory::DriveDirectory;
use crate::error::{errno, failed_action_error};
use crate::feed::{Event, EventFeed};
use crate::health::{DriveCondition, DriveHealth, SyscallKind};
use crate::job::JobKeyOnDrive;
use crate::name;
use crate::options::Options;
use crate::placement::DrivePlacementInfo;
use crate::plan::DriveAnswer;
use crate::pool::Pool;
use crate::stats::DriveCounters;
use crate::status::StatusReader;
use crate::warnings::Warnings;

const MIN_LOOKUP_THREADS: usize = 8;

pub(crate) struct Drive {
    pub(crate) directory: Arc<DriveDirectory>,
    pub(crate) health: Arc<DriveHealth>,
    pub(crate) status: StatusReader,
    pub(crate) damage: DamagedFiles,
    pub(crate) warnings: Arc<Warnings>,
    pub(crate) budget: InFlightBudget,
    pub(crate) borrower: RecordFdRequester,
    pub(crate) lookups: Pool,
    /// A pool of one thread, which opens the files of the keys that are to be read.
    pub(crate) opener: Pool,
    /// One thread, for touches, retentions and background lookups.
    pub(crate) background: Pool,
    pub(crate) transfers: Pool,
    feed: Option<EventFeed>,
    allows_direct: AtomicBool,
    wants_checksums: bool,
    counters: Mutex<DriveCounters>,
    /// The condition that the last warning was about.
    reported: Mutex<DriveCondition>,
}

impl Drive {
    /// `drives` is the number of the cache's drives. Every job is spread over all, so they share out the lookup threads.
    pub(crate) fn new(
        directory: DriveDirectory,
        feed: Option<EventFeed>,
        options: &Options,
        drives: usize,
    ) -> Result<Drive> {
        let lookup_threads = (options.depth / drives).max(MIN_LOOKUP_THREADS).min(options.depth);
        let directory = Arc::new(directory);
        let health = Arc::<DriveHealth>::default();
        Ok(Drive {
            status: StatusReader::new(Arc::clone(&directory), Arc::clone(&health))?,
            directory,
            health,
            damage: DamagedFiles::default(),
            warnings: Arc::default(),
            budget: InFlightBudget::new(options.depth, options.bytes_in_flight),
            borrower: RecordFdRequester::default(),
            lookups: Pool::new("fencefs-lookup", lookup_threads)?,
            opener: Pool::new("fencefs-open", 1)?,
            background: Pool::new("fencefs-touch", 1)?,
            // The budget always admits one load and one put, which can be one value more than `depth`.
            transfers: Pool::new("fencefs-io", options.depth + 1)?,
            feed,
            allows_direct: options.direct.into(),
            wants_checksums: options.checksum,
            counters: Mutex::default(),
            reported: Mutex::new(DriveCondition::Ready),
        })
    }

    /// Checks that the directory is usable, starts reading its events, and waits for its status.
    pub(crate) fn connect(&self) -> Result<()> {
        let connected = self.health.run_with_hang_detection(SyscallKind::Metadata, || {
            let checked = self.directory.require_usable();
            let followed = self
                .feed
                .as_ref()
                .map_or(Ok(()), |feed| feed.start_drive_reader(&self.directory, &self.warnings));
            checked.and(followed)
        });
        if self.directory.is_outside_fencefs() {
            self.warnings.warn("plain", || {
                let path = self.directory.path();
                format!("{path:?} is not on a fencefs mount, so it has no quota, eviction, removals or events; if it should be, mount it")
            });
        }
        self.status.request_read();
        self.status.wait_for_requested_reads(std::time::Duration::MAX);
        connected
    }

    /// Returns the drive's condition, and queues a warning if it has changed since the last call.
    pub(crate) fn condition(&self) -> DriveCondition {
        let mut reported = self.reported.lock();
        let condition = self.health.condition();
        if std::mem::replace(&mut *reported, condition) != condition {
            let cause = match condition {
                DriveCondition::Ready => "it is used again".to_owned(),
                DriveCondition::Stalled => "a call has not returned within the timeout".to_owned(),
                DriveCondition::Unreachable | DriveCondition::Failing => {
                    self.health.last_error().unwrap_or_default()
                }
            };
            let name = condition.name();
            self.warnings.warn(name, || format!("the drive {:?} is {name}: {cause}", self.directory.path()));
        }
        condition
    }

    pub(crate) fn placement_info(&self) -> DrivePlacementInfo {
        let (identity, weight) =
            self.status.last_known().map_or((0, 0), |status| (status.identity, status.size));
        DrivePlacementInfo { identity, weight, is_ready: self.health.condition() == DriveCondition::Ready }
    }

    /// Fails if the daemon is dead or the mount is gone, either of which a lookup may report as a missing name.
    pub(crate) fn require_live_mount(&self) -> Result<()> {
        self.status.request_read_unless_recent();
        self.health.run_as_reachability_probe(|| self.directory.require_live_mount())
    }

    /// Whether values are summed and verified. Outside fencefs they are not, since an edit would leave a stale checksum.
    pub(crate) fn uses_checksums(&self) -> bool {
        self.wants_checksums && !self.directory.is_outside_fencefs()
    }

    pub(crate) fn should_use_direct_io(&self, shape: BufferLayout) -> bool {
        shape.is_aligned && self.allows_direct.load(Ordering::Relaxed)
    }

    /// Whether a transfer with O_DIRECT failed because of that flag. If so, the drive stops using O_DIRECT.
    pub(crate) fn disable_direct_if_at_fault(&self, error: &Error) -> bool {
        let cause = match errno(error) {
            Some(Errno::FAULT) => "the kernel cannot pin the buffer's memory",
            Some(Errno::INVAL) => "the disk needs another alignment",
            _ => return false,
        };
        if self.allows_direct.swap(false, Ordering::Relaxed) {
            self.warnings.warn("direct", || {
                format!(
                    "O_DIRECT fails in {:?}, because {cause}; continuing as with direct=False",
                    self.directory.path()
                )
            });
        }
        true
    }

    pub(crate) fn count_transfer(&self, call: SyscallKind, length: usize, is_direct: bool) {
        self.health.note_successful_transfer();
        let mut counters = self.counters.lock();
        *if call == SyscallKind::Read { &mut counters.read_bytes } else { &mut counters.written_bytes } +=
            length as u64;
        counters.direct_bytes += if is_direct { length as u64 } else { 0 };
    }

    /// Counts bytes that were read through a record's descriptor that the daemon passed to this process.
    pub(crate) fn count_bytes_read_via_passed_fd(&self, length: usize) {
        self.counters.lock().borrowed_bytes += length as u64;
    }

    /// Counts a value that is unusable, and warns that its file has the given problem.
    pub(crate) fn report_damage(&self, name: &str, problem: impl FnOnce() -> String) {
        self.counters.lock().damaged += 1;
        self.warnings.warn("damage", || format!("{:?} {}", self.directory.key_path(name), problem()));
    }

    /// Queues an `Evicted` event for a key that this library deleted or found damaged, which the daemon does not report.
    pub(crate) fn report_lost_key_event(&self, name: &str, reason: &str) {
        if let Some((feed, key)) = self.feed.as_ref().zip(name::decode(name)) {
            feed.push(Event::Evicted { key, reason: reason.to_owned() });
        }
    }

    /// Records this drive's result for a key, and counts an error. `action` is the verb for the error's message.
    pub(crate) fn record_key_result<B>(
        &self,
        key: &JobKeyOnDrive<B>,
        action: &str,
        result: Result<DriveAnswer>,
    ) {
        let result = result.map_err(|e| failed_action_error(action, &self.directory.key_path(key.name()), e));
        if let Err(e) = &result
            && !key.is_answered()
        {
            self.count_failure(e);
        }
        key.answer(result);
    }

    /// Fails all keys that the job of `key` has on this drive.
    pub(crate) fn fail_keys_of_job<B>(&self, key: &JobKeyOnDrive<B>, reason: Error) {
        self.count_failure(&reason);
        key.abandon_job_keys_on_drive(DriveAnswer::Failed, reason);
    }

    fn count_failure(&self, error: &Error) {
        self.counters.lock().errors += 1;
        self.health.note_failure(error);
    }

    pub(crate) fn stats(&self) -> Value {
        let state = self.condition().name();
        let DriveCounters { read_bytes, written_bytes, direct_bytes, borrowed_bytes, errors, damaged } =
            *self.counters.lock();
        let store = self.status.last_known().and_then(|status| Some((status.storage_id?, status.size)));
        let (storage_id, quota_bytes) = store.unzip();
        json!({
            "path": self.directory.path().to_string_lossy(), "state": state, "mounted": self.directory.was_mounted(),
            "storage_id": storage_id.as_deref(), "quota_bytes": quota_bytes, "read_bytes": read_bytes,
            "written_bytes": written_bytes, "direct_bytes": direct_bytes, "errors": errors, "damaged": damaged,
            "borrowed_bytes": borrowed_bytes, "last_error": self.health.last_error(),
        })
    }
}
