//! What the threads of one drive share. Drives share no thread, so one that fails or stalls holds up no other.

use std::io::{Error, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::io::Errno;
use serde_json::{Value, json};

use crate::borrow::Borrower;
use crate::budget::Budget;
use crate::buffer::BufferShape;
use crate::damage::Damage;
use crate::directory::Directory;
use crate::error::{cannot, errno};
use crate::feed::{Event, Feed};
use crate::health::{CallKind, Condition, Health};
use crate::job::Key;
use crate::name;
use crate::options::Options;
use crate::placement::DriveSite;
use crate::plan::Answer;
use crate::pool::Pool;
use crate::stats::DriveCounters;
use crate::status::StatusReader;
use crate::warnings::Warnings;

const LEAST_LOOKUP_THREADS: usize = 8;

pub(crate) struct Drive {
    pub(crate) directory: Arc<Directory>,
    pub(crate) health: Arc<Health>,
    pub(crate) status: StatusReader,
    pub(crate) damage: Damage,
    pub(crate) warnings: Arc<Warnings>,
    pub(crate) budget: Budget,
    pub(crate) borrower: Borrower,
    pub(crate) lookups: Pool,
    /// One thread, which opens the keys of loads.
    pub(crate) opener: Pool,
    /// One thread, for touches and background lookups.
    pub(crate) background: Pool,
    pub(crate) transfers: Pool,
    feed: Option<Feed>,
    allows_direct: AtomicBool,
    counters: Mutex<DriveCounters>,
    /// The condition that the last warning was about.
    reported: Mutex<Condition>,
}

impl Drive {
    /// `drives` is the number of the cache's drives. Every job is spread over all, so they divide the lookup threads.
    pub(crate) fn new(
        directory: Directory,
        feed: Option<Feed>,
        options: &Options,
        drives: usize,
    ) -> Result<Drive> {
        let lookup_threads = (options.depth / drives).max(LEAST_LOOKUP_THREADS).min(options.depth);
        let directory = Arc::new(directory);
        let health = Arc::<Health>::default();
        Ok(Drive {
            status: StatusReader::new(Arc::clone(&directory), Arc::clone(&health))?,
            directory,
            health,
            damage: Damage::default(),
            warnings: Arc::default(),
            budget: Budget::new(options.depth, options.bytes_in_flight),
            borrower: Borrower::default(),
            lookups: Pool::new("fencefs-lookup", lookup_threads)?,
            opener: Pool::new("fencefs-open", 1)?,
            background: Pool::new("fencefs-touch", 1)?,
            // The budget admits one value beyond the depth.
            transfers: Pool::new("fencefs-io", options.depth + 1)?,
            feed,
            allows_direct: options.direct.into(),
            counters: Mutex::default(),
            reported: Mutex::new(Condition::Ready),
        })
    }

    /// Checks the directory, opens its feed and reads its status.
    pub(crate) fn connect(&self) -> Result<()> {
        let connected = self.health.watch(CallKind::Metadata, || {
            let checked = self.directory.check();
            let followed =
                self.feed.as_ref().map_or(Ok(()), |feed| feed.follow(&self.directory, &self.warnings));
            checked.and(followed)
        });
        if self.directory.is_plain() {
            self.warnings.warn("plain", || {
                let path = self.directory.path();
                format!("{path:?} is not on a fencefs mount, so it has no quota, eviction, removals or events; if it should be, mount it")
            });
        }
        self.status.ask();
        self.status.wait(std::time::Duration::MAX);
        connected
    }

    /// The drive's condition. A change gives a warning.
    pub(crate) fn condition(&self) -> Condition {
        let mut reported = self.reported.lock();
        let condition = self.health.condition();
        if std::mem::replace(&mut *reported, condition) != condition {
            let cause = match condition {
                Condition::Ready => "it is used again".to_owned(),
                Condition::Stalled => "a call has not returned within the timeout".to_owned(),
                Condition::Unreachable | Condition::Failing => self.health.last_error().unwrap_or_default(),
            };
            let name = condition.name();
            self.warnings.warn(name, || format!("the drive {:?} is {name}: {cause}", self.directory.path()));
        }
        condition
    }

    pub(crate) fn site(&self) -> DriveSite {
        let (identity, weight) =
            self.status.last_known().map_or((0, 0), |status| (status.identity, status.size));
        DriveSite { identity, weight, is_ready: self.health.condition() == Condition::Ready }
    }

    /// Fails if the daemon is dead or the mount is gone, either of which a lookup may report as a missing name.
    pub(crate) fn probe(&self) -> Result<()> {
        self.status.refresh();
        self.health.probe(|| self.directory.probe())
    }

    pub(crate) fn uses_direct(&self, shape: BufferShape) -> bool {
        shape.is_aligned && self.allows_direct.load(Ordering::Relaxed)
    }

    /// Whether a transfer with O_DIRECT failed because of that flag. If so, the drive stops using O_DIRECT.
    pub(crate) fn gives_up_direct(&self, error: &Error) -> bool {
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

    pub(crate) fn count_transfer(&self, call: CallKind, length: usize, is_direct: bool) {
        self.health.transferred();
        let mut counters = self.counters.lock();
        *if call == CallKind::Read { &mut counters.read_bytes } else { &mut counters.written_bytes } +=
            length as u64;
        counters.direct_bytes += if is_direct { length as u64 } else { 0 };
    }

    /// Counts bytes that were read through a lent descriptor.
    pub(crate) fn count_borrowed(&self, length: usize) {
        self.counters.lock().borrowed_bytes += length as u64;
    }

    /// Counts a value that is unusable, and warns that its file has the given problem.
    pub(crate) fn report_damage(&self, name: &str, problem: impl FnOnce() -> String) {
        self.counters.lock().damaged += 1;
        self.warnings.warn("damage", || format!("{:?} {}", self.directory.file(name), problem()));
    }

    /// Tells the feed's reader of a loss that the daemon does not report.
    pub(crate) fn report_loss(&self, name: &str, reason: &str) {
        if let Some((feed, key)) = self.feed.as_ref().zip(name::decode(name)) {
            feed.push(Event::Evicted { key, reason: reason.to_owned() });
        }
    }

    /// Gives a key this drive's answer, and counts a failure. `action` is the verb for the failure's message.
    pub(crate) fn answer<B>(&self, key: &Key<B>, action: &str, result: Result<Answer>) {
        let result = result.map_err(|e| cannot(action, &self.directory.file(key.name()), e));
        if let Err(e) = &result
            && !key.is_answered()
        {
            self.count_failure(e);
        }
        key.answer(result);
    }

    /// Fails all keys that the job of `key` has on this drive.
    pub(crate) fn refuse<B>(&self, key: &Key<B>, reason: Error) {
        self.count_failure(&reason);
        key.abandon_all(Answer::Failed, reason);
    }

    fn count_failure(&self, error: &Error) {
        self.counters.lock().errors += 1;
        self.health.failed(error);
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
