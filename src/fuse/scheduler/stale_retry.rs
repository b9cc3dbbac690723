//! Runs requests about an inode that may lose its key meanwhile, because another program replaces the value.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::RequestScheduler;
use super::schedule::{Finish, Run, Scheduled, SchedulingPlan};
use crate::fuse::caller::Caller;
use crate::fuse::kernel_cache::StaleEntry;
use crate::store::NodeId;

impl RequestScheduler {
    /// Schedules a request about an inode. The request may wait for a close that gives the inode's key a new value.
    #[expect(clippy::too_many_arguments, reason = "it adds two to those of `schedule`")]
    pub(crate) fn schedule_on_node<Component: Scheduled, R: Send + 'static, T>(
        &self,
        component: &Arc<Component>,
        who: Caller,
        id: NodeId,
        mut plan: SchedulingPlan,
        reply: R,
        run: impl Run<Component, R, T>,
        finish: impl Finish<Component, R, T>,
    ) {
        let is_kept = move |scheduler: &Self| {
            scheduler.shared.opens.open_inode_of(id).is_some()
                || scheduler.shared.retries.valid_value_kept_open(who, id).is_some()
        };
        // If the inode has just lost its key but its file is still open, a second run applies the request to that file.
        let run = move |component: &Arc<Component>, reply: &R| {
            let scheduler = component.scheduler();
            run(component, reply).or_else(|e| {
                if scheduler.view.is_lost_key_error(id, &e) && is_kept(scheduler) {
                    run(component, reply)
                } else {
                    Err(e)
                }
            })
        };
        plan.after.extend(self.writes_to_await(who, id));
        self.schedule(component, plan, reply, run, move |component, reply, done| {
            let scheduler = component.scheduler();
            finish(
                component,
                reply,
                done.map_err(|e| scheduler.tickets.error_for_replaced_inode(who, id, e)),
            );
        });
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
