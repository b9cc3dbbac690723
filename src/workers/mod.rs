//! The thread pools, the timer and the queues of waiting requests. Nothing here depends on FUSE or the store.
//!
//! # The daemon's threads
//!
//! An idle daemon has the threads in the list below. It wakes twice a second, once in `fencefs-keeper` and
//! once in `fencefs-timer`. It reads no file, and it writes one block every 10 s to check that the disk
//! works. `mount-tests/daemon/at_rest.rs` tests these limits.
//!
//! - `fuser-N`: These are the *event loops*, which read and answer the kernel's requests. One loop is active,
//!   or two to four without passthrough. The others sleep until requests queue up (`workers/standby.rs`).
//!   They run at nice -15 where that is permitted.
//! - main, `fencefs-session`: The main thread waits for the end of the mount, and `fencefs-session` waits for
//!   the end of the event loops. The FUSE library blocks its caller until the loops end, but a stop has a
//!   deadline.
//! - `signals`: Handles SIGTERM, SIGINT, SIGHUP, SIGUSR1 and SIGUSR2. It also applies a changed tenants file.
//! - `fencefs-work-1`: Is the first thread of the pool for requests that wait for the disk. Such a request
//!   must be able to run even if no new thread can be started.
//! - `fencefs-timer`: Wakes waiting requests, and has temporary files published whose rename did not come. It
//!   keeps the processors from sleeping during bursts of requests. It wakes a sleeping event loop when
//!   needed, and adds a loop when all of them hang. The timer must run even when everything else hangs.
//! - `fencefs-notify`: Sends the kernel the cache invalidations that a close waits for. An invalidation takes
//!   a directory's lock in the kernel, so it can block.
//! - `fencefs-late`: Sends the kernel the cache invalidations that no request waits for. These invalidations
//!   can block for as long as `--fence-wait`.
//! - `fencefs-events`: Turns the store's events, such as evictions, into invalidations of the kernel's cache.
//!   A removal waits for this thread.
//! - `fencefs-forget`: Makes the system calls for a thread that invalidates. Each invalidating thread has one
//!   such helper. An invalidation can stay blocked even after SIGKILL. These threads have their own table of
//!   descriptors, so that a dead daemon's descriptors still close.
//! - `fencefs-removals`: Carries out removals.
//! - `fencefs-keeper`: Evicts in the background, deletes expired keys and ends keys' timed protection from eviction.
//!   It also moves the records of a renamed directory.
//! - `fencefs-watch`: Samples the size of the files that are being written. It runs at nice -10 where that is
//!   permitted. The later a sample comes, the more of the disk a runaway writer fills.
//! - `fencefs-horizon`: Syncs the store's filesystem periodically, and records the time of the sync. It also
//!   checks that the disk works, and deletes values that a write error may have damaged. A long round of
//!   evictions must not delay the sync.
//!
//! `fencefs-notify` and `fencefs-late` are pools of up to 32 threads. Each pool has one ordered queue for
//! each tenant, so a blocked invalidation delays only its own tenant.
//!
//! Some options add a thread:
//!
//! - `fencefs-metrics` serves the metrics over HTTP.
//! - `fencefs-heard` watches etcd for the removal requests of a fleet.
//! - In a fleet, `fencefs-lease` renews the store's lease in etcd, and `fencefs-replaced` logs this host's
//!   absent stores after a start.
//! - `fencefs-drive` checks whether the drive has failed, hangs or has come back.
//! - `fencefs-outline` saves the tenants and upper directories for a stand-in, the fallback store for a failed drive.
//! - `fencefs-observe` carries out a fleet's removals in a stand-in.
//! - `fencefs-held` ends the requests that a stand-in holds for programs which were killed.
//! - With `--supervise`, the thread `fencefs-parent` notices when the supervisor dies.
//!
//! The following threads exist only while they have work. A thread of a pool ends after 10 idle seconds.
//!
//! - `fencefs-work-N`: Serves requests that may block: uncached or long reads, O_DIRECT, fsync,
//!   eviction, control commands and ioctls. `shares.rs` says how many threads a tenant gets.
//! - `fencefs-close-N`: Serves requests that must wait for a file's last close, and requests for
//!   the status.
//! - `fencefs-fence-N` (2): Runs requests again that had to wait for a removal. It also does the work that a
//!   mkdir or rename is waiting for.
//! - `fencefs-line-1`, `fencefs-outcome-1`: Answer reads of the control file that wait for the end of a
//!   removal.
//! - `fencefs-waits`, `fencefs-query` (up to 4): Serve writes to the control file that wait for a removal.
//!   The first checks time limits and signals, and the others ask the ledger.
//! - `fencefs-removed-1`: Invalidates the kernel's cached entries of the keys that a removal took.
//! - `fencefs-feed`: Copies events to their readers while `.fencefs/events` is open.
//! - `fencefs-question`: Queries the ledger of removals for a status request, so that the request need not
//!   wait for a slow ledger.
//! - `fencefs-empty`: Truncates the file of a value that was discarded while it was being written.
//! - `fencefs-cut-off-N` (up to 16): Disables the descriptors that can still read a discarded value. It does
//!   so by system calls on the daemon's own mount.
//! - `fencefs-channel` (up to 16 for each tenant): Binds the socket through which a client will borrow
//!   descriptors. It waits at most a second for the client to connect.
//! - `fencefs-removal`: Makes one attempt at a removal.
//! - `fencefs-walk`: For a removal, these threads check and delete the tenant's records, and yield to clients
//!   meanwhile. At a start or stop, up to 8 of them scan the records, or decode or encode the checkpoint.
//! - `fencefs-trash`: Empties the trash after a logical removal or a start.
//! - `fencefs-deleted`: Drops the ledger's rows of deleted tenants.
//! - `fencefs-order`: Saves the eviction order.
//! - `fencefs-open`: Saves the list of files that stay open. It also finds out which files of an earlier
//!   daemon, and which deleted lent records, have been closed, and stops counting them.
//! - `fencefs-look`: Verifies in advance that an idle tenant's records belong to it, so that its next removal
//!   is quick.
//! - `fencefs-ahead`: Reads a tenant's uncached shard directories in advance.
//! - `fencefs-prefetch`: Reads values into the page cache. The store waits for this thread before it closes.
//! - `fencefs-misses`: Has the kernel drop its unused entries when it remembers too many missing names.
//! - `fencefs-forward`, `fencefs-leave`, `fencefs-backing`, `fencefs-sweep`: Take part in handing a mount to
//!   the next daemon.

