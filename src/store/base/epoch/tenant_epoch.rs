//! A tenant's directories and state under one epoch.

use std::collections::HashSet;
use std::sync::Arc;

use super::evidence::OwnershipChecksums;
use super::fence::Fence;
use super::relocation::Relocation;
use crate::format::layout::Shards;
use crate::format::record::Record;
use crate::key::TenantNumber;
use crate::key::{Epoch, Key, RecordKind, Tenant};
use crate::os::{Below, Dir};
use crate::store::counters::Counters;
use crate::sync::Mutex;

/// A tenant's directories and state under one epoch. A removal creates a new `TenantEpoch`, which makes the old one
/// stale.
#[derive(Debug)]
pub struct TenantEpoch {
    /// The tenant's name.
    pub tenant: Tenant,
    /// The tenant's position in `Index::tenants`.
    pub number: TenantNumber,
    /// The tenant's epoch that this describes. It is the name of the directory `dir`.
    pub epoch: Epoch,
    /// The tenant's directory in the store, `data/t/<tenant>`.
    pub top: Below,
    /// The directory of this epoch, which holds the shards: `data/t/<tenant>/<epoch>`.
    pub dir: Below,
    /// How records are spread over the shards of `dir`.
    pub shards: Shards,
    /// The gate for the tenant's mutations, shared by all its epochs.
    pub fence: Arc<Fence>,
    /// Shards whose directories are known to be durable.
    pub durable_shards: Mutex<HashSet<u16>>,
    /// The tenant's counters, shared by all its epochs.
    pub counters: Arc<Counters>,
    /// Checksums over the records in `dir` that are proven to be the tenant's, so that a removal need not open them.
    pub known: Arc<OwnershipChecksums>,
    /// The records that a directory rename has yet to move to their new keys.
    pub relocation: Relocation,
}

impl TenantEpoch {
    /// Describes a tenant's epoch below `tenants`, the directory `data/t`. Creates nothing on disk.
    pub(in crate::store) fn new(
        tenants: &Arc<Dir>,
        tenant: Tenant,
        number: TenantNumber,
        epoch: Epoch,
        shards: Shards,
        fence: Arc<Fence>,
    ) -> TenantEpoch {
        TenantEpoch::in_tenant_dir(
            Below::new(tenants, tenant.to_string()),
            tenant,
            number,
            epoch,
            shards,
            fence,
        )
    }

    /// Describes an epoch in the tenant's directory `top`.
    fn in_tenant_dir(
        top: Below,
        tenant: Tenant,
        number: TenantNumber,
        epoch: Epoch,
        shards: Shards,
        fence: Arc<Fence>,
    ) -> Self {
        TenantEpoch {
            tenant,
            number,
            epoch,
            dir: top.below(&epoch.to_string()),
            top,
            shards,
            fence,
            durable_shards: Mutex::default(),
            counters: Arc::default(),
            known: Arc::new(OwnershipChecksums::new(shards)),
            relocation: Relocation::default(),
        }
    }

    /// Returns the tenant and the epoch, for use as a map key.
    pub(in crate::store) fn tenant_and_epoch(&self) -> (Tenant, Epoch) {
        (self.tenant.clone(), self.epoch)
    }

    /// Returns the tenant's state for a later `epoch`, with the same fence and counters.
    pub(in crate::store) fn for_later_epoch(&self, epoch: Epoch) -> TenantEpoch {
        let top = self.top.clone();
        let fence = Arc::clone(&self.fence);
        let next =
            TenantEpoch::in_tenant_dir(top, self.tenant.clone(), self.number, epoch, self.shards, fence);
        TenantEpoch { counters: Arc::clone(&self.counters), ..next }
    }

    /// Returns fresh state for the same epoch, with another fence.
    #[cfg(test)]
    pub(in crate::store) fn with_fence(&self, fence: Arc<Fence>) -> TenantEpoch {
        TenantEpoch { fence, ..self.for_later_epoch(self.epoch) }
    }

    /// Returns the metadata to store in the extended attribute of a new record of this epoch: an empty, unpinned value.
    pub(in crate::store) fn new_record_metadata(&self, kind: RecordKind, key: Key) -> Record {
        Record {
            kind,
            editing: false,
            pinned: false,
            synced: false,
            epoch: self.epoch,
            payload_bytes: 0,
            checksum: None,
            tenant: self.tenant.clone(),
            key,
            origin: None,
        }
    }
}
