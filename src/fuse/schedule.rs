//! How a request is run: on the event loop or on the pool, after the closes that it depends on, and again while a fence refuses it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::Fs;
use super::open_files::pending_write::PendingWrite;
use super::reply::Answer;
use crate::at_once::{at_once, briefly};
use crate::error::{Kind, Result};
use crate::workers::parked::Waited;
use crate::workers::pool::Work;

/// Where a request is tried first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RunOn {
    /// The event loop, unless the request needs blocking work or other changes are slow.
    Loop,
    /// The event loop, if all that the request reads is in memory. It changes nothing before it has read that.
    LoopIfCached,
    Pool,
}

/// When and where a request runs.
pub(super) struct Plan {
    pub(crate) on: RunOn,
    /// Its kind, if it comes to the pool.
    pub(crate) work: Work,
    /// Whether it waits for a closed fence. A request that holds the kernel's lock of the root directory must not.
    pub(crate) waits: bool,
    /// The writes whose last close may be on its way, and must end first.
    pub(crate) after: Vec<Arc<PendingWrite>>,
}

impl Plan {
    pub(super) const READ: Plan =
        Plan { on: RunOn::LoopIfCached, work: Work::Lookup, waits: false, after: Vec::new() };

    pub(crate) fn change(is_slow: bool) -> Plan {
        let on = if is_slow { RunOn::Pool } else { RunOn::Loop };
        Plan { on, work: Work::Change, waits: true, after: Vec::new() }
    }
}

/// One attempt at a request. It borrows the reply, through which an open registers its backing file.
pub(super) trait Run<R, T>: Fn(&Arc<Fs>, &R) -> Result<T> + Send + 'static {}
impl<R, T, F: Fn(&Arc<Fs>, &R) -> Result<T> + Send + 'static> Run<R, T> for F {}

/// Sends the result of the last attempt.
pub(super) trait Finish<R, T>: FnOnce(&Arc<Fs>, R, Result<T>) + Send + 'static {}
impl<R, T, F: FnOnce(&Arc<Fs>, R, Result<T>) + Send + 'static> Finish<R, T> for F {}

/// How often a request that loses races is tried: a tenth of a second in all.
const MOST_TRIES: u32 = 128;
/// After these tries the request pauses, since the winner's thread may have no processor.
const QUICK_TRIES: u32 = 8;
const PAUSE: Duration = Duration::from_micros(10);

/// Repeats an attempt while it loses a race. Not for the event loop.
pub(super) fn repeat<T>(attempt: impl Fn() -> Result<T>) -> Result<T> {
    for tries in 1..MOST_TRIES {
        match attempt() {
            Err(e) if e.is_repeatable() => std::thread::sleep(PAUSE * tries.saturating_sub(QUICK_TRIES)),
            done => return done,
        }
    }
    attempt()
}

impl Fs {
    /// Runs a request by its plan. One that a fence refuses ([`Kind::Busy`]) runs again whenever a fence opens, and a last time when
    /// `--fence-wait` is over.
    pub(super) fn schedule<R: Send + 'static, T>(
        self: &Arc<Self>,
        Plan { on, work, waits, after }: Plan,
        reply: R,
        run: impl Run<R, T>,
        finish: impl Finish<R, T>,
    ) {
        if !after.is_empty() {
            let plan = Plan { on, work, waits, after: Vec::new() };
            return self.once_closed(after, move |fs| fs.schedule(plan, reply, run, finish));
        }
        // Replacing or deleting an attached value syncs its bucket.
        let may_sync = self.publisher.always_syncs() || self.store.settings().attach.is_some();
        let on = if on == RunOn::Loop && may_sync { RunOn::Pool } else { on };
        let seen = self.workers.fences().changes();
        let done = match on {
            RunOn::LoopIfCached => Some(at_once(|| run(self, &reply))),
            RunOn::Loop if self.workers.is_quick() => {
                Some(self.workers.pace().of(|| briefly(|| run(self, &reply))))
            }
            RunOn::Loop | RunOn::Pool => None,
        };
        let is_slow = on == RunOn::Pool || on == RunOn::Loop && done.is_some();
        let is_fenced = match done {
            None => false,
            Some(Err(e)) if e.kind() == Kind::WouldWait || e.is_repeatable() => false,
            Some(Err(e)) if waits && e.kind() == Kind::Busy => true,
            Some(done) => return finish(self, reply, done),
        };
        let deadline = Instant::now() + if waits { self.settings.fence_wait } else { Duration::ZERO };
        let (fs, mut unanswered) = (Arc::clone(self), Some((reply, finish)));
        let mut attempt: Waited = Box::new(move |is_last| {
            let Some((reply, finish)) = unanswered.take() else { return true };
            match repeat(|| run(&fs, &reply)) {
                Err(e) if !is_last && e.kind() == Kind::Busy => unanswered = Some((reply, finish)),
                done => finish(&fs, reply, done),
            }
            unanswered.is_none()
        });
        if is_fenced {
            return self.wait_for_fence(seen, deadline, attempt);
        }
        let (fs, slow) = (Arc::clone(self), is_slow.then(|| self.workers.begin_slow_change()));
        self.workers.run_as(work, move || {
            let (_slow, seen) = (slow, fs.workers.fences().changes());
            let is_done =
                if on == RunOn::Loop { fs.workers.pace().of(|| attempt(!waits)) } else { attempt(!waits) };
            if !is_done {
                fs.wait_for_fence(seen, deadline, attempt);
            }
        });
    }

    /// Parks a request that a fence has refused. The kernel may hold a directory's lock for it meanwhile.
    fn wait_for_fence(&self, seen: u64, deadline: Instant, mut attempt: Waited) {
        let fenced = self.cache.count_fenced_request();
        let counted = move |is_last| {
            let _fenced = &fenced;
            attempt(is_last)
        };
        self.workers.fences().park(seen, deadline, Box::new(counted));
    }

    /// Runs a request once, on the pool.
    pub(super) fn on_pool<T>(
        self: &Arc<Self>,
        work: Work,
        reply: impl Answer<T>,
        run: impl FnOnce(&Fs) -> Result<T> + Send + 'static,
    ) {
        let fs = Arc::clone(self);
        self.workers.run_as(work, move || reply.answer(run(&fs)));
    }
}

/// The [`Finish`] of a request whose result is its answer.
pub(super) fn send<T>(_: &Arc<Fs>, reply: impl Answer<T>, result: Result<T>) {
    reply.answer(result);
}