mod budget;
pub(crate) mod busy_poll;
mod cpu_latency;
pub(crate) mod parked;
pub(crate) mod pool;
mod priority;
pub(crate) mod proc_task;
pub(crate) mod request;
pub(crate) mod shares;
pub(crate) mod standby;
pub(crate) mod timer;

use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use crate::error::Result;
use crate::os::{Pace, process};
use budget::MemoryBudget;
use busy_poll::{BusyPoll, has_unread_request};
use cpu_latency::CpuSleepInhibitor;
pub(crate) use cpu_latency::CpusKeptAwake;
use parked::ParkedJobQueue;
use pool::{Pool, PoolJobKind};
use request::RequestContext;
use shares::TenantConcurrency;
use standby::{EventLoopStandby, RequestBacklogChecker};
use timer::Timer;

/// The most threads that rerun requests which have waited for their tenant's removal. Thousands may wake at once.
const MAX_REMOVAL_RETRY_THREADS: usize = 2;
/// A change to the store that takes longer than this has probably waited for the disk. A cached one is a few times faster.
pub(crate) const SLOW_STORE_CHANGE_THRESHOLD: Duration = Duration::from_micros(250);

/// The pools and queues for requests that the event loop cannot finish. When idle, only the timer and one worker run.
pub(crate) struct Workers {
    timer: Arc<Timer>,
    depth: TenantConcurrency,
    write_budget: Arc<MemoryBudget>,
    pool: Pool,
    waiters: Pool,
    fences: ParkedJobQueue,
    pace: Arc<Pace>,
    /// Its reference count, less one, is the number of slow changes to the store that are under way.
    slow_changes: Arc<()>,
    awake: Arc<CpuSleepInhibitor>,
    keep_awake: CpusKeptAwake,
    busy_poll: BusyPoll,
    standby: Arc<EventLoopStandby>,
    /// The FUSE device. The reference is weak, because an open descriptor keeps the connection alive.
    device: OnceLock<Weak<OwnedFd>>,
}

