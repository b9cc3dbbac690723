//! Makes room for a put, by the steps that `eviction/admission.rs` decides on.

use super::Capacity;
use super::queued::Queued;
use crate::at_once::may_block;
use crate::error::{Error, Kind, Result};
use crate::store::eviction::admission::{
    AfterEviction, EvictionEnd, LimitState, Remedy, Reserve, after_eviction, level_to_evict_for, next_step,
};
use crate::store::eviction::relief::RoomFor;
use crate::store::eviction::victims::Evictor;
use crate::store::index::Index;
use crate::store::index::tenant_entry::Usage;
use crate::store::index::waiting::Place;
use crate::store::metering::tally::Put;
use crate::store::quotas::limit::{Level, Limit};

impl Capacity {
    /// Evicts until every limit in `levels` has room for the put, then calls `admit` while the index is still
    /// locked, so that no other writer takes the room.
    pub(super) fn with_levels<T, const N: usize>(
        &self,
        mut levels: [Option<Level>; N],
        put: Put,
        adds: Usage,
        admit: impl FnOnce(&mut Index) -> T,
    ) -> Result<T> {
        let mut queued = Queued::outside(&self.index, put, adds);
        loop {
            let mut index = self.index.lock();
            let room_under = |level: &Level| self.room(&index, *level, put, adds, queued.place());
            let rooms = Vec::from_iter(levels.iter().flatten().map(room_under));
            let has_reserve = index.tenants[put.tenant as usize].reserve_bytes > 0;
            let Some((room, remedy)) = next_step(&rooms, adds.bytes, has_reserve) else {
                queued.admit(&mut index);
                return Ok(admit(&mut index));
            };
            queued.note_look(&mut index, &rooms);
            drop(index);
            if self.is_sure_to_fail(room, remedy, put, adds) {
                return Err(self.no_room_under(room.level));
            }
            may_block("eviction")?;
            let place = queued.join(&rooms);
            let (level, end) = match self.prepare_eviction(room, remedy, put, place) {
                Some(end) => (room.level, end),
                None => {
                    let level = level_to_evict_for(&rooms, room);
                    let by = Evictor::Writer { tenant: put.tenant, replaces: put.replaces, adds, place };
                    (
                        level,
                        self.evicting.evict_to(self.evicting.unless_futile(level, RoomFor::Writing), by).end,
                    )
                }
            };
            match after_eviction(level.limit, end) {
                AfterEviction::LookAgain => {}
                AfterEviction::Pass => {
                    levels = levels.map(|other| other.filter(|other| other.limit != level.limit));
                    self.quotas.wake_keeper();
                }
                AfterEviction::Sleep if queued.sleep(level.limit, &rooms) => {}
                AfterEviction::Refuse if queued.steps_back(level.limit) => {}
                AfterEviction::Sleep | AfterEviction::Refuse => return Err(self.no_room_under(level)),
            }
        }
    }

    /// Gathers the facts about one limit for the put at `place`.
    fn room(&self, index: &Index, level: Level, put: Put, adds: Usage, place: Place) -> LimitState {
        let limit = level.limit;
        let used = limit.used(index);
        let standing = limit.standing(index, place, used);
        let bytes = adds.bytes.saturating_add(standing.ahead);
        let excess_bytes = used.saturating_add(bytes).saturating_sub(level.size);
        let may_be_blocked = match limit {
            Limit::Quota => excess_bytes > 0 && !self.meter.can_evict_freely(index, put, excess_bytes),
            Limit::TenantQuota(_) => excess_bytes > 0,
            Limit::MaxKeys | Limit::DiskBytes | Limit::Inodes | Limit::OwnerQuota(_) => false,
        };
        let tally = |limit, size: u64| self.meter.tally(index, limit, put, size.saturating_sub(bytes));
        let reserve_bytes = index.tenants[put.tenant as usize].guaranteed_bytes();
        let reserve = (may_be_blocked && limit == Limit::Quota && reserve_bytes > 0).then(|| Reserve {
            bytes: reserve_bytes,
            tally: tally(Limit::TenantQuota(put.tenant), reserve_bytes),
        });
        let tally = may_be_blocked.then(|| tally(limit, level.size));
        LimitState { level, used, adds: limit.amount_in(adds), standing, tally, reserve }
    }

    /// Returns whether a remedy cannot help. The check never blocks, so a close may run it on any thread.
    fn is_sure_to_fail(&self, room: &LimitState, remedy: Remedy, put: Put, adds: Usage) -> bool {
        match remedy {
            Remedy::Evict => {
                room.level.limit == Limit::MaxKeys && self.evicting.is_out_of_keys(room.level, put, adds)
            }
            Remedy::TakeSurplus { bytes } => {
                self.evicting.choose_surplus(put, bytes, room.used) == Err(EvictionEnd::Lacking)
                    && self.evicting.tenant_with_most_empty_directories(room.level.limit).is_none()
            }
            Remedy::Wait | Remedy::ReclaimDirectories { .. } => false,
            Remedy::Refuse => true,
        }
    }

    /// Carries out the part of a remedy that precedes an ordinary eviction. Returns `None` if that eviction should follow.
    fn prepare_eviction(
        &self,
        room: &LimitState,
        remedy: Remedy,
        put: Put,
        place: Place,
    ) -> Option<EvictionEnd> {
        let reclaim = || self.evicting.reclaim_directories_for_room(room.level.limit);
        match remedy {
            Remedy::TakeSurplus { bytes } => match self.evicting.choose_surplus(put, bytes, room.used) {
                Err(EvictionEnd::Lacking) if reclaim() => Some(EvictionEnd::Enough),
                victims => victims.map(|victims| self.evicting.evict_surplus(victims, place)).err(),
            },
            Remedy::Wait => Some(EvictionEnd::RoomComes),
            Remedy::ReclaimDirectories { .. } if reclaim() => Some(EvictionEnd::Enough),
            Remedy::ReclaimDirectories { may_evict: true } | Remedy::Evict => None,
            Remedy::ReclaimDirectories { may_evict: false } | Remedy::Refuse => Some(EvictionEnd::Lacking),
        }
    }

    fn no_room_under(&self, level: Level) -> Error {
        const BESIDE: &str = "beside the pinned, reserved and open data that cannot be evicted";
        let Some(number) = level.limit.tenant() else {
            return self.quotas.no_space(&format!("the value does not fit {BESIDE}"));
        };
        let tenant = self.index.lock().tenants[number as usize].home.tenant.clone();
        let why =
            format!("the value does not fit the quota of {} bytes of tenant {tenant}, {BESIDE}", level.size);
        Error::new(Kind::TenantQuota, why)
    }
}
