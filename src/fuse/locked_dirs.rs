//! Requests for which the kernel holds a directory's lock, and for a rename perhaps the whole mount's.
//!
//! If such a request waited, every look-up and change in the directory would wait behind it, each for its own turn. So it is answered with
//! ESTALE. The kernel drops its locks and walks the path again, and the first request of that walk waits instead. A call that names no
//! directory on its way (a bare name, on a mount whose permissions the kernel does not check) sends no such request, and waits locked.
//! A CREATE waits for a hand-over in the same way.
//!
//! # Calls that wait for a removal (docs/reference/removals.md)
//!
//! A call that [waits for a removal](../removals.md#during-a-removal) normally does not delay other calls.
//! But the waiting call holds the kernel's lock on its directory if both of these conditions are true:
//!
//! - The mount was made by root with `--no-allow-other`, or it was recently handed over to a new daemon.
//! - The name that the call changes is directly in the caller's working directory, at the top of a
//!   `mount --tenant`, or at the top of a bind mount.
//!
//! An overwrite whose open the removal has overtaken holds that lock too.
//!
//! Lookups in that directory then wait too. If the waiting call times out, further changes in that directory
//! do not wait for the removal, but fail with EBUSY at once. This lasts for another period of `--fence-wait`,
//! so that the calls that queued behind the lock do not each wait in turn.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fuser::{INodeNo, ReplyCreate};

use super::Fs;
use super::caller::Caller;
use super::inodes::Inodes;
use super::reply::errno;
use super::schedule::{Finish, Plan, Run};
use super::takeover::gate::Waiter;
use super::writes::ticket::Call;
use crate::error::{Error, Kind, Result};
use crate::store::{Backlog, NOWHERE, NodeId};
use crate::sync::Mutex;

/// How long a retry is expected after its ESTALE or its wait. A call that fails on its second walk sends none.
const RETRY_LIFE: Duration = Duration::from_secs(5);
/// A backlog has no deadline: each of its steps makes progress.
const NEVER: Duration = Duration::from_secs(365 * 24 * 3600);

/// The locks of one request.
#[derive(Clone, Copy)]
pub(super) struct Locked {
    pub(super) who: Caller,
    /// One directory twice, or the two of a rename.
    pub(super) dirs: [INodeNo; 2],
    /// The kernel retries a call only once.
    pub(super) may_retry: bool,
    /// What the retry sends if the name exists by then: for a CREATE, an OPEN.
    pub(super) call: Call,
}

enum Obstacle {
    /// The fence of this directory's tenant.
    Fence(INodeNo),
    Backlog(Backlog),
}

enum Stage {
    Sent(Obstacle),
    /// The retry will wait at the gate of a hand-over.
    SentFromGate,
    /// The retry has waited for all of `--fence-wait`.
    TimedOut,
    /// The retry is under way, and may still wait with its locks.
    Walking,
}

impl Stage {
    /// Whether the first request of the retry has yet to come.
    pub(super) fn is_sent(&self) -> bool {
        matches!(self, Stage::Sent(_) | Stage::SentFromGate)
    }
}

struct Retry {
    pub(super) locked: Locked,
    pub(super) stage: Stage,
    until: Instant,
}

pub(super) struct LockedDirs {
    /// By thread id.
    retries: Mutex<HashMap<u32, Retry>>,
    /// Spares most requests the lock of `retries`.
    has_retries: AtomicBool,
    /// Directories in which a locked wait has timed out, and until when nothing waits there: the calls behind it have waited already.
    timed_out: Mutex<HashMap<INodeNo, Instant>>,
    begun: Instant,
}

tables!(LockedDirs { retries, timed_out });

impl LockedDirs {
    pub(super) fn new() -> LockedDirs {
        let (retries, has_retries, timed_out) = Default::default();
        LockedDirs { retries, has_retries, timed_out, begun: Instant::now() }
    }

