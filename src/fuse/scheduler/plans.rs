//! Plans the requests for which the kernel holds a directory's lock.

use super::RequestScheduler;
use super::schedule::{RunOn, SchedulingPlan};
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::access::entry::ParentInodeAndName;
use crate::fuse::caller::DirectoryLockingRequest;
use crate::store::ROOT;
use crate::workers::pool::PoolJobKind;

impl RequestScheduler {
    /// Plans a request for which the kernel has locked `dirs`. A request that holds the root's lock would block every
    /// tenant, so it never waits for a removal. It runs on the pool, since making or removing a tenant syncs.
    pub(crate) fn plan_under_dir_lock(
        &self,
        DirectoryLockingRequest { dirs, .. }: DirectoryLockingRequest,
    ) -> SchedulingPlan {
        let waits = dirs.iter().all(|dir| match self.shared.inodes.classify_number(*dir) {
            NodeOrVirtualInode::Node(id) => id != ROOT,
            NodeOrVirtualInode::Virtual(v) => v.is_by_key_directory(),
        });
        SchedulingPlan { work: PoolJobKind::Name, waits, ..SchedulingPlan::for_change(!waits) }
    }

    /// Plans a change of existing names. The change first waits for pending last closes at and below those names.
    pub(crate) fn plan_change_after_pending_closes(
        &self,
        locked: DirectoryLockingRequest,
        names: &[&ParentInodeAndName],
    ) -> SchedulingPlan {
        let mut plan = self.plan_under_dir_lock(locked);
        for ParentInodeAndName { parent, name } in names {
            let NodeOrVirtualInode::Node(dir) = self.shared.inodes.classify_number(*parent) else { continue };
            // A directory's rename is slow because it counts the entries below the directory.
            let is_slow = |id| {
                let node = self.store.node(id);
                node.is_slow_to_delete
                    || self.store.reader.is_change_likely_to_block(id)
                    || names.len() > 1 && node.is_directory
            };
            if plan.on != RunOn::Pool && self.store.child(dir, name).is_some_and(is_slow) {
                plan.on = RunOn::Pool;
            }
            plan.after.extend(self.closing_writes_of_name_or_children(locked.who, dir, name));
        }
        plan
    }
}