tables!(Workers { timer, pool, waiters, fences, standby });

impl Workers {
    /// Starts the timer and the first worker. At least `least_loops` event loops always stay active.
    pub(crate) fn start(keep_awake: bool, least_loops: usize) -> Result<Workers> {
        let timer = Timer::start()?;
        let depth = TenantConcurrency::of_host();
        Ok(Workers {
            depth,
            write_budget: Arc::new(MemoryBudget::new(depth.write_bytes)),
            pool: Pool::start("fencefs-work", depth.threads)?
                .with_tenant_job_limit(PoolJobKind::Load, depth.buffers),
            waiters: Pool::with_threads_on_demand("fencefs-close", depth.threads),
            fences: ParkedJobQueue::new("fencefs-fence", MAX_REMOVAL_RETRY_THREADS, &timer),
            pace: Arc::new(Pace::new(SLOW_STORE_CHANGE_THRESHOLD)),
            slow_changes: Arc::default(),
            awake: Arc::new(CpuSleepInhibitor::new(keep_awake && process::has_few_processors())),
            keep_awake: CpusKeptAwake::choose(keep_awake, least_loops),
            busy_poll: BusyPoll::default(),
            standby: Arc::new(EventLoopStandby::new(least_loops)),
            device: OnceLock::new(),
            timer,
        })
    }

    /// Runs a job on the pool that changes the store, and so may wait for the disk or for free space.
    pub(crate) fn run(&self, job: impl FnOnce() + Send + 'static) {
        self.run_job_of_kind(PoolJobKind::Change, job);
    }

    /// Runs a job of any kind, within the share of the current request's tenant.
    pub(crate) fn run_job_of_kind(&self, work: PoolJobKind, job: impl FnOnce() + Send + 'static) {
        self.pool.run_for_tenant(
            RequestContext::current().tenant(),
            work,
            request::bind_to_current_request(job),
        );
    }

    pub(crate) fn tenant_concurrency(&self) -> TenantConcurrency {
        self.depth
    }

    /// The budget for the copies of writes that are handed to the pool.
    pub(crate) fn write_memory_budget(&self) -> &Arc<MemoryBudget> {
        &self.write_budget
    }

    /// Whether so many changes to the store run that a second thread and buffer per writer would exceed the tenant's limit.
    pub(crate) fn has_many_running_changes(&self) -> bool {
        self.pool.running_job_count(PoolJobKind::Change) > self.depth.buffers / 2
    }

    /// Runs a job that waits for another request. It uses a separate pool, to leave that request the threads it needs.
    pub(crate) fn run_job_blocked_on_another_request(&self, job: impl FnOnce() + Send + 'static) {
        self.waiters.run_for_tenant(
            RequestContext::current().tenant(),
            PoolJobKind::Change,
            request::bind_to_current_request(job),
        );
    }

    /// The queue of the requests that wait until a removal lets their tenant be changed again.
    pub(crate) fn removal_wait_queue(&self) -> &ParkedJobQueue {
        &self.fences
    }

    /// The record of whether recent changes had to wait for the disk.
    pub(crate) fn disk_wait_history(&self) -> &Pace {
        &self.pace
    }