    pub(super) fn with_retries<T>(
        &self,
        change: impl FnOnce(&mut HashMap<u32, Retry>) -> Option<T>,
    ) -> Option<T> {
        if !self.has_retries.load(Ordering::Acquire) {
            return None;
        }
        let (mut retries, now) = (self.retries.lock(), Instant::now());
        retries.retain(|_, retry| now < retry.until);
        self.has_retries.store(!retries.is_empty(), Ordering::Release);
        change(&mut retries)
    }

    pub(super) fn expect(&self, locked: Locked, stage: Stage) {
        let mut retries = self.retries.lock();
        retries.insert(locked.who.tid, Retry { locked, stage, until: Instant::now() + RETRY_LIFE });
        self.has_retries.store(true, Ordering::Release);
    }

    pub(super) fn has_timed_out(&self, dir: INodeNo) -> bool {
        let mut timed_out = self.timed_out.lock();
        timed_out.retain(|_, until| Instant::now() < *until);
        timed_out.contains_key(&dir)
    }

    /// Whether a retry is about to walk to a directory, whose attributes the kernel must therefore not cache.
    pub(super) fn expects_retry_in(&self, inodes: &Inodes, dir: NodeId) -> bool {
        let is_sent = |retry: &Retry| retry.stage.is_sent() && retry.locked.dirs[0] == inodes.number(dir);
        self.with_retries(|retries| retries.values().any(is_sent).then_some(())).is_some()
    }
}

