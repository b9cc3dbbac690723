//! Runs requests about an inode that may lose its key meanwhile, because another program replaces the value.

use std::sync::Arc;

use super::{Retried, Retrier};
use crate::fuse::caller::Caller;
use crate::fuse::scheduler::schedule::{Finish, Run, SchedulingPlan};
use crate::store::NodeId;

impl Retrier {
    /// Schedules a request about an inode. The request may wait for a close that gives the inode's key a new value.
    #[expect(clippy::too_many_arguments, reason = "it adds two to those of `schedule`")]
    pub(in crate::fuse) fn schedule_on_node<Component: Retried, R: Send + 'static, T>(
        &self,
        component: &Arc<Component>,
        who: Caller,
        id: NodeId,
        mut plan: SchedulingPlan,
        reply: R,
        run: impl Run<Component, R, T>,
        finish: impl Finish<Component, R, T>,
    ) {
        let is_kept = move |retrier: &Self| {
            retrier.shared.opens.open_inode_of(id).is_some()
                || retrier.shared.retries.valid_value_kept_open(who, id).is_some()
        };
        // If the inode has just lost its key but its file is still open, a second run applies the request to that file.
        let run = move |component: &Arc<Component>, reply: &R| {
            let retrier = component.retrier();
            run(component, reply).or_else(|e| {
                if retrier.view.is_lost_key_error(id, &e) && is_kept(retrier) {
                    run(component, reply)
                } else {
                    Err(e)
                }
            })
        };
        plan.after.extend(component.scheduler().writes_to_await(who, id));
        component.scheduler().schedule(component, plan, reply, run, move |component, reply, done| {
            let retrier = component.retrier();
            finish(component, reply, done.map_err(|e| retrier.error_for_replaced_inode(who, id, e)));
        });
    }
}