    /// Whether an event loop may change the store itself: recent changes were quick, and no slow one can be holding a lock.
    pub(crate) fn may_event_loop_modify_store(&self) -> bool {
        self.pace.is_quick() && Arc::strong_count(&self.slow_changes) == 1
    }

    /// Makes event loops hand all changes of the store to the pool, until the result is dropped.
    pub(crate) fn keep_changes_off_event_loop(&self) -> Arc<()> {
        Arc::clone(&self.slow_changes)
    }

    pub(crate) fn timer(&self) -> &Arc<Timer> {
        &self.timer
    }

    /// Counts a request that a client waits for. At an event loop's first request, this also raises the loop's priority.
    pub(crate) fn count_request(&self) {
        priority::raise_event_loop_priority();
        if self.awake.count_request() {
            self.awake.keep_awake_during_burst(&self.timer);
        }
    }

    /// Called by an event loop that has read a request.
    pub(crate) fn begin_request(&self) {
        if self.standby.begin_request() {
            self.start_backlog_checks();
        }
    }

    /// Ends an event loop's request, and blocks until the loop should read again. `may_follow`: another is likely soon.
    pub(crate) fn end_request(&self, may_follow: bool) {
        if self.standby.end_request() {
            return self.standby.stand_by(|| self.start_backlog_checks());
        }
        // Busy-poll only if this is the sole active event loop. Otherwise the kernel would wake a sleeping loop instead.
        if may_follow
            && self.keep_awake == CpusKeptAwake::EventLoop
            && self.standby.has_one_active_loop()
            && let Some(device) = self.device.get().and_then(Weak::upgrade)
            && self.pool.is_idle()
        {
            self.busy_poll.spin(&device);
        }
    }

    fn start_backlog_checks(&self) {
        let mut checks = RequestBacklogChecker::new(&self.standby);
        let pace = Arc::clone(&self.pace);
        let device = self.device.get().cloned().unwrap_or_default();
        self.timer.repeat(move || {
            // After a stall, changes go to the pool for a while. Otherwise the next change would block the woken loop too.
            checks.run(
                || device.upgrade().is_some_and(|device| has_unread_request(&device)),
                || pace.note_wait(),
            )
        });
    }

    /// Sets the FUSE device from which the event loops read.
    pub(crate) fn set_fuse_device(&self, device: &Arc<OwnedFd>) {
        self.device.get_or_init(|| Arc::downgrade(device));
    }

    pub(crate) fn event_loop_standby(&self) -> &Arc<EventLoopStandby> {
        &self.standby
    }

    pub(crate) fn cpus_kept_awake(&self) -> CpusKeptAwake {
        self.keep_awake
    }

    /// The number of calls of [`Workers::count_request`] so far.
    pub(crate) fn request_count(&self) -> u64 {
        self.awake.request_count()
    }

    /// Waits at most `wait` for the jobs that were submitted to the main pool before this call.
    pub(crate) fn wait_for_main_pool_jobs(&self, wait: Duration) {
        self.pool.wait_for_submitted_jobs(wait);
    }

    /// Waits for the jobs of [`Workers::run_job_blocked_on_another_request`], then for the main pool, to which they may add.
    pub(crate) fn wait_for_submitted_jobs(&self, wait: Duration) {
        self.waiters.wait_for_submitted_jobs(wait);
        self.pool.wait_for_submitted_jobs(wait);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{Barrier, mpsc};

    #[test]
    fn waiting_jobs_leave_a_thread_for_the_job_that_they_wait_for() {
        let workers = Workers::start(false, 1).unwrap();
        let meeting = Arc::new(Barrier::new(workers.depth.threads + 1));
        let (sender, receiver) = mpsc::channel();
        let meet = move || sender.send(meeting.wait()).unwrap();
        (0..workers.depth.threads).for_each(|_| workers.run_job_blocked_on_another_request(meet.clone()));
        workers.run(meet);
        workers.wait_for_submitted_jobs(Duration::from_secs(60));
        assert_eq!(receiver.try_iter().count(), workers.depth.threads + 1);
    }
}
