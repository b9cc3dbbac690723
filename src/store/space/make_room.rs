//! Makes room for a put, by the steps that `admission.rs` decides on.

use super::Capacity;
use super::admission::{Remedy, Reserve, Room, next_step};
use super::limit::{Level, Limit};
use super::relief::RoomFor;
use super::tally::Put;
use super::victims::{End, Evictor};
use crate::at_once::may_block;
use crate::config::limits;
use crate::error::{Error, Kind, Result};
use crate::store::index::Index;
use crate::store::index::tenant_entry::Usage;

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
            let rooms =
                Vec::from_iter(levels.iter().flatten().map(|it| self.room(&index, *it, put, adds.bytes)));
            let has_reserve = index.tenants[put.tenant as usize].reserve_bytes > 0;
            let Some((room, remedy)) = next_step(&rooms, adds.bytes, has_reserve) else {
                return Ok(admit(&mut index));
            };
            drop(index);
            if self.is_sure_to_fail(room, remedy, put, adds) {
                return Err(self.no_room_under(room.level));
            }
            may_block("eviction")?;
            let (level, end) = match self.clear_the_way(room, remedy, put) {
                Some(end) => (room.level, end),
                None => {
                    // What a tenant frees for its own quota counts for the store too, so that limit comes first.
                    let level = rooms.iter().find(|room| room.is_lacking()).unwrap_or(room).level;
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

    /// Gathers the facts about one limit for a put of `bytes`.
    fn room(&self, index: &Index, level: Level, put: Put, bytes: u64) -> Room {
        let limit = level.limit;
        let used = limit.used(index);
        let excess_bytes = used.saturating_add(bytes).saturating_sub(level.size);
        let may_be_blocked = match limit {
            Limit::Quota => excess_bytes > 0 && !self.can_evict_freely(index, put, excess_bytes),
            Limit::TenantQuota(_) => excess_bytes > 0,
            Limit::MaxKeys | Limit::DiskBytes | Limit::Inodes | Limit::OwnerQuota(_) => false,
        };
        let tally = |limit, size: u64| self.tally(index, limit, put, size.saturating_sub(bytes));
        let reserve_bytes = index.tenants[put.tenant as usize].guaranteed_bytes();
        let reserve = (may_be_blocked && limit == Limit::Quota && reserve_bytes > 0).then(|| Reserve {
            bytes: reserve_bytes,
            tally: tally(Limit::TenantQuota(put.tenant), reserve_bytes),
        });
        Room { level, used, tally: may_be_blocked.then(|| tally(limit, level.size)), reserve }
    }

    /// Returns whether a remedy cannot help. It blocks for nothing, so any close can ask it.
    fn is_sure_to_fail(&self, room: &Room, remedy: Remedy, put: Put, adds: Usage) -> bool {
        match remedy {
            Remedy::Evict => room.level.limit == Limit::MaxKeys && self.is_out_of_keys(room.level, put, adds),
            Remedy::TakeSurplus { bytes } => {
                self.choose_surplus(put, bytes, room.used) == Err(End::Lacking)
                    && self.tenant_with_most_empty_directories(room.level.limit).is_none()
            }
            Remedy::Wait | Remedy::ReclaimDirectories { .. } => false,
            Remedy::Refuse => true,
        }
    }

    /// Does what a remedy needs before an ordinary eviction. Returns `None` if the put may go on to that.
    fn clear_the_way(&self, room: &Room, remedy: Remedy, put: Put) -> Option<End> {
        let reclaim = || self.reclaim_directories_for_room(room.level.limit);
        match remedy {
            Remedy::TakeSurplus { bytes } => match self.choose_surplus(put, bytes, room.used) {
                Err(End::Lacking) if reclaim() => Some(End::Enough),
                victims => victims.map(|victims| self.evict_surplus(victims)).err(),
            },
            Remedy::Wait => Some(End::RoomComes),
            Remedy::ReclaimDirectories { .. } if reclaim() => Some(End::Enough),
            Remedy::ReclaimDirectories { may_evict: true } | Remedy::Evict => None,
            Remedy::ReclaimDirectories { may_evict: false } | Remedy::Refuse => Some(End::Lacking),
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
