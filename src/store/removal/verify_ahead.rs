//! Proves the ownership of idle tenants' records in advance, so that their removal is accepted quickly
//! however many keys they have.

use std::fs::File;

use super::Removing;
use super::evidence::Evidence;
use super::ownership::{EpochDir, Visitor};
use crate::error::Result;
use crate::key::RecordKind;
use crate::os::{Dir, DirEntry};
use crate::store::index::home::TenantEpoch;

/// A visitor that only updates the evidence, and changes nothing on disk.
struct Learn<'a>(&'a Evidence);

impl Visitor for Learn<'_> {
    fn known(&self) -> Option<&Evidence> {
        Some(self.0)
    }

    fn record(&self, _: &Dir, _: &DirEntry, _: &File, _: RecordKind) -> Result<()> {
        Ok(())
    }

    fn stranger(&self, _: &Dir, _: &[u8], _: &str, _: &str) -> Result<()> {
        Ok(())
    }
}

impl Removing<'_> {
    /// Updates a tenant's evidence from the shards that have changed since they were last listed.
    pub(in crate::store) fn verify_ahead(&self, tenant_epoch: &TenantEpoch) {
        let walkers = self.walkers().at_most(1);
        let verify = |dir: &Dir| {
            let epoch = EpochDir {
                dir,
                tenant: &tenant_epoch.tenant,
                shards: tenant_epoch.shards,
                shown: tenant_epoch.tenant.as_str(),
            };
            epoch.walk(&walkers, &Learn(&tenant_epoch.known))
        };
        if let Err(e) = tenant_epoch.dir.with(verify) {
            log::debug!(
                "cannot check the records of tenant {} in advance; its next removal will: {e}",
                tenant_epoch.tenant
            );
        }
    }
}
