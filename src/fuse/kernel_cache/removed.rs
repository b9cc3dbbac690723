//! Invalidates the entries that a removal has deleted, and no others.
//!
//! The tenant's own entry stays, since it may be a working directory or the source of a bind mount. Invalidating an entry below it takes
//! the lock of its directory, which a call that waits for this removal may hold. So unused entries are pruned, which takes no such lock,
//! and the others lose their attributes first, so that the kernel asks about them. If the lock is held, the removal goes on, and waits for
//! those entries once it has let the waiting calls through.

use std::collections::HashSet;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use fuser::INodeNo;

use super::KernelCache;
use super::invalidate::{Invalidation, Invalidator};
use crate::error::Result;
use crate::key::Tenant;
use crate::os::notify;
use crate::store::{NodeId, ROOT};
use crate::sync::Mutex;
use crate::workers::pool::Job;

/// How long one entry's invalidation may take before its directory counts as locked by a call that awaits the removal.
const ONE_ENTRY_INVALIDATION_TIMEOUT: Duration = Duration::from_millis(50);
/// If no pruned node is released for this long, a removal takes the remaining nodes to be in use.
const PRUNED_NODE_FORGET_TIMEOUT: Duration = Duration::from_millis(2);

const NODES_PER_PRUNE_BATCH: usize = 4096;

/// How long a removal waits for the kernel to invalidate all of the removed entries.
fn all_entries_invalidation_timeout() -> Duration {
    fail::fail_point!("removal.patient", |_| Duration::from_secs(3600));
    Duration::from_secs(1)
}

impl KernelCache {
    /// Invalidates the removed nodes `known` below the tenants' `directories`. In `known`, children precede their parent.
    pub(super) fn invalidate_removed_nodes(
        &self,
        invalidator: &Mutex<Invalidator>,
        directories: &[(NodeId, Tenant)],
        known: Vec<NodeId>,
    ) {
        self.inodes
            .invalidate_earlier_daemons_removed_dirs(directories.iter().map(|(directory, _)| *directory));
        self.drop_state_of_deleted_nodes(&known);
        for (directory, _) in directories {
            self.listed.lock().remove(directory);
            self.invalidate_attributes(*directory);
        }
        let is_pruned = self.prune_unused_entries(&known).inspect_err(|e| log::debug!("{e}")).is_ok();
        let in_use = if is_pruned { self.await_forgets_and_list_nodes_in_use(known) } else { known };
        in_use.iter().for_each(|id| self.invalidate_attributes(*id));
        let forgotten = self.invalidate_entries_with_priority(&in_use);
        if !self.wait_until_forgotten(&forgotten) {
            self.overdue.lock().extend(directories.first().map(|(tenant, _)| (*tenant, forgotten)));
            log::debug!(
                "a directory of a removed tenant is locked; its cached entries are invalidated later"
            );
            if !is_pruned && self.inodes.mount_root_node() == ROOT {
                // Invalidating the tenant's entry drops all entries below it, and no waiting call holds the root's lock.
                // The kernel reattaches the tenant's entry at the next look-up.
                for (_, tenant) in directories {
                    invalidator.lock().invalidate_entry(INodeNo(ROOT.0), tenant.as_str().as_bytes().into());
                }
            }
            // A look-up that was answered before the removal may have cached the attributes again.
            in_use.iter().for_each(|id| self.invalidate_attributes(*id));
        }
        let gone: Vec<_> =
            in_use.into_iter().filter(|id| !self.store.node(*id).is_kept_across_removal).collect();
        self.inodes.journal_deleted_nodes(&gone);
        self.await_inherited_listing_invalidation();
    }

    /// Has the kernel drop the entries of those nodes that no process uses.
    fn prune_unused_entries(&self, nodes: &[NodeId]) -> Result<()> {
        step!("boundary.prune");
        let Some(device) = self.device() else { return Ok(()) };
        for nodes in nodes.chunks(NODES_PER_PRUNE_BATCH) {
            let inodes: Vec<u64> = nodes.iter().map(|id| self.inodes.number(*id).0).collect();
            notify::prune(device.as_fd(), &inodes)?;
        }
        Ok(())
    }

