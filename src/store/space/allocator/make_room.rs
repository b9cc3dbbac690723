//! Makes room for a put, by the steps that `evictor/admission.rs` decides on.

use super::SpaceAllocator;
use super::queued::PutQueueEntry;
use crate::at_once::require_blocking_allowed;
use crate::error::{Error, Kind, Result};
use crate::store::base::index::Index;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::base::index::waiting::PutQueuePosition;
use crate::store::space::evictor::admission::{
    EvictionOutcome, FullLimitRemedy, LimitStateForPut, PutStepAfterEviction, WriterReserveState,
    first_eviction_goal, next_limit_and_remedy, put_step_after_eviction,
};
use crate::store::space::evictor::relief::DiskEvictionPurpose;
use crate::store::space::evictor::victims::EvictionRequester;
use crate::store::space::meter::tally::{PutNeedingSpace, UnevictableBytesTally};
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal};

impl SpaceAllocator {
    /// Evicts until every limit in `levels` has room for the put, then calls `admit` while the index is still
    /// locked, so that no other writer takes the room.
    pub(super) fn evict_until_put_fits_then_admit<T, const N: usize>(
        &self,
        mut levels: [Option<EvictionGoal>; N],
        put: PutNeedingSpace,
        adds: Usage,
        admit: impl FnOnce(&mut Index) -> T,
    ) -> Result<T> {
        let mut queued = PutQueueEntry::not_yet_queued(&self.base.index, put, adds);
        loop {
            let mut index = self.base.index.lock();
            let state_under = |level: &EvictionGoal| {
                self.limit_state_for_put(&index, *level, put, adds, queued.queue_position())
            };
            let states = Vec::from_iter(levels.iter().flatten().map(state_under));
            let has_reserve = index.tenant(put.tenant).reserve_bytes > 0;
            let Some((state, remedy)) = next_limit_and_remedy(&states, adds.bytes, has_reserve) else {
                queued.leave_queue_as_admitted(&mut index);
                return Ok(admit(&mut index));
            };
            queued.record_shortfall_in_queue(&mut index, &states);
            drop(index);
            if self.is_put_sure_to_fail(state, remedy, put, adds) {
                return Err(self.value_does_not_fit_error(state.level, put, adds));
            }
            require_blocking_allowed("eviction")?;
            let place = queued.join(&states);
            let (level, end) = match self.prepare_eviction(state, remedy, put, place) {
                Some(end) => (state.level, end),
                None => {
                    let level = first_eviction_goal(&states, state);
                    let by =
                        EvictionRequester::Writer { tenant: put.tenant, replaces: put.replaces, adds, place };
                    (
                        level,
                        self.evictor
                            .evict_to_goal(
                                self.evictor.cap_goal_to_useful_eviction(level, DiskEvictionPurpose::Writing),
                                by,
                            )
                            .end,
                    )
                }
            };
            match put_step_after_eviction(level.limit, end) {
                PutStepAfterEviction::LookAgain => {}
                PutStepAfterEviction::Pass => {
                    levels = levels.map(|other| other.filter(|other| other.limit != level.limit));
                    self.quotas.wake_background_eviction();
                }
                PutStepAfterEviction::Sleep if queued.wait_for_free_space(level.limit, &states) => {}
                PutStepAfterEviction::Refuse if queued.yield_to_later_overwrite(level.limit) => {}
                PutStepAfterEviction::Sleep | PutStepAfterEviction::Refuse => {
                    return Err(self.value_does_not_fit_error(level, put, adds));
                }
            }
        }
    }

    /// Fails if no eviction could make room for a value of `bytes` within the quotas. It neither evicts nor blocks.
    pub(in crate::store) fn require_put_could_fit(&self, put: PutNeedingSpace, bytes: u64) -> Result<()> {
        let adds = Usage { bytes, keys: 0 };
        let index = self.base.index.lock();
        let states = [CapacityLimit::TenantQuota(put.tenant), CapacityLimit::Quota].map(|limit| {
            let level = self.quotas.eviction_goal_of(&index, limit);
            let level = level.with_target_leaving_free(&index, bytes, bytes.saturating_mul(2));
            self.limit_state_for_put(&index, level, put, adds, PutQueuePosition::LAST)
        });
        let has_reserve = index.tenant(put.tenant).reserve_bytes > 0;
        drop(index);
        match next_limit_and_remedy(&states, bytes, has_reserve) {
            Some((state, remedy)) if self.is_put_sure_to_fail(state, remedy, put, adds) => {
                Err(self.value_does_not_fit_error(state.level, put, adds))
            }
            _ => Ok(()),
        }
    }

