//! How much a publication may evict from its own tenant's reserve, when no other key can be evicted.
//!
//! A quota and `--max-keys` must be met, so for those a put evicts as much as is lacking. Another program can make the disk
//! short by any amount, so for the disk a put evicts only as much as it adds.

use super::Evictor;
use crate::key::TenantNumber;
use crate::store::base::index::grants::GRANT_BLOCK_BYTES;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::space::quotas::limit::CapacityLimit;

/// How much one put may still evict from its own tenant's reserve (guaranteed space), to meet one capacity limit.
pub(super) struct OwnReserveEvictionBudget<'a> {
    evictor: &'a Evictor,
    tenant: TenantNumber,
    limit: CapacityLimit,
    /// The amount that may still be evicted, in the limit's unit.
    left: u64,
}

impl<'a> OwnReserveEvictionBudget<'a> {
    /// Computes the budget of a put that `adds` this much. `short` is by how much the limit is exceeded, including the put.
    pub(super) fn new(
        evictor: &'a Evictor,
        tenant: TenantNumber,
        limit: CapacityLimit,
        adds: Usage,
        short: u64,
    ) -> Self {
        let left = match limit {
            _ if limit.amount_in(adds) == 0 => 0,
            // Under these limits, ordinary eviction takes only the tenant's keys, even those in its guaranteed space.
            CapacityLimit::TenantQuota(_) | CapacityLimit::OwnerQuota(_) => 0,
            CapacityLimit::Quota | CapacityLimit::MaxKeys => u64::MAX,
            CapacityLimit::Inodes => adds.keys,
            CapacityLimit::DiskBytes => {
                // One more block allows for the growth of the store's own directories.
                let mut credits = evictor.swap_credits.lock();
                let needs = adds.bytes + GRANT_BLOCK_BYTES;
                // Bytes that earlier puts evicted in excess are forgotten once the disk lacks no more than this put needs.
                let credit = credits.remove(&tenant).filter(|_| short > needs).unwrap_or(0);
                credits.extend((credit > needs).then(|| (tenant, credit - needs)));
                needs.saturating_sub(credit)
            }
        };
        OwnReserveEvictionBudget { evictor, tenant, limit, left }
    }

    pub(super) fn has_budget_left(&self) -> bool {
        self.left > 0
    }

    /// Counts an evicted key of `bytes`. What it frees on the disk beyond the need is credited to the tenant's next puts.
    pub(super) fn note_evicted(&mut self, bytes: u64) {
        let freed = self.limit.amount_in(Usage { bytes, keys: 1 });
        if self.limit == CapacityLimit::DiskBytes && freed > self.left {
            *self.evictor.swap_credits.lock().entry(self.tenant).or_default() += freed - self.left;
        }
        self.left = self.left.saturating_sub(freed);
    }
}

impl Evictor {
    /// Forgets the bytes that a deleted tenant's puts evicted beyond their need, because a new tenant may get its number.
    pub(in crate::store) fn forget_tenant(&self, number: TenantNumber) {
        self.swap_credits.lock().remove(&number);
    }
}
