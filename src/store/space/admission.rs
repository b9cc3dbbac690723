//! Admits a put under the limits. A put that cannot fit beside the unevictable bytes evicts nothing, and one
//! that can fit waits for room that is about to come.

use super::Capacity;
use super::limit::{Level, Limit};
use super::relief::RoomFor;
use super::room::{End, Evictor};
use super::unevictable::{Obstacle, Put};
use crate::at_once::may_block;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::store::index::Index;
use crate::store::index::tenant_entry::Usage;

/// A quota in which eviction alone is not sure to make room.
#[derive(Debug, Clone, Copy)]
struct Misfit {
    level: Level,
    obstacle: Obstacle,
    missing_bytes: u64,
    used_bytes: u64,
}

impl Capacity<'_> {
    /// Evicts until every limit in `levels` is at or below its target, then calls `admit` while the index is
    /// still locked, so that no other writer takes the room.
    ///
    /// A put may pass a limit of the disk, and the keeper then evicts the rest. It may also pass the store's
    /// quota if it is within its reserve, and any limit that only retained keys keep from its target.
    pub(super) fn with_levels<T, const N: usize>(
        &self,
        mut levels: [Option<Level>; N],
        put: Put,
        adds: Usage,
        admit: impl FnOnce(&mut Index) -> T,
    ) -> Result<T> {
        let by = Evictor::Writer { tenant: put.tenant, replaces: put.replaces, adds };
        let mut pauses = 0..limits::PUBLICATION_PAUSES;
        loop {
            let mut index = self.index.lock();
            let misfits =
                levels.iter().flatten().filter_map(|level| self.misfit(&index, *level, put, adds.bytes));
            // A value that is too large for both quotas gets the store's error.
            let misfit = misfits.min_by_key(|it| {
                (it.obstacle, it.obstacle == Obstacle::Protected && it.level.limit != Limit::Quota)
            });
            let lacking = levels.into_iter().flatten().find(|level| level.lacking(&index) > 0);
            let Some(level) = misfit.map(|it| it.level).or(lacking) else { return Ok(admit(&mut index)) };
            drop(index);
            if self.is_sure_to_fail(level, misfit, put, adds) {
                return Err(self.no_room_under(level));
            }
            may_block("eviction")?;
            let (level, end) = match misfit.and_then(|misfit| self.pass_obstacle(misfit, put)) {
                Some(end) => (level, end),
                None => {
                    let level = lacking.unwrap_or(level);
                    (level, self.evict_to(self.unless_futile(level, RoomFor::Writing), by).end)
                }
            };
            if level.limit.is_of_disk() || end == End::MayPass {
                levels = levels.map(|other| other.filter(|other| other.limit != level.limit));
                self.wake_keeper();
            } else if end == End::RoomComes && pauses.next().is_some() {
                stall!("reserve.pause");
                std::thread::sleep(limits::PUBLICATION_PAUSE);
            } else if end != End::Enough {
                return Err(self.no_room_under(level));
            }
        }
    }

    /// The firmest obstacle that keeps a put of `bytes` out of a quota.
    fn misfit(&self, index: &Index, level: Level, put: Put, bytes: u64) -> Option<Misfit> {
        let limit = level.limit;
        if limit.counts_keys() || limit.is_of_disk() {
            return None;
        }
        let used_bytes = limit.used(index);
        let excess_bytes = used_bytes.saturating_add(bytes).saturating_sub(level.size);
        if excess_bytes == 0 || limit == Limit::Quota && self.can_evict_freely(index, put, excess_bytes) {
            return None;
        }
        let misfits = Obstacle::WEAKEST_FIRST.into_iter().map(|obstacle| Misfit {
            level,
            obstacle,
            used_bytes,
            missing_bytes: self.missing_bytes(index, level, put, bytes, obstacle),
        });
        let never_fits = misfits.clone().next_back().filter(|it| it.missing_bytes > 0);
        never_fits.or_else(|| misfits.take_while(|it| it.missing_bytes > 0).last())
    }

    /// The room that a put of `bytes` would still lack if only `obstacle` and the firmer ones were left.
    fn missing_bytes(&self, index: &Index, level: Level, put: Put, bytes: u64, obstacle: Obstacle) -> u64 {
        let unevictable = self.unevictable_bytes(index, level.limit, put, obstacle);
        let most = level.size.saturating_add(index.retained_of(level.limit));
        let missing = unevictable.saturating_add(bytes).saturating_sub(most);
        let reserve = index.tenants[put.tenant as usize].guaranteed_bytes();
        if missing > 0 && level.limit == Limit::Quota && reserve > 0 {
            let own = self.unevictable_bytes(index, Limit::TenantQuota(put.tenant), put, obstacle);
            if own.saturating_add(bytes) <= reserve {
                return 0;
            }
        }
        // Under a quota that is far exceeded, a put that will fit one day need only reach its own target.
        if obstacle == Obstacle::Protected {
            missing
        } else {
            missing.min(unevictable.saturating_sub(level.target))
        }
    }

    /// Returns whether neither eviction nor a wait could help. It blocks for nothing, so any close can ask it.
    fn is_sure_to_fail(&self, level: Level, misfit: Option<Misfit>, put: Put, adds: Usage) -> bool {
        match misfit {
            Some(Misfit { obstacle: Obstacle::Surplus, missing_bytes, used_bytes, .. }) => {
                self.choose_surplus(put, missing_bytes, used_bytes) == Err(End::Lacking)
                    && self.tenant_with_most_empty_directories(level.limit).is_none()
            }
            Some(misfit) => misfit.obstacle <= Obstacle::InUse,
            None => level.limit == Limit::MaxKeys && self.is_out_of_keys(level, put, adds),
        }
    }

    /// Deals with an obstacle that may give way. Returns `None` if the put may go on to evict.
    fn pass_obstacle(&self, misfit: Misfit, put: Put) -> Option<End> {
        let limit = misfit.level.limit;
        match misfit.obstacle {
            Obstacle::Passing => Some(End::RoomComes),
            Obstacle::Surplus => match self.choose_surplus(put, misfit.missing_bytes, misfit.used_bytes) {
                Err(End::Lacking) if self.reclaim_directories_for_room(limit) => Some(End::Enough),
                victims => victims.map(|victims| self.evict_chosen(victims)).err(),
            },
            _ if self.reclaim_directories_for_room(limit) => Some(End::Enough),
            // A client may use a directory at any moment, so no reserve is given up in order to empty one.
            Obstacle::Directories if self.index.lock().tenants[put.tenant as usize].reserve_bytes == 0 => {
                None
            }
            _ => Some(End::Lacking),
        }
    }

    fn no_room_under(&self, level: Level) -> Error {
        const BESIDE: &str = "beside the pinned, reserved and open data that cannot be evicted";
        let Some(number) = level.limit.tenant() else {
            return self.no_space(&format!("the value does not fit {BESIDE}"));
        };
        let tenant = self.index.lock().tenants[number as usize].home.tenant.clone();
        let why =
            format!("the value does not fit the quota of {} bytes of tenant {tenant}, {BESIDE}", level.size);
        Error::new(Kind::TenantQuota, why)
    }
}