impl Fs {
    /// Runs a request as [`Fs::schedule`] does, and waits for its fence and its `backlog` without the kernel's locks if it can.
    pub(super) fn schedule_locked<R: Send + 'static, T>(
        self: &Arc<Self>,
        locked: Locked,
        backlog: Option<Backlog>,
        plan: Plan,
        reply: R,
        run: impl Run<R, T>,
        answer: impl Finish<R, T>,
    ) {
        let [dir, _] = locked.dirs;
        let stage =
            self.locked.with_retries(|retries| retries.remove(&locked.who.tid)).map(|retry| retry.stage);
        // Calls that the last daemon sent into their retry are not known, and may queue for one wait.
        let may_be_inherited = self.inodes.follows_another_daemon()
            && self.locked.begun.elapsed() < self.settings.fence_wait + RETRY_LIFE;
        let may_retry = stage.is_none() && locked.may_retry && locked.who.tid != 0 && !may_be_inherited;
        let is_retry = stage.is_some();
        if may_retry && let Some(backlog) = backlog {
            return answer(
                self,
                reply,
                Err(self.retry_unlocked(locked, Stage::Sent(Obstacle::Backlog(backlog)))),
            );
        }
        let waits = plan.waits && !matches!(stage, Some(Stage::TimedOut)) && !self.locked.has_timed_out(dir);
        let answer = move |fs: &Arc<Fs>, reply: R, done: Result<T>| match done {
            // A removal that has overtaken the request uses up the retry too.
            Err(e) if matches!(e.kind(), Kind::Busy | Kind::Stale) && waits && may_retry => {
                answer(fs, reply, Err(fs.retry_unlocked(locked, Stage::Sent(Obstacle::Fence(dir)))));
            }
            Err(e) if e.kind() == Kind::Stale && is_retry => {
                answer(fs, reply, Err(Error::new(Kind::Busy, "another removal has overtaken the call")));
            }
            done => {
                if waits && done.as_ref().is_err_and(|e| e.kind() == Kind::Busy) {
                    fs.locked.timed_out.lock().insert(dir, Instant::now() + fs.settings.fence_wait);
                }
                answer(fs, reply, done);
            }
        };
        let plan = Plan { waits: waits && !may_retry, ..plan };
        let Some(backlog) = backlog else { return self.schedule(plan, reply, run, answer) };
        self.once_cleared(Obstacle::Backlog(backlog), move |fs, _| fs.schedule(plan, reply, run, answer));
    }

    /// Lets a CREATE through the gate of a hand-over, or has it wait there, without its directory's lock if it can.
    pub(super) fn create_behind_gate(
        self: &Arc<Self>,
        locked: Locked,
        reply: ReplyCreate,
        create: impl FnOnce(ReplyCreate) + Send + 'static,
    ) {
        if !locked.may_retry {
            // The gate may refuse a request, which needs a retry.
            return create(reply);
        }
        let opener = Caller { call: locked.call, ..locked.who };
        // The retry must be told from other calls, and must send a request before it takes the lock. A call that has
        // reached a stand-in may have used its retry on the way there.
        let can_wait_unlocked =
            opener.tid != 0 && !self.settings.only_root_sees_it() && self.stand_in.is_none();
        if !self.gate.is_closed() || !can_wait_unlocked {
            return self.gate.pass(opener, Waiter::Create, reply, ReplyCreate::error, create);
        }
        // The next daemon inherits the ticket, if the retry comes too late for this one.
        self.tickets.request_retry(opener, NOWHERE);
        reply.error(errno(&self.retry_unlocked(locked, Stage::SentFromGate)));
    }

    /// The ESTALE that makes the kernel drop its locks and walk the path again.
    fn retry_unlocked(&self, locked: Locked, sent: Stage) -> Error {
        self.locked.expect(locked, sent);
        // The permission check of the walk then sends a GETATTR.
        if let Ok(dir) = self.inodes.node(locked.dirs[0]) {
            self.cache.forget_attributes(dir);
        }
        Error::new(Kind::Stale, "the call waits without its directory's lock")
    }

    /// Runs a LOOKUP in `parent`, or a GETATTR. If it is the first request of a retry, it waits until the obstacle is gone.
    pub(super) fn wait_unlocked(
        self: &Arc<Self>,
        tid: u32,
        parent: Option<INodeNo>,
        then: impl FnOnce(&Arc<Fs>) + Send + 'static,
    ) {
        let sent = self
            .locked
            .with_retries(|retries| retries.get(&tid)?.stage.is_sent().then(|| retries.remove(&tid))?);
        let Some(Retry { locked, stage, .. }) = sent else { return then(self) };
        let walk_on = move |fs: &Arc<Fs>, stage| {
            fs.locked.expect(locked, stage);
            if let call @ Call::Open(_) = locked.call {
                // The ticket tells an OPEN that the call has no retry left.
                fs.tickets.request_retry(Caller { call, ..locked.who }, NOWHERE);
            }
            then(fs);
        };
        let is_unlocked = parent.is_none_or(|dir| !locked.dirs.contains(&dir));
        match stage {
            Stage::Sent(obstacle) if is_unlocked => self.once_cleared(obstacle, walk_on),
            Stage::SentFromGate if is_unlocked => {
                let fs = Arc::clone(self);
                let opener = Caller { call: locked.call, ..locked.who };
                self.gate.pass_retry(opener, move || walk_on(&fs, Stage::Walking));
            }
            _ => walk_on(self, Stage::Walking),
        }
    }

    /// Parks `then` until a fence opens or `--fence-wait` is over, or until a backlog is worked off. A hand-over waits for neither.
    fn once_cleared(
        self: &Arc<Self>,
        mut obstacle: Obstacle,
        then: impl FnOnce(&Arc<Fs>, Stage) + Send + 'static,
    ) {
        let wait = if matches!(obstacle, Obstacle::Fence(_)) { self.settings.fence_wait } else { NEVER };
        let (fs, mut then) = (Arc::clone(self), Some(then));
        let attempt = move |is_last: bool| {
            let is_cleared = match &mut obstacle {
                Obstacle::Fence(dir) => !fs.inodes.node(*dir).is_ok_and(|dir| fs.store.is_fenced(dir)),
                // After an error the request itself meets it.
                Obstacle::Backlog(backlog) => {
                    fs.workers.fences().change();
                    fs.store.work_off(backlog).unwrap_or(true)
                }
            };
            let stage = if is_cleared { Stage::Walking } else { Stage::TimedOut };
            then.take_if(|_| is_cleared || is_last).map(|then| then(&fs, stage)).is_some()
        };
        let fences = self.workers.fences();
        // An outdated count of changes has it tried at once.
        fences.park(fences.changes().wrapping_sub(1), Instant::now() + wait, Box::new(attempt));
    }
}
