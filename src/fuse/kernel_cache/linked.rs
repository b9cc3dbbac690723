//! The negative entries of names that one ioctl has linked.

use super::invalidate::Invalidation;
use super::{AWAITED_PER_CLOSE, KernelCache, MOST_QUEUED, is_closed};
use crate::store::NodeId;
use crate::store::index::home::TenantEpoch;
use crate::workers::pool::Job;
use crate::workers::timing::carry;

impl KernelCache {
    /// Runs `then` once the kernel has forgotten the entries `names` of `dir`. Each name counts as one close does in
    /// [`KernelCache::after_catching_up`].
    pub(in crate::fuse) fn after_forgetting_all(
        &self,
        tenant_epoch: &TenantEpoch,
        dir: NodeId,
        names: Vec<Box<[u8]>>,
        then: Job,
    ) {
        let (awaited, unawaited) = (self.awaited.lock().clone(), self.unawaited.lock().clone());
        let Some((awaited, unawaited)) = awaited.zip(unawaited).filter(|_| !names.is_empty()) else {
            return then();
        };
        let (lane, count) = (Some(tenant_epoch.number), names.len());
        let entries = Invalidation::Entries { parent: self.inodes.number(dir), names };
        if is_closed(tenant_epoch) {
            // The directory may be locked for as long as the removal takes.
            unawaited.push(lane, entries);
            return then();
        }
        let excess = unawaited.take_excess(lane, MOST_QUEUED, AWAITED_PER_CLOSE * count);
        let jobs = [entries].into_iter().chain(excess).chain([Invalidation::Then(Box::new(carry(then)))]);
        jobs.for_each(|job| awaited.push(lane, job));
    }
}
