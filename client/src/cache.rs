//! The calls of the library: checks arguments and starts jobs.

use std::io::{Error, Result};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::buffer::{Buffer, BufferLayout};
use crate::directory::DriveDirectory;
use crate::drive::Drive;
use crate::drives::DriveDispatcher;
use crate::error::{invalid_input_error, is_missing_drive};
use crate::feed::{Event, EventFeed};
use crate::job::{Job, KeyNameAndBufferLayout, Report};
use crate::name;
use crate::options::Options;
use crate::plan::JobKind;
use crate::pool::spawn;
use crate::removal::{self, ClearOptions};
use crate::request::Operation;
use crate::stats::CallCounters;
use crate::watchdog::JobWatchdog;

const MAX_QUEUE_DEPTH: usize = 1024;
const MIN_TIMEOUT: Duration = Duration::from_millis(10);
/// How long a blocking call of the library waits for a daemon's answer before it goes on without it.
const MAX_WAIT_FOR_DAEMON: Duration = Duration::from_secs(2);

/// The next job's id. Ids are unique in the process, so that a caller can keep the jobs of several caches in one table.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// A cache in one directory for each drive. Any thread may use it, but not a forked child. Dropping it waits for its jobs.
pub struct Cache<B: Buffer = Vec<u8>> {
    drives: Vec<Arc<Drive>>,
    dispatcher: Arc<DriveDispatcher<B>>,
    watchdog: Arc<JobWatchdog<B>>,
    counters: Arc<CallCounters>,
    feed: EventFeed,
    patience: Duration,
}

impl<B: Buffer> Cache<B> {
    /// Opens a cache on `directories`, in any order. Each is a tenant's directory, one below it, or one outside fencefs. A
    /// missing directory is created only on a fencefs mount. A drive that does not answer within [`Options::timeout`] is
    /// accepted, and works once it answers. So is one that is not mounted or has failed, if another drive works.
    pub fn open(directories: &[impl AsRef<Path>], options: &Options) -> Result<Self> {
        validate_options(directories.len(), options)?;
        let namespace = options.namespace.as_deref().map(name::encode).transpose()?.unwrap_or_default();
        let feed = EventFeed::default();
        let drive = |path: &Path| {
            let feed = options.events.then(|| feed.clone());
            Drive::new(DriveDirectory::new(path, &namespace)?, feed, options, directories.len()).map(Arc::new)
        };
        let drives: Vec<_> = directories.iter().map(|path| drive(path.as_ref())).collect::<Result<_>>()?;
        let cache = Cache {
            dispatcher: Arc::new(DriveDispatcher::new(&drives)?),
            drives: drives.clone(),
            watchdog: Arc::new(JobWatchdog::new()),
            counters: Arc::default(),
            feed,
            patience: MAX_WAIT_FOR_DAEMON.min(options.timeout),
        };
        let watchdog = Arc::clone(&cache.watchdog);
        let timeout = options.timeout;
        spawn("fencefs-watch", move || watchdog.monitor_jobs_and_drives(&drives, timeout))?;
        cache.connect(timeout)?;
        Ok(cache)
    }

    /// Connects all drives. A slow drive goes on in the background, and the watchdog probes a missing one until it appears.
    fn connect(&self, timeout: Duration) -> Result<()> {
        let start = Instant::now();
        let mut outcomes = Vec::new();
        for drive in &self.drives {
            let drive = Arc::clone(drive);
            let (sender, outcome) = mpsc::channel();
            outcomes.push(outcome);
            spawn("fencefs-connect", move || drop(sender.send(drive.connect())))?;
        }
        let mut first_missing = None;
        for outcome in outcomes {
            match outcome.recv_timeout(timeout.saturating_sub(start.elapsed())) {
                Ok(Err(e)) if is_missing_drive(&e) => first_missing = first_missing.or(Some(e)),
                Ok(Err(e)) => return Err(e),
                Ok(Ok(())) | Err(_) => {}
            }
        }
        let has_working_drive = self
            .drives
            .iter()
            .any(|drive| drive.status.last_known().is_some() || drive.directory.is_served_by_stand_in());
        first_missing.filter(|_| !has_working_drive).map_or(Ok(()), Err)
    }

    /// Has puts write the JSON `text` to `.description.json` beside the keys, if it is missing. Only the first call counts.
    pub fn describe(&self, text: &str) {
        self.drives.iter().for_each(|drive| drop(drive.directory.description.set(text.to_owned())));
    }

    /// Runs a job and waits for it. Only a wrong argument is an error.
    pub fn execute(&self, keys: &[impl AsRef<str>], operation: Operation<B>) -> Result<Report<B>> {
        if matches!(operation, Operation::Put(_) | Operation::Add(_)) {
            // Learn the current epoch first, so that no clocks must be compared to tell whether a removal preceded the put.
            self.check_drives();
            self.wait_for_status();
        }
        let (sender, done) = mpsc::channel();
        self.start_job(keys, operation, move |report| drop(sender.send(report)))?;
        done.recv().map_err(Error::other)
    }