    /// Waits while the kernel releases pruned nodes. Returns the nodes that are still in use.
    fn await_forgets_and_list_nodes_in_use(&self, mut known: Vec<NodeId>) -> Vec<NodeId> {
        let mut before = usize::MAX;
        while !known.is_empty() && known.len() < before {
            before = known.len();
            std::thread::sleep(PRUNED_NODE_FORGET_TIMEOUT);
            known.retain(|id| self.store.node(*id).exists);
        }
        known
    }

    /// Invalidates the entries of nodes, ahead of those of evicted keys. This also cancels the effect of look-ups that were
    /// answered earlier. The returned channel disconnects when all invalidations are done.
    ///
    /// The topmost directories go first. Each takes the entries below it along, and would otherwise hide the
    /// directory that `keep_directories` makes in its place. The kernel renews the entry of a removed file by itself,
    /// unless the file is open.
    pub(super) fn invalidate_entries_with_priority(&self, nodes: &[NodeId]) -> Receiver<()> {
        let (sender, forgotten) = mpsc::channel();
        let Some(queues) = self.unawaited.lock().clone() else { return forgotten };
        let is_topmost = |id: &&NodeId| {
            self.store.node(**id).is_directory
                && self.store.tree.parent(**id).is_ok_and(|dir| self.store.node(dir).is_tenant_dir)
        };
        let (topmost, others): (Vec<NodeId>, Vec<NodeId>) = nodes.iter().partition(is_topmost);
        for (parent, name) in
            others.into_iter().chain(topmost).filter_map(|id| self.store.last_parent_and_name(id).ok())
        {
            if self.store.child(parent, &name).is_none() {
                let sender = sender.clone();
                let then = Some(Box::new(move || _ = sender.send(())) as Job);
                let entry = Invalidation::Entry { parent: self.inodes.number(parent), name, then };
                queues.push_front(self.tenant_queue_of(&entry), entry);
            }
        }
        forgotten
    }

    /// Waits until all senders of `forgotten` are gone, and returns whether they are. A slow invalidation ends the wait if
    /// some request waits for a removal, since that request may hold the lock of the entry's directory.
    fn wait_until_forgotten(&self, forgotten: &Receiver<()>) -> bool {
        let deadline = Instant::now() + all_entries_invalidation_timeout();
        let may_be_locked = || Arc::strong_count(&self.fenced_requests) > 1;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match forgotten.recv_timeout(left.min(ONE_ENTRY_INVALIDATION_TIMEOUT)) {
                Err(RecvTimeoutError::Disconnected) => return true,
                Err(RecvTimeoutError::Timeout)
                    if left <= ONE_ENTRY_INVALIDATION_TIMEOUT || may_be_locked() =>
                {
                    return false;
                }
                Err(RecvTimeoutError::Timeout) | Ok(()) => {}
            }
        }
    }

    /// Waits for the invalidations that removals could not wait for, in the tenants that accept changes again by now.
    pub(super) fn await_invalidations_left_by_removals(&self) {
        let mut overdue = self.overdue.lock();
        let opened: Vec<_> = overdue.extract_if(.., |(tenant, _)| !self.is_being_removed(*tenant)).collect();
        drop(overdue);
        if !opened.iter().all(|(_, forgotten)| self.wait_until_forgotten(forgotten)) {
            log::debug!("a removal ends before the kernel has dropped all its entries");
        }
    }

    /// Counts a request as waiting for a removal to end, until the result is dropped.
    pub(in crate::fuse) fn count_request_awaiting_removal(&self) -> Arc<()> {
        Arc::clone(&self.fenced_requests)
    }

    /// Forgets what is known about the kernel's cached listings, entries and pages of deleted nodes.
    pub(in crate::fuse) fn drop_state_of_deleted_nodes(&self, gone: &[NodeId]) {
        for id in gone {
            self.replaced.lock().remove(id);
            self.listed.lock().remove(id);
        }
        let gone: HashSet<NodeId> = gone.iter().copied().collect();
        self.stale.lock().retain(|at| !gone.contains(&at.dir));
    }
}
