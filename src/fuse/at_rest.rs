//! Lets a test wait until the mount is at rest, by reading an extended attribute. Only builds with fail points have this.
//!
//! Whoever queues work wakes a thread, and the kernel queues a RELEASE before close(2) returns. So no work is left when all
//! threads sleep, except for timed work. Of that, deferred publishing, the sampling of written files and background
//! eviction are run early. Deadlines and the pauses before retries are left alone.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::ReplyXattr;

use crate::fuse::publisher::ValuePublisher;
use crate::store::service::keeper::Keeper;
use crate::store::values::watch::WriteWatch;
use crate::tables::census::{Census, LengthsByFieldPath};
use crate::workers::Workers;

/// Reading this attribute blocks until the mount is at rest. Every inode has it, and its value is empty.
pub(super) const WAIT_FOR_IDLE_XATTR: &str = "user.fencefs.at_rest";

/// An extended attribute of every inode, for tests. Its value is the number of rows in each daemon table, as JSON.
pub(super) const TABLE_ROW_COUNTS_XATTR: &str = "user.fencefs.tables";

const WAIT_FOR_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The thread that samples written files takes one step with a discarded value in each round: it refuses its writes,
/// revokes its descriptors, truncates it, and counts it anew.
const WRITE_WATCH_ROUNDS_TO_AWAIT: usize = 4;
const IDLE_WAITER_THREAD_NAME: &str = "fencefs-at-rest";
/// The periodic threads, which never come to rest. Their names are cut to 15 bytes, as in /proc.
const PERIODIC_THREADS: [&str; 10] = [
    IDLE_WAITER_THREAD_NAME,
    "fencefs-timer",
    "fencefs-watch",
    "fencefs-horizon",
    "fencefs-drive",
    "fencefs-outline",
    "fencefs-held",
    "fencefs-lease",
    "fencefs-heard",
    "fencefs-replace",
];
/// Threads that end with their work, and may sleep in the middle of it. `fencefs-removal` is not listed, because the kernel
/// cuts names to 15 bytes, which gives the permanent thread `fencefs-removals` the same name.
const TEMPORARY_THREADS: [&str; 5] =
    ["fencefs-backing", "fencefs-misses", "fencefs-inherit", "fencefs-trash", "fencefs-walk"];

/// Answers once the mount is at rest, or with ETIMEDOUT.
pub(super) fn reply_once_mount_is_idle(
    watch: &Arc<WriteWatch>,
    keeper: &Arc<Keeper>,
    workers: &Arc<Workers>,
    publisher: &Arc<ValuePublisher>,
    size: u32,
    reply: ReplyXattr,
) {
    let watch = Arc::clone(watch);
    let keeper = Arc::clone(keeper);
    let workers = Arc::clone(workers);
    let publisher = Arc::clone(publisher);
    let started = crate::sync::spawn(IDLE_WAITER_THREAD_NAME, move || {
        match (wait_until_mount_is_idle(&watch, &keeper, &workers, &publisher), size) {
            (false, _) => reply.error(fuser::Errno::ETIMEDOUT),
            (true, 0) => reply.size(0),
            (true, _) => reply.data(&[]),
        }
    });
    if let Err(e) = started {
        log::warn!("cannot wait until the mount is at rest: {e}");
    }
}

/// Answers with the value of [`TABLE_ROW_COUNTS_XATTR`].
pub(super) fn reply_with_table_row_counts(root: &impl Census, size: u32, reply: ReplyXattr) {
    let mut sizes = LengthsByFieldPath::new();
    root.count_rows("fs", &mut sizes);
    let json = serde_json::to_vec(&sizes).unwrap_or_default();
    match size {
        0 => reply.size(json.len() as u32),
        _ if json.len() > size as usize => reply.error(fuser::Errno::ERANGE),
        _ => reply.data(&json),
    }
}

fn wait_until_mount_is_idle(
    watch: &Arc<WriteWatch>,
    keeper: &Keeper,
    workers: &Workers,
    publisher: &Arc<ValuePublisher>,
) -> bool {
    let deadline = Instant::now() + WAIT_FOR_IDLE_TIMEOUT;
    if !wait_until_all_threads_sleep(deadline) {
        return false;
    }
    publisher.publish_all_deferred();
    workers.wait_for_submitted_jobs(WAIT_FOR_IDLE_TIMEOUT);
    for _ in 0..WRITE_WATCH_ROUNDS_TO_AWAIT {
        watch.sample_writes();
        if !wait_until_all_threads_sleep(deadline) {
            return false;
        }
    }
    keeper.drop_precreated_files_and_wake();
    wait_until_all_threads_sleep(deadline)
}

/// Waits for a moment at which all threads sleep. /proc is read thread by thread, so two readings in a row must be equal.
fn wait_until_all_threads_sleep(deadline: Instant) -> bool {
    while Instant::now() < deadline {
        let first = sleep_counts_if_all_threads_sleep();
        if first.is_some() && first == sleep_counts_if_all_threads_sleep() {
            return true;
        }
        std::thread::sleep(IDLE_POLL_INTERVAL);
    }
    false
}

/// How often each thread has gone to sleep, by its id. `None` if a thread is at work.
fn sleep_counts_if_all_threads_sleep() -> Option<BTreeMap<OsString, u64>> {
    let mut sleeps = BTreeMap::new();
    for thread in std::fs::read_dir("/proc/self/task").ok()?.flatten() {
        let status = std::fs::read_to_string(thread.path().join("status")).ok()?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let name = field("Name:")?;
        // A new thread has the name of its parent until it first runs, and has not slept until then.
        let count = field("voluntary_ctxt_switches:")?.parse().ok()?;
        if PERIODIC_THREADS.contains(&name) && count > 0 {
            continue;
        }
        // A thread in nanosleep has more work to do after its pause. An idle thread sleeps in another kernel function.
        let function = std::fs::read_to_string(thread.path().join("wchan")).unwrap_or_default();
        if TEMPORARY_THREADS.contains(&name)
            || !field("State:")?.starts_with('S')
            || function.contains("nanosleep")
        {
            return None;
        }
        sleeps.insert(thread.file_name(), count);
    }
    Some(sleeps)
}
