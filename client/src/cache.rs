//! The calls of the library: checks arguments and hands each drive its keys.

use std::io::{Error, Result};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{EventfdFlags, eventfd};
use xxhash_rust::xxh3::xxh3_64;

use crate::buffer::{Buffer, Shape};
use crate::directory::Directory;
use crate::drive::Drive;
use crate::error::invalid;
use crate::feed::{Event, Feed};
use crate::job::{Completion, Entry, Job};
use crate::options::Options;
use crate::pool::spawn;
use crate::store::StoreQueue;
use crate::watchdog::Watchdog;
use crate::{load, lookup, name, removal};

const MAX_DEPTH: usize = 1024;
const MIN_TIMEOUT: Duration = Duration::from_millis(10);
/// How long a put waits for the tenant's epoch before it uses the last known one: in `submit`, and in calls that block.
const SUBMIT_PATIENCE: Duration = Duration::from_millis(50);
const BLOCKING_PATIENCE: Duration = Duration::from_secs(2);

/// What to do with a batch of keys. There is one buffer for each key.
#[derive(Debug)]
pub enum Request<B> {
    /// Stores values. A key that has a value keeps it and counts as stored.
    Put(Vec<B>),
    /// Fills the buffers. A value of another length is a miss.
    Get(Vec<B>),
    /// Tells which keys have a value, without counting as a use.
    Contains,
}

/// A cache in one directory for each drive. Any thread may use it, but not a forked child. Dropping it waits for its jobs.
pub struct Cache<B: Buffer = Vec<u8>> {
    drives: Vec<Arc<Drive>>,
    stores: Vec<StoreQueue<B>>,
    watchdog: Arc<Watchdog<B>>,
    completed: Arc<Completed<B>>,
    feed: Feed,
    allows_direct: bool,
    next_id: AtomicU64,
}

/// Completions that have not been taken. The eventfd is readable exactly while there are some.
struct Completed<B> {
    queue: Mutex<Vec<Completion<B>>>,
    eventfd: OwnedFd,
}

impl<B: Buffer> Cache<B> {
    /// Opens a cache in tenants' directories, directories below them, or plain directories. A key's drive depends on its
    /// hash and on the order of `directories`. A missing directory is created only on a fencefs mount. A drive that does
    /// not answer within [`Options::timeout`] is accepted, and works once it answers.
    pub fn open(directories: &[impl AsRef<Path>], options: &Options) -> Result<Self> {
        check(directories.len(), options)?;
        let namespace = options.namespace.as_deref().map(name::encode).transpose()?.unwrap_or_default();
        let drive = |path: &Path| Ok(Arc::new(Drive::new(Directory::new(path, &namespace)?, options)?));
        let drives: Vec<_> = directories.iter().map(|path| drive(path.as_ref())).collect::<Result<_>>()?;
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let cache = Cache {
            stores: drives.iter().map(StoreQueue::new).collect::<Result<_>>()?,
            drives: drives.clone(),
            watchdog: Arc::new(Watchdog::new()),
            completed: Arc::new(Completed { queue: Mutex::default(), eventfd }),
            feed: Feed::default(),
            allows_direct: options.direct,
            next_id: AtomicU64::new(1),
        };
        cache.connect(options)?;
        let (watchdog, timeout) = (Arc::clone(&cache.watchdog), options.timeout);
        spawn("fencefs-watch", move || watchdog.watch(&drives, timeout))?;
        Ok(cache)
    }

    /// Checks each drive, opens its feed and reads its epoch. A drive that is late goes on with that in the background.
    fn connect(&self, options: &Options) -> Result<()> {
        let (start, timeout) = (Instant::now(), options.timeout);
        let mut outcomes = Vec::new();
        for drive in &self.drives {
            let (drive, feed) = (Arc::clone(drive), options.events.then(|| self.feed.clone()));
            let (sender, outcome) = mpsc::channel();
            outcomes.push(outcome);
            spawn("fencefs-connect", move || {
                let checked = drive.directory.check();
                let followed = feed.map_or(Ok(()), |feed| feed.follow(&drive.directory));
                let _ = drive.epoch.wait(drive.epoch.ask(), timeout);
                let _ = sender.send(checked.and(followed));
            })?;
        }
        outcomes.iter().try_for_each(|outcome| {
            outcome.recv_timeout(timeout.saturating_sub(start.elapsed())).unwrap_or(Ok(()))
        })
    }

    /// Runs a job and waits for it. Only a wrong argument is an error.
    pub fn run(&self, keys: &[impl AsRef<str>], request: Request<B>) -> Result<Completion<B>> {
        let (sender, done) = mpsc::channel();
        self.start(keys, request, BLOCKING_PATIENCE, move |completion| drop(sender.send(completion)))?;
        done.recv().map_err(Error::other)
    }