    /// Starts a job and returns its id, without waiting for a drive. `deliver` runs on any thread, and must not block.
    pub fn start(
        &self,
        keys: &[impl AsRef<str>],
        operation: Operation<B>,
        deliver: impl FnOnce(Report<B>) + Send + 'static,
    ) -> Result<u64> {
        if matches!(operation, Operation::Put(_) | Operation::Add(_)) {
            self.check_drives();
        }
        self.start_job(keys, operation, deliver)
    }

    /// Waits until no job is unfinished.
    pub fn drain(&self) {
        self.watchdog.wait_until_idle();
    }

    /// Takes the events since the last call. There are none without [`Options::events`].
    pub fn events(&self) -> Vec<Event> {
        self.feed.take()
    }

    /// Takes the log messages about repairs and the drives' states. Each kind of message comes at most every 10 s.
    pub fn warnings(&self) -> Vec<String> {
        let take = |drive: &Arc<Drive>| {
            drive.condition();
            drive.warnings.take()
        };
        self.drives.iter().flat_map(take).collect()
    }

    /// The counters and each drive's last known state, as the manual lists them.
    pub fn stats(&self) -> Value {
        let drives: Vec<_> = self.drives.iter().map(|drive| drive.stats()).collect();
        let mut stats = self.counters.to_json();
        stats["healthy"] = drives.iter().any(|drive| drive["state"] == "ready").into();
        stats["jobs_in_flight"] = self.counters.in_flight().into();
        stats["drives"] = drives.into();
        stats
    }

    /// Starts reading each drive's status, so that [`stats`](Self::stats) learns of a failure even while the cache is idle.
    pub fn check_drives(&self) {
        self.drives.iter().for_each(|drive| drive.status.request_read());
    }

    /// Removes everything of the tenant, also outside the cache's directory, on every drive. Succeeds when all removals are
    /// complete, in a fleet on every host. A removal that was accepted goes on after an error or the timeout.
    pub fn clear(&self, timeout: Duration) -> Result<()> {
        self.clear_with(ClearOptions::default(), timeout)
    }

    /// Like [`clear`](Self::clear), but waits only for this host. A warning names the hosts that have yet to clear.
    pub fn clear_host(&self, timeout: Duration) -> Result<()> {
        self.clear_with(ClearOptions { skip_fleet_wait: true, ..ClearOptions::default() }, timeout)
    }

    /// Like [`clear`](Self::clear), but `options` can choose a logical removal, and not to wait for other hosts.
    pub fn clear_with(&self, options: ClearOptions, timeout: Duration) -> Result<()> {
        let cleared = removal::clear(&self.drives, options, timeout);
        // Read the status again, so that the next put already knows the new epoch.
        self.check_drives();
        cleared.inspect(|()| self.wait_for_status())
    }

    fn wait_for_status(&self) {
        self.drives.iter().for_each(|drive| drive.status.wait_for_requested_reads(self.patience));
    }

    fn start_job(
        &self,
        keys: &[impl AsRef<str>],
        operation: Operation<B>,
        deliver: impl FnOnce(Report<B>) + Send + 'static,
    ) -> Result<u64> {
        let (kind, buffers) = operation.into_kind_and_buffers();
        if (kind.writes() || kind == JobKind::Get) && buffers.len() != keys.len() {
            return Err(invalid_input_error(format!(
                "there are {} keys but {} buffers",
                keys.len(),
                buffers.len()
            )));
        }
        let entry = |(index, key): (usize, &str)| {
            Ok(KeyNameAndBufferLayout {
                name: name::encode(key)?,
                shape: buffers.get(index).map(BufferLayout::of).unwrap_or_default(),
            })
        };
        let entries = keys.iter().map(AsRef::as_ref).enumerate().map(entry).collect::<Result<_>>()?;
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let watchdog = Arc::clone(&self.watchdog);
        let counters = Arc::clone(&self.counters);
        counters.begin();
        let deliver = Box::new(move |report| {
            counters.end(kind, &report);
            deliver(report);
            watchdog.remove(id);
        });
        let job =
            Job::new(id, kind, entries, buffers, Arc::<DriveDispatcher<B>>::clone(&self.dispatcher), deliver);
        self.watchdog.add(id, &job);
        job.begin_next_round_or_finish();
        Ok(id)
    }
}

fn validate_options(directories: usize, options: &Options) -> Result<()> {
    if directories == 0 {
        Err(invalid_input_error("a cache needs at least one directory"))
    } else if !(1..=MAX_QUEUE_DEPTH).contains(&options.depth) {
        Err(invalid_input_error(format!("depth must be from 1 to {MAX_QUEUE_DEPTH}, not {}", options.depth)))
    } else if options.bytes_in_flight == 0 {
        Err(invalid_input_error("bytes_in_flight must be positive"))
    } else if options.timeout < MIN_TIMEOUT {
        Err(invalid_input_error(format!("timeout must be at least {MIN_TIMEOUT:?}")))
    } else {
        Ok(())
    }
}

impl<B: Buffer> Drop for Cache<B> {
    fn drop(&mut self) {
        self.watchdog.close();
        // Close the event feeds and let status reads end, because their open files would keep the mounts busy.
        self.feed.close(self.patience);
        self.wait_for_status();
    }
}
