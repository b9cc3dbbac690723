//! Runs a request on the event loop or the pool, after the closes that it depends on, and again while a removal blocks it.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::RequestScheduler;
use crate::at_once::{run_without_blocking, run_without_slow_work};
use crate::error::{Kind, Result};
use crate::fuse::kernel_cache::StaleEntry;
use crate::fuse::open_files::pending_write::PendingWrite;
use crate::fuse::reply::Answer;
use crate::workers::parked::ParkedJob;
use crate::workers::pool::PoolJobKind;

/// Where a request is tried first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RunOn {
    /// The event loop, unless the request needs blocking work or other changes are slow.
    Loop,
    /// The event loop, if all that the request reads is in memory. The request must change nothing before those reads.
    LoopIfCached,
    Pool,
}

/// When and where a request runs.
pub(crate) struct SchedulingPlan {
    pub(crate) on: RunOn,
    /// The kind of work that the request counts as on the pool.
    pub(crate) work: PoolJobKind,
    /// Whether the request waits for a removal that blocks it. It must not while the kernel holds the root's lock for it.
    pub(crate) waits: bool,
    /// The writes whose last close may be on its way, and must end first.
    pub(crate) after: Vec<Arc<PendingWrite>>,
}

impl SchedulingPlan {
    pub(crate) const READ: SchedulingPlan = SchedulingPlan {
        on: RunOn::LoopIfCached,
        work: PoolJobKind::Lookup,
        waits: false,
        after: Vec::new(),
    };

    pub(crate) const SLOW_CHANGE: SchedulingPlan =
        SchedulingPlan { on: RunOn::Pool, work: PoolJobKind::Change, waits: true, after: Vec::new() };

    pub(crate) fn for_change(is_slow: bool) -> SchedulingPlan {
        let on = if is_slow { RunOn::Pool } else { RunOn::Loop };
        SchedulingPlan { on, ..SchedulingPlan::SLOW_CHANGE }
    }
}

/// A component whose requests are scheduled. Their closures borrow it, so a request on its event loop clones no `Arc`.
pub(crate) trait Scheduled: Send + Sync + 'static {
    fn scheduler(&self) -> &RequestScheduler;
}

/// One attempt at a request. It borrows the reply, through which an open registers its backing file.
pub(crate) trait Run<Component, R, T>: Fn(&Arc<Component>, &R) -> Result<T> + Send + 'static {}
impl<Component, R, T, F: Fn(&Arc<Component>, &R) -> Result<T> + Send + 'static> Run<Component, R, T> for F {}

/// Sends the result of the last attempt.
pub(crate) trait Finish<Component, R, T>:
    FnOnce(&Arc<Component>, R, Result<T>) + Send + 'static
{
}
impl<Component, R, T, F: FnOnce(&Arc<Component>, R, Result<T>) + Send + 'static> Finish<Component, R, T>
    for F
{
}

/// How often a request that loses races is tried: a tenth of a second in all.
const MAX_TRIES_AFTER_LOST_RACE: u32 = 128;
/// After this many tries the request pauses between tries, since the thread that won the race may not be scheduled.
const RACE_TRIES_WITHOUT_PAUSE: u32 = 8;
const RACE_RETRY_PAUSE: Duration = Duration::from_micros(10);

/// Repeats an attempt while it loses a race. Not for the event loop.
pub(crate) fn retry_on_lost_race<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    for tries in 1..MAX_TRIES_AFTER_LOST_RACE {
        match attempt() {
            Err(e) if e.can_retry_request_unchanged() => {
                std::thread::sleep(RACE_RETRY_PAUSE * tries.saturating_sub(RACE_TRIES_WITHOUT_PAUSE))
            }
            done => return done,
        }
    }
    attempt()
}