    /// Starts a job and returns its id. A put first asks the daemon for the tenant's epoch, and waits only briefly for it.
    pub fn submit(&self, keys: &[impl AsRef<str>], request: Request<B>) -> Result<u64> {
        let completed = Arc::clone(&self.completed);
        self.start(keys, request, SUBMIT_PATIENCE, move |completion| {
            let mut queue = completed.queue.lock();
            queue.push(completion);
            // This fails only if the counter would overflow.
            let _ = rustix::io::write(&completed.eventfd, &1u64.to_ne_bytes());
        })
    }

    /// Takes the submitted jobs that have ended. The cache's descriptor is readable while there are some.
    pub fn completions(&self) -> Vec<Completion<B>> {
        let mut queue = self.completed.queue.lock();
        if !queue.is_empty() {
            let _ = rustix::io::read(&self.completed.eventfd, &mut [0; 8]);
        }
        std::mem::take(&mut queue)
    }

    /// Waits until no job is unfinished.
    pub fn drain(&self) {
        self.watchdog.wait_until_idle();
    }

    /// Takes the events since the last call. There are none without [`Options::events`].
    pub fn events(&self) -> Vec<Event> {
        self.feed.take()
    }

    /// Removes everything of the tenant, also outside the cache's directory, on every drive. Succeeds when all removals are
    /// complete, in a fleet on every host. A removal that was accepted goes on after an error or the timeout.
    pub fn clear(&self, timeout: Duration) -> Result<()> {
        removal::clear(&self.drives, timeout)?;
        for drive in &self.drives {
            // The next put must not fall back on the epoch before this removal.
            let _ = drive.epoch.wait(drive.epoch.ask(), BLOCKING_PATIENCE);
        }
        Ok(())
    }

    fn entries(&self, keys: &[impl AsRef<str>], buffers: &[B]) -> Result<Vec<Entry>> {
        let entry = |(index, key): (usize, &str)| {
            Ok(Entry {
                name: name::encode(key)?,
                drive: (xxh3_64(key.as_bytes()) % self.drives.len() as u64) as usize,
                shape: buffers
                    .get(index)
                    .map(|buffer| Shape::of(buffer, self.allows_direct))
                    .unwrap_or_default(),
            })
        };
        keys.iter().map(AsRef::as_ref).enumerate().map(entry).collect()
    }

    fn start(
        &self,
        keys: &[impl AsRef<str>],
        mut request: Request<B>,
        patience: Duration,
        deliver: impl FnOnce(Completion<B>) + Send + 'static,
    ) -> Result<u64> {
        let buffers = match &mut request {
            Request::Put(buffers) | Request::Get(buffers) if buffers.len() != keys.len() => {
                return Err(invalid(format!("there are {} keys but {} buffers", keys.len(), buffers.len())));
            }
            Request::Put(buffers) | Request::Get(buffers) => std::mem::take(buffers),
            Request::Contains => Vec::new(),
        };
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let watchdog = Arc::clone(&self.watchdog);
        let deliver = Box::new(move |completion| {
            deliver(completion);
            watchdog.remove(id);
        });
        let job = Job::new(id, self.entries(keys, &buffers)?, buffers, deliver);
        self.watchdog.add(id, &job);
        job.complete_if_empty();

        let mut puts = Vec::new();
        for (index, drive) in self.drives.iter().enumerate() {
            let keys = job.keys_on(index);
            match request {
                _ if keys.is_empty() => {}
                _ if drive.is_stalled() => job.abandon(index, drive.directory.no_answer()),
                Request::Contains => lookup::contains(drive, keys),
                Request::Get(_) => load::submit(drive, keys),
                Request::Put(_) => puts.push((index, keys, drive.epoch.ask())),
            }
        }
        for (index, keys, question) in puts {
            match self.drives[index].epoch.wait(question, patience) {
                Ok(epoch) => self.stores[index].submit(keys, epoch),
                // Not `Drive::refuse`, which the watchdog would take for an answer of the drive.
                Err(e) => job.abandon(index, e),
            }
        }
        Ok(id)
    }
}

fn check(directories: usize, options: &Options) -> Result<()> {
    if directories == 0 {
        Err(invalid("a cache needs at least one directory"))
    } else if !(1..=MAX_DEPTH).contains(&options.depth) {
        Err(invalid(format!("depth must be from 1 to {MAX_DEPTH}, not {}", options.depth)))
    } else if options.bytes_in_flight == 0 {
        Err(invalid("bytes_in_flight must be positive"))
    } else if options.timeout < MIN_TIMEOUT {
        Err(invalid(format!("timeout must be at least {MIN_TIMEOUT:?}")))
    } else {
        Ok(())
    }
}

impl<B: Buffer> AsFd for Cache<B> {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.completed.eventfd.as_fd()
    }
}

impl<B: Buffer> Drop for Cache<B> {
    fn drop(&mut self) {
        self.watchdog.close();
        // The buffers are freed here rather than by whichever thread ends last.
        drop(self.completions());
    }
}