    /// Gathers the facts about one limit for the put at `place`.
    fn limit_state_for_put(
        &self,
        index: &Index,
        level: EvictionGoal,
        put: PutNeedingSpace,
        adds: Usage,
        place: PutQueuePosition,
    ) -> LimitStateForPut {
        let limit = level.limit;
        let used = limit.used(index);
        let standing = limit.free_space_split_for_put(index, place, used);
        let bytes = adds.bytes.saturating_add(standing.ahead);
        let excess_bytes = used.saturating_add(bytes).saturating_sub(level.size);
        let may_be_blocked = match limit {
            CapacityLimit::Quota => {
                excess_bytes > 0 && !self.meter.can_evict_freely(index, put, excess_bytes)
            }
            CapacityLimit::TenantQuota(_) => excess_bytes > 0,
            CapacityLimit::MaxKeys
            | CapacityLimit::DiskBytes
            | CapacityLimit::Inodes
            | CapacityLimit::OwnerQuota(_) => false,
        };
        let tally = |limit, size: u64| {
            self.meter.tally_unevictable_bytes(index, limit, put, size.saturating_sub(bytes))
        };
        let reserve_bytes = index.tenant(put.tenant).guaranteed_bytes();
        let reserve = (may_be_blocked && limit == CapacityLimit::Quota && reserve_bytes > 0).then(|| {
            WriterReserveState {
                bytes: reserve_bytes,
                tally: tally(CapacityLimit::TenantQuota(put.tenant), reserve_bytes),
            }
        });
        let tally = may_be_blocked.then(|| tally(limit, level.size));
        LimitStateForPut { level, used, adds: limit.amount_in(adds), standing, tally, reserve }
    }

    /// Returns whether a put must fail whatever `remedy` frees. It never blocks, so a close may call it on any thread.
    fn is_put_sure_to_fail(
        &self,
        state: &LimitStateForPut,
        remedy: FullLimitRemedy,
        put: PutNeedingSpace,
        adds: Usage,
    ) -> bool {
        match remedy {
            FullLimitRemedy::Evict => {
                state.level.limit == CapacityLimit::MaxKeys
                    && self.evictor.must_fail_for_max_keys(state.level, put, adds)
            }
            FullLimitRemedy::TakeSurplus { bytes } => {
                self.evictor.choose_victims_above_reserves(put, bytes, state.used)
                    == Err(EvictionOutcome::Lacking)
                    && self.evictor.tenant_with_most_empty_directories(state.level.limit).is_none()
            }
            FullLimitRemedy::Wait | FullLimitRemedy::ReclaimDirectories { .. } => false,
            FullLimitRemedy::Refuse => true,
        }
    }

    /// Tries the ways to free space that `remedy` puts before ordinary eviction. `None` means that eviction must follow.
    fn prepare_eviction(
        &self,
        state: &LimitStateForPut,
        remedy: FullLimitRemedy,
        put: PutNeedingSpace,
        place: PutQueuePosition,
    ) -> Option<EvictionOutcome> {
        let reclaim = || self.evictor.reclaim_directories_for_space(state.level.limit);
        match remedy {
            FullLimitRemedy::TakeSurplus { bytes } => {
                match self.evictor.choose_victims_above_reserves(put, bytes, state.used) {
                    Err(EvictionOutcome::Lacking) if reclaim() => Some(EvictionOutcome::Enough),
                    victims => victims
                        .map(|victims| self.evictor.evict_chosen_keys_above_reserves(victims, place))
                        .err(),
                }
            }
            FullLimitRemedy::Wait => Some(EvictionOutcome::RoomComes),
            FullLimitRemedy::ReclaimDirectories { .. } if reclaim() => Some(EvictionOutcome::Enough),
            FullLimitRemedy::ReclaimDirectories { may_evict: true } | FullLimitRemedy::Evict => None,
            FullLimitRemedy::ReclaimDirectories { may_evict: false } | FullLimitRemedy::Refuse => {
                Some(EvictionOutcome::Lacking)
            }
        }
    }

    fn value_does_not_fit_error(&self, level: EvictionGoal, put: PutNeedingSpace, adds: Usage) -> Error {
        const UNEVICTABLE_DATA_MESSAGE_PART: &str =
            "beside the pinned, reserved and open data that cannot be evicted";
        let Some(number) = level.limit.tenant() else {
            let error = self
                .quotas
                .no_space_error(&format!("the value does not fit {UNEVICTABLE_DATA_MESSAGE_PART}"));
            if level.limit != CapacityLimit::Quota {
                return error;
            }
            let kept =
                UnevictableBytesTally::from_totals(&self.base.index.lock(), level.limit, Some(put.tenant));
            return error.for_lack_of(kept.shortage(adds.bytes, level.size));
        };
        let tenant = self.base.index.lock().tenant(number).tenant_epoch.tenant.clone();
        let why = format!(
            "the value does not fit the quota of {} bytes of tenant {tenant}, {UNEVICTABLE_DATA_MESSAGE_PART}",
            level.size
        );
        Error::new(Kind::TenantQuota, why)
    }
}
