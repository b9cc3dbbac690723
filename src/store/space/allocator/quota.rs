//! Reserves room for a publication within every limit. `quotas/reservation.rs` has the reservation itself.
//!
//! INVARIANT: a publication never takes used plus reserved bytes past its tenant's quota. It passes the store's quota only
//! if it fits its tenant's guaranteed space and nothing can be evicted, or if only timed pins are in its way. An overwrite
//! reserves its whole size while the old value still counts. If usage is above a lowered quota, a publication frees only
//! twice what it adds, and background eviction frees the rest. Nothing is evicted for a quota until the new value is
//! closed, except in a tenant that never evicts (`hard_quota.rs`).

use super::SpaceAllocator;
use crate::config::limits;
use crate::error::Result;
use crate::store::base::disk::free_space::{free_bytes_kept_by_eviction, free_bytes_to_keep_for_growth};
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::index::NodeId;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::space::meter::tally::PutNeedingSpace;
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal};
use crate::store::space::quotas::reservation::{Reservation, SpaceRequest};

impl SpaceAllocator {
    /// Reserves room for a publication that will replace `old`, and evicts as needed. Fails without evicting if the value
    /// cannot fit.
    pub(in crate::store) fn reserve(
        &self,
        tenant_epoch: &TenantEpoch,
        needs: SpaceRequest,
        old: Option<NodeId>,
    ) -> Result<Reservation<'_>> {
        let adds = Usage { bytes: needs.bytes, keys: u64::from(needs.key && old.is_none()) };
        // An empty value takes no block, and may even free the blocks of the value that it replaces. So there is no need
        // to check the disk's free space for it.
        let space = if adds.bytes > 0 { Some(self.quotas.sample_disk(0)?) } else { None };
        if needs.is_content && space.is_some_and(|space| space.available_bytes < limits::FULL_DISK_BYTES) {
            // A passthrough write may have failed with ENOSPC unseen by the daemon, and the writer may have closed
            // anyway.
            self.quotas.wake_background_eviction();
            return Err(
                self.no_disk_space_error("the store's filesystem is full, so the value may be incomplete")
            );
        }
        // An empty key can grow in place, which no reservation covers.
        let grows = adds != Usage::default();
        if grows {
            self.meter.refuse_if_open_files_exceed_quota(tenant_epoch.number)?;
        }
        if adds.bytes > 0 {
            self.meter.refuse_if_deleted_files_fill_space(tenant_epoch.number)?;
        }
        let index = self.base.index.lock();
        let with_room = |level: EvictionGoal| {
            let amount = level.limit.amount_in(adds);
            let room = match level.limit {
                // This value is already on the disk, so make room for the next value instead, assuming the same size. Half
                // of the space that eviction keeps free counts as room for that next value.
                CapacityLimit::DiskBytes => space.map_or(0, |space| {
                    free_bytes_to_keep_for_growth(&space, amount)
                        .saturating_sub(free_bytes_kept_by_eviction(&space) / 2)
                }),
                // The measurement of the disk above has already counted the inode of the staged file.
                CapacityLimit::Inodes if space.is_some() => 0,
                _ => amount,
            };
            (amount > 0).then(|| level.with_target_leaving_free(&index, room, amount.saturating_mul(2)))
        };
        let levels = self.quotas.eviction_goals_for_tenant(&index, tenant_epoch.number).map(with_room);
        drop(index);
        let put = PutNeedingSpace { tenant: tenant_epoch.number, replaces: old };
        let reservation = self.evict_until_put_fits_then_admit(levels, put, adds, |index| {
            Reservation::new(&self.base.index, index, tenant_epoch.number, adds)
        })?;
        // This comes last, so that it evicts nothing for a value that cannot fit, and sees the open keys just evicted.
        if grows {
            self.evictor.evict_for_deleted_open_files(put, adds.bytes)?;
        }
        Ok(reservation)
    }
}
