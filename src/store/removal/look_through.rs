//! A look through the shards of tenants that have come to rest, so that a removal of theirs has nothing left to look at, however
//! many keys they have.

use std::fs::File;
use std::sync::Arc;

use super::evidence::Evidence;
use super::ownership::{EpochDir, Visitor};
use crate::config::limits;
use crate::error::Result;
use crate::key::RecordKind;
use crate::os::{self, Dir, DirEntry};
use crate::scope::Scope;
use crate::store::Store;
use crate::store::index::home::TenantEpoch;

/// Learns what is the tenant's, and leaves everything as it is.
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

impl Store {
    /// Has a thread of its own look through the tenants that are due, now and then.
    pub(in crate::store) fn look_through_when_due(self: &Arc<Self>) {
        self.removing.look_through.start_if_due(limits::LOOK_THROUGH_INTERVAL, || {
            let mut due = self.homes_in(&Scope::Global);
            due.retain(|home| home.known.is_to_be_looked_through());
            let store = (!due.is_empty()).then(|| Arc::clone(self))?;
            Some(move || {
                os::process::stand_back(limits::LOOK_NICE);
                due.iter().for_each(|home| store.look_through(home));
            })
        });
    }

    /// Learns what is in a tenant's shards that were changed since they were listed.
    pub(in crate::store) fn look_through(&self, home: &TenantEpoch) {
        let walkers = self.walkers().at_most(1);
        let look = |dir: &Dir| {
            let epoch =
                EpochDir { dir, tenant: &home.tenant, shards: home.shards, shown: home.tenant.as_str() };
            epoch.walk(&walkers, &Learn(&home.known))
        };
        if let Err(e) = home.dir.with(look) {
            log::debug!(
                "cannot check the records of tenant {} in advance; its next removal will: {e}",
                home.tenant
            );
        }
    }

    /// Waits until nobody looks.
    pub(in crate::store) fn settle_look(&self) {
        self.removing.look_through.settle();
    }
}
