//! Runs the requests for which the kernel holds a directory's lock. `locked_dirs.rs` says how they wait without it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{INodeNo, ReplyCreate};

use super::{Retried, Retrier};
use crate::error::{Error, Kind, Result};
use crate::fuse::caller::{Caller, DirectoryLockingRequest};
use crate::fuse::reply::errno;
use crate::fuse::retry::locked_dirs::{
    DirLockingRequestEstaleRetry, EXPECTED_RETRY_LIFETIME, EstaleRetryStage, RequestWaitCause,
};
use crate::fuse::scheduler::schedule::{Finish, Run, SchedulingPlan};
use crate::fuse::takeover::gate::HeldRequestKind;
use crate::fuse::writes::ticket::RetriedCallKind;
use crate::store::{NOWHERE, WorkBeforeMkdirOrRename};

/// How long a mkdir or rename waits for store work that must precede it: in effect for ever, as that work always advances.
const MKDIR_OR_RENAME_PREPARATION_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);

impl Retrier {
    /// Like `schedule`, but tries to release the kernel's directory locks while it awaits a removal or the `backlog` work.
    #[expect(clippy::too_many_arguments, reason = "it adds two to those of `schedule`")]
    pub(in crate::fuse) fn schedule_request_that_locks_dirs<Component: Retried, R: Send + 'static, T>(
        &self,
        component: &Arc<Component>,
        locked: DirectoryLockingRequest,
        backlog: Option<WorkBeforeMkdirOrRename>,
        plan: SchedulingPlan,
        reply: R,
        run: impl Run<Component, R, T>,
        answer: impl Finish<Component, R, T>,
    ) {
        let [dir, _] = locked.dirs;
        let stage = self
            .shared
            .locked
            .update_retries_by_thread_if_any(|retries| retries.remove(&locked.who.tid))
            .map(|retry| retry.stage);
        // For a while, a new-looking call may be the retry of the last daemon's ESTALE, and so cannot be retried again.
        let may_be_inherited = self.shared.inodes.follows_another_daemon()
            && self.shared.locked.time_since_creation()
                < self.shared.settings.fence_wait + EXPECTED_RETRY_LIFETIME;
        let may_retry = stage.is_none() && locked.may_retry && locked.who.tid != 0 && !may_be_inherited;
        let is_retry = stage.is_some();
        if may_retry && let Some(backlog) = backlog {
            return answer(
                component,
                reply,
                Err(self.request_retry_to_unlock_dirs(
                    locked,
                    EstaleRetryStage::Sent(RequestWaitCause::Backlog(backlog)),
                )),
            );
        }
        let waits = plan.waits
            && !matches!(stage, Some(EstaleRetryStage::TimedOut))
            && !self.shared.locked.has_recent_timeout_in(dir);
        let answer = move |component: &Arc<Component>, reply: R, done: Result<T>| match done {
            // A removal that overtakes the request causes an ESTALE, which also uses up the kernel's one retry of the call.
            Err(e) if matches!(e.kind(), Kind::Busy | Kind::Stale) && waits && may_retry => {
                let stale = component.retrier().request_retry_to_unlock_dirs(
                    locked,
                    EstaleRetryStage::Sent(RequestWaitCause::Fence(dir)),
                );
                answer(component, reply, Err(stale));
            }
            Err(e) if e.kind() == Kind::Stale && is_retry => {
                answer(
                    component,
                    reply,
                    Err(Error::new(Kind::Busy, "another removal has overtaken the call")),
                );
            }
            done => {
                if waits && done.as_ref().is_err_and(|e| e.kind() == Kind::Busy) {
                    let retrier = component.retrier();
                    retrier.shared.locked.fail_waits_in_directory_until(
                        dir,
                        Instant::now() + retrier.shared.settings.fence_wait,
                    );
                }
                answer(component, reply, done);
            }
        };
        let plan = SchedulingPlan { waits: waits && !may_retry, ..plan };
        let Some(backlog) = backlog else {
            return component.scheduler().schedule(component, plan, reply, run, answer);
        };
        self.park_until_obstacle_clears(
            component,
            RequestWaitCause::Backlog(backlog),
            move |component, _| component.scheduler().schedule(component, plan, reply, run, answer),
        );
    }

    /// Serves a CREATE, or delays it while a change of daemon blocks opens, with its directory unlocked if possible.
    pub(in crate::fuse) fn serve_or_hold_create_in_hand_over(
        self: &Arc<Self>,
        locked: DirectoryLockingRequest,
        reply: ReplyCreate,
        create: impl FnOnce(ReplyCreate) + Send + 'static,
    ) {
        if !locked.may_retry {
            // Never hold this CREATE for a hand-over: a held request gets ESTALE, and the kernel cannot retry this call.
            return create(reply);
        }
        let opener = Caller { call: locked.call, ..locked.who };
        // To wait without the directory lock, the ESTALE retry needs a known thread id, and must send a request before the
        // kernel takes that lock. A call that reaches a stand-in store's daemon may have used up its only retry.
        let can_wait_unlocked = opener.tid != 0
            && !self.shared.settings.only_root_sees_it()
            && !self.store.disk.is_stand_in_store();
        if !self.shared.gate.is_closed() || !can_wait_unlocked {
            return self.shared.gate.admit_or_hold_open(
                opener,
                HeldRequestKind::Create,
                reply,
                ReplyCreate::error,
                create,
            );
        }
        // Record the expected ESTALE retry, since it may reach the next daemon, which must recognise it.
        self.request_retry(opener, NOWHERE);
        reply.error(errno(&self.request_retry_to_unlock_dirs(locked, EstaleRetryStage::SentFromGate)));
    }

    /// Notes the expected retry, and returns the ESTALE that makes the kernel drop its locks and walk the path again.
    fn request_retry_to_unlock_dirs(&self, locked: DirectoryLockingRequest, sent: EstaleRetryStage) -> Error {
        self.shared.locked.expect_retry(locked, sent);
        // Without cached attributes, the retry's permission check sends a GETATTR, which can wait without the lock.
        if let Ok(dir) = self.shared.inodes.node(locked.dirs[0]) {
            self.shared.cache.invalidate_attributes(dir);
        }
        Error::new(Kind::Stale, "the call waits without its directory's lock")
    }

    /// Runs a LOOKUP in `parent`, or a GETATTR. If it begins an ESTALE retry, it first waits for what blocked the call.
    pub(in crate::fuse) fn run_lookup_or_getattr_when_unblocked<Component: Retried>(
        &self,
        component: &Arc<Component>,
        tid: u32,
        parent: Option<INodeNo>,
        then: impl FnOnce(&Arc<Component>) + Send + 'static,
    ) {
        let sent = self.shared.locked.update_retries_by_thread_if_any(|retries| {
            retries.get(&tid)?.stage.is_awaiting_first_request().then(|| retries.remove(&tid))?
        });
        let Some(DirLockingRequestEstaleRetry { locked, stage, .. }) = sent else { return then(component) };
        let walk_on = move |component: &Arc<Component>, stage| {
            let retrier = component.retrier();
            retrier.shared.locked.expect_retry(locked, stage);
            if let call @ RetriedCallKind::Open(_) = locked.call {
                // Record the retry, so that the OPEN that follows knows that the call has no retry left.
                retrier.request_retry(Caller { call, ..locked.who }, NOWHERE);
            }
            then(component);
        };
        let is_unlocked = parent.is_none_or(|dir| !locked.dirs.contains(&dir));
        match stage {
            EstaleRetryStage::Sent(obstacle) if is_unlocked => {
                self.park_until_obstacle_clears(component, obstacle, walk_on)
            }
            EstaleRetryStage::SentFromGate if is_unlocked => {
                let component = Arc::clone(component);
                let opener = Caller { call: locked.call, ..locked.who };
                self.shared.gate.admit_or_hold_create_retry(opener, move || {
                    walk_on(&component, EstaleRetryStage::Walking)
                });
            }
            _ => walk_on(component, EstaleRetryStage::Walking),
        }
    }

    /// Runs `then` once the awaited removal or preparatory work has ended, or has timed out. The wait delays no hand-over.
    fn park_until_obstacle_clears<Component: Retried>(
        &self,
        component: &Arc<Component>,
        mut obstacle: RequestWaitCause,
        then: impl FnOnce(&Arc<Component>, EstaleRetryStage) + Send + 'static,
    ) {
        let wait = if matches!(obstacle, RequestWaitCause::Fence(_)) {
            self.shared.settings.fence_wait
        } else {
            MKDIR_OR_RENAME_PREPARATION_TIMEOUT
        };
        let component = Arc::clone(component);
        let mut then = Some(then);
        let attempt = move |is_last: bool| {
            let retrier = component.retrier();
            let is_cleared = match &mut obstacle {
                RequestWaitCause::Fence(dir) => !retrier
                    .shared
                    .inodes
                    .node(*dir)
                    .is_ok_and(|dir| retrier.store.tree.does_tenant_refuse_changes(dir)),
                // An error of the preparatory step ends the wait. The request then runs, and reports the error itself.
                RequestWaitCause::Backlog(backlog) => {
                    retrier.shared.workers.removal_wait_queue().notify_change();
                    retrier.store.mover.do_step_before_mkdir_or_rename(backlog).unwrap_or(true)
                }
            };
            let stage = if is_cleared { EstaleRetryStage::Walking } else { EstaleRetryStage::TimedOut };
            then.take_if(|_| is_cleared || is_last).map(|then| then(&component, stage)).is_some()
        };
        let fences = self.shared.workers.removal_wait_queue();
        // Passing an outdated change count makes the first attempt run at once.
        fences.park(
            fences.change_notification_count().wrapping_sub(1),
            Instant::now() + wait,
            Box::new(attempt),
        );
    }
}