impl RequestScheduler {
    /// Runs a request by its plan. A request that a removal blocks ([`Kind::Busy`]) runs again whenever a removal ends, and
    /// a last time when `--fence-wait` is over.
    pub(crate) fn schedule<Component: Scheduled, R: Send + 'static, T>(
        &self,
        component: &Arc<Component>,
        SchedulingPlan { on, work, waits, after }: SchedulingPlan,
        reply: R,
        run: impl Run<Component, R, T>,
        finish: impl Finish<Component, R, T>,
    ) {
        if !after.is_empty() {
            let plan = SchedulingPlan { on, work, waits, after: Vec::new() };
            return self.run_after_last_closes(component, after, move |component| {
                component.scheduler().schedule(component, plan, reply, run, finish)
            });
        }
        // Replacing or deleting a value of an attached Mooncake directory syncs the file that holds it.
        let may_sync = self.publisher.has_fsync_durability() || self.store.settings.attach.is_some();
        let on = if on == RunOn::Loop && may_sync { RunOn::Pool } else { on };
        let seen = self.shared.workers.removal_wait_queue().change_notification_count();
        let done = match on {
            RunOn::LoopIfCached => Some(run_without_blocking(|| run(component, &reply))),
            RunOn::Loop if self.shared.workers.may_event_loop_modify_store() => Some(
                self.shared
                    .workers
                    .disk_wait_history()
                    .of(|| run_without_slow_work(|| run(component, &reply))),
            ),
            RunOn::Loop | RunOn::Pool => None,
        };
        let is_slow = on == RunOn::Pool || on == RunOn::Loop && done.is_some();
        let is_fenced = match done {
            None => false,
            Some(Err(e)) if e.kind() == Kind::WouldWait || e.can_retry_request_unchanged() => false,
            Some(Err(e)) if waits && e.kind() == Kind::Busy => true,
            Some(done) => return finish(component, reply, done),
        };
        let deadline = Instant::now() + if waits { self.shared.settings.fence_wait } else { Duration::ZERO };
        let own = Arc::clone(component);
        let mut unanswered = Some((reply, finish));
        let mut attempt: ParkedJob = Box::new(move |is_last| {
            let Some((reply, finish)) = unanswered.take() else { return true };
            match retry_on_lost_race(|| run(&own, &reply)) {
                Err(e) if !is_last && e.kind() == Kind::Busy => unanswered = Some((reply, finish)),
                done => finish(&own, reply, done),
            }
            unanswered.is_none()
        });
        if is_fenced {
            return self.park_until_removal_ends(seen, deadline, attempt);
        }
        let component = Arc::clone(component);
        let slow = is_slow.then(|| self.shared.workers.keep_changes_off_event_loop());
        self.shared.workers.run_job_of_kind(work, move || {
            let _slow = slow;
            let scheduler = component.scheduler();
            let seen = scheduler.shared.workers.removal_wait_queue().change_notification_count();
            let is_done = if on == RunOn::Loop {
                scheduler.shared.workers.disk_wait_history().of(|| attempt(!waits))
            } else {
                attempt(!waits)
            };
            if !is_done {
                scheduler.park_until_removal_ends(seen, deadline, attempt);
            }
        });
    }

    /// Queues a request that a removal has blocked, for retries. The kernel may hold a directory's lock for it meanwhile.
    fn park_until_removal_ends(&self, seen: u64, deadline: Instant, mut attempt: ParkedJob) {
        let fenced = self.shared.cache.count_request_awaiting_removal();
        let counted = move |is_last| {
            let _fenced = &fenced;
            attempt(is_last)
        };
        self.shared.workers.removal_wait_queue().park(seen, deadline, Box::new(counted));
    }

    /// Runs a request once, on the pool.
    pub(crate) fn run_on_pool<Component: Send + Sync + 'static, T>(
        &self,
        component: &Arc<Component>,
        work: PoolJobKind,
        reply: impl Answer<T>,
        run: impl FnOnce(&Arc<Component>) -> Result<T> + Send + 'static,
    ) {
        let component = Arc::clone(component);
        self.shared.workers.run_job_of_kind(work, move || reply.answer(run(&component)));
    }

    /// Runs a request that names its keys without a lookup, and so must itself wait for the values that were just closed.
    pub(crate) fn run_on_pool_after_closed_values<Component: Send + Sync + 'static, T>(
        self: &Arc<Self>,
        ino: fuser::INodeNo,
        component: &Arc<Component>,
        work: PoolJobKind,
        reply: impl Answer<T>,
        run: impl FnOnce(&Arc<Component>) -> Result<T> + Send + 'static,
    ) {
        let scheduler = Arc::clone(self);
        let component = Arc::clone(component);
        self.publisher
            .run_after_closed_values(ino, move || scheduler.run_on_pool(&component, work, reply, run));
    }

    /// Runs `then` once the kernel has forgotten an entry, or after `wait`: for a request that holds its inode's lock. The
    /// invalidation takes the directory's lock, which an unlink or a rename may hold while it waits for that inode.
    pub(crate) fn run_after_invalidation_or_timeout(
        &self,
        wait: Duration,
        stale: StaleEntry,
        then: impl FnOnce() + Send + 'static,
    ) {
        if stale.is_none() {
            return then();
        }
        let (sender, forgotten) = mpsc::channel::<()>();
        self.shared.cache.run_after_entry_invalidated(stale, move || drop(sender));
        self.shared.workers.run_job_blocked_on_another_request(move || {
            if forgotten.recv_timeout(wait) == Err(mpsc::RecvTimeoutError::Timeout) {
                log::debug!("a directory is locked; its cached entry is invalidated after the reply");
            }
            then();
        });
    }
}

/// Sends a request's result as its reply. It is the usual last argument of [`RequestScheduler::schedule`].
pub(crate) fn reply_with_result<Component, T>(_: &Arc<Component>, reply: impl Answer<T>, result: Result<T>) {
    reply.answer(result);
}
