//! Proves the ownership of idle tenants' records in advance, so that their removal is accepted quickly
//! however many keys they have.

use super::Remover;
use super::ownership::{EpochDir, Visitor};
use crate::os::Dir;
use crate::store::base::epoch::evidence::OwnershipChecksums;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;

/// A visitor that only updates the checksums over a tenant's proven records, and changes nothing on disk.
struct OwnershipChecksumUpdater<'a>(&'a OwnershipChecksums);

impl Visitor for OwnershipChecksumUpdater<'_> {
    fn known(&self) -> Option<&OwnershipChecksums> {
        Some(self.0)
    }
}

impl Remover {
    /// Updates the checksums over a tenant's proven records, from the shards that have changed since they were last listed.
    pub(in crate::store) fn refresh_ownership_checksums(&self, tenant_epoch: &TenantEpoch) {
        let walkers = self.parallel_walk_settings().with_max_threads(1);
        let verify = |dir: &Dir| {
            EpochDir::of(tenant_epoch, dir).walk(&walkers, &OwnershipChecksumUpdater(&tenant_epoch.known))
        };
        if let Err(e) = tenant_epoch.dir.with(verify) {
            log::debug!(
                "cannot check the records of tenant {} in advance; its next removal will: {e}",
                tenant_epoch.tenant
            );
        }
    }
}
