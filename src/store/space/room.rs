//! Decides what is evicted, for every limit: in the background between the watermarks, or for a writer that lacks room.
//!
//! Victims come first from tenants that have more than their share of the exceeded limit. Next, the eviction policy
//! chooses among all keys that no reserve protects. If a publication still lacks room, it takes the place of keys in its
//! own tenant's reserve, and last of all empty directories are removed.
//!
//! # Eviction (docs/reference/capacity.md)
//!
//! If a close lacks room because other values are being closed at the same moment, it first waits for them,
//! for about two seconds at most.
//!
//! The daemon tells the kernel of an eviction in the background. So stat(2) can still find an evicted key for
//! a moment, but the key can no longer be opened.
//!
//! If fencefs cannot delete a key's file, the key still counts as used space, and fencefs tries again later.
//! A close that needs room fails after it has met 64 such keys.
//!
//! If a write could fit only by evicting pinned keys or another tenant's reserve, the write fails with
//! ENOSPC.
//!
//! # Reserves (docs/reference/capacity.md)
//!
//! If the other tenants have filled the store with keys that cannot be evicted, fencefs still accepts a write
//! within a [reserve](../capacity.md#reserves), and the store then holds more than its quota.
//!
//! - If the disk has less room than `--size`, a tenant without a quota can fill the disk with values that it
//!   keeps open. A write within another tenant's reserve then has to evict keys of that same reserve.
//! - A reserve is measured in bytes, so it does not protect an unlimited number of empty keys. Empty keys
//!   beyond the tenant's share of keys can be evicted. That share follows the tenant's quota: a tenth of the
//!   store's quota gives a tenth of `--max-keys`, or of the inodes. The share is at least 64 keys, or a
//!   quarter of that limit if that is less.
//! - If a tenant's reserve equals its quota, background eviction never makes room in that tenant in advance.
//!   Once the tenant is full, each of its writes waits until fencefs has evicted keys for that write.

use std::time::Instant;

use super::Capacity;
use super::limit::{Level, Limit, percent};
use super::relief::RoomFor;
use super::swap::Swap;
use super::unevictable::Put;
use crate::at_once::{blocks, may_block};
use crate::config::limits;
use crate::store::counters::Reason;
use crate::store::disk::free_space::room_to_grow;
use crate::store::index::tenant_entry::{TenantEntry, Usage};
use crate::store::index::victims::{Exclusions, Search};
use crate::store::index::{Index, NodeId};

/// Under a limit on the number of keys, a tenant's share of empty keys is at least this many (or a quarter of the limit,
/// if less), so that a tiny tenant has room for its lock files.
const LEAST_SHARE_OF_KEYS: u64 = 64;

/// The most victims that a put chooses before it evicts the first.
const CHOSEN_AT_ONCE: usize = 256;

/// On whose behalf an eviction runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum Evictor {
    Keeper,
    /// The control file's `evict`.
    Command,
    /// A client's operation in this tenant, which waits for the room. The value that it `replaces` is not evicted.
    Writer {
        tenant: u32,
        replaces: Option<NodeId>,
        /// What the operation publishes once it has the room. Only that can replace keys of the tenant's reserve: a put
        /// that is still being written may yet fail.
        adds: Usage,
    },
}

impl Evictor {
    /// An operation of this tenant that publishes nothing yet.
    pub(in crate::store) fn writer(tenant: u32, replaces: Option<NodeId>) -> Evictor {
        Evictor::Writer { tenant, replaces, adds: Usage::default() }
    }

    pub(super) fn tenant(self) -> Option<u32> {
        if let Evictor::Writer { tenant, .. } = self { Some(tenant) } else { None }
    }
}

/// The result of [`Capacity::evict_to`].
pub(super) struct Evicted {
    pub(super) keys: u64,
    pub(super) end: End,
}

/// How an eviction has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// Usage is down to the target.
    Enough,
    /// Keys that cannot be evicted hold the limit, and the writer may pass it: it is within its reserve, or those keys are retained.
    MayPass,
    /// Values that are being published or released have the room, and can be evicted in a moment.
    RoomComes,
    Lacking,
}

impl Capacity<'_> {
    /// One round of the keeper: brings each limit that is above its high watermark down to the low one.
    pub(in crate::store) fn keep(&self) {
        let mut index = self.index.lock();
        index.drop_removed_tenants();
        let with_quota = index.tenants.iter().filter(|t| t.live && t.quota_bytes.is_some());
        let mut tenants: Vec<_> = with_quota.map(|t| Limit::TenantQuota(t.home.number)).collect();
        let exists = |number| index.tenants.get(number as usize).is_some_and(|tenant| tenant.live);
        let with_owner_quota = self.state.learned_sizes.keep_current(Instant::now(), exists);
        tenants.extend(with_owner_quota.into_iter().map(Limit::OwnerQuota));
        drop(index);
        for limit in tenants.into_iter().chain([Limit::Quota, Limit::MaxKeys]) {
            self.keep_within(limit, 0);
        }
        let stored = Limit::DiskBytes.stored(&self.index.lock());
        if let Ok(space) = self.sample_disk(stored - percent(stored, self.settings.quota.high_percent)) {
            // Measure the values being written again. The last sample may include values that have since been published,
            // and those need no room to grow.
            let written = if self.writes.staged_bytes() > 0 { self.written_bytes() } else { 0 };
            self.keep_within(Limit::DiskBytes, room_to_grow(&space, written));
            self.keep_within(Limit::Inodes, 0);
        }
        self.disk.spare().refill();
    }

    /// If a limit's use is above the high watermark, evicts down to the low one. The limit is first reduced by `ahead`,
    /// which stays free for values that are still growing.
    fn keep_within(&self, limit: Limit, ahead: u64) {
        let index = self.index.lock();
        let size = self.level(&index, limit).size.saturating_sub(ahead);
        let level = Level { limit, size, target: percent(size, self.settings.quota.low_percent) };
        let is_high = limit.stored(&index) > self.high_watermark(&index, level);
        drop(index);
        if is_high {
            self.evict_to(self.unless_futile(level, RoomFor::Writing), Evictor::Keeper);
        }
    }

    /// Evicts until `percent` of the quota is used. Returns the number of keys evicted.
    pub(in crate::store) fn evict_to_percent(&self, to_percent: u8) -> u64 {
        self.evict_down_to(percent(self.quota_bytes(), to_percent))
    }

    /// Evicts until at most `bytes` are used. Returns the number of keys evicted.
    pub(in crate::store) fn evict_down_to(&self, bytes: u64) -> u64 {
        let level = Level { limit: Limit::Quota, size: self.quota_bytes(), target: bytes };
        self.evict_to(level, Evictor::Command).keys
    }

    /// Evicts up to `count` keys, choosing only keys whose deletion frees an inode on the store's disk. Returns the
    /// number evicted.
    pub(in crate::store) fn evict_keys(&self, count: usize, by: Evictor) -> u64 {
        let index = self.index.lock();
        let target = Limit::Inodes.used(&index).saturating_sub(count as u64);
        let level = Level { target, ..self.level(&index, Limit::Inodes) };
        drop(index);
        self.evict_to(self.unless_futile(level, RoomFor::Writing), by).keys
    }

    /// Evicts until the limit's use is down to `level.target`, or nothing more can be evicted.
    pub(super) fn evict_to(&self, level: Level, by: Evictor) -> Evicted {
        blocks("eviction");
        let reason = if by == Evictor::Command { Reason::Command } else { level.limit.reason() };
        let _batch = self.records.batch_evictions();
        let mut payers = self.over_their_share(&self.index.lock(), level);
        let (mut stuck, mut keys) = (Vec::new(), 0);
        // A value that is published meanwhile adds to the use, but its blocks were already missing from the free space.
        // So for the disk, free no more than is lacking now.
        let mut most_bytes = (level.limit == Limit::DiskBytes).then(|| level.lacking(&self.index.lock()));
        let mut swap = None;
        while stuck.len() < limits::STUCK_VICTIMS {
            let mut index = self.index.lock();
            if level.lacking(&index) == 0 || most_bytes == Some(0) {
                return Evicted { keys, end: End::Enough };
            }
            let mut search = self.next_victim(&mut index, level, by, &mut payers, &stuck);
            let mut from_reserve = None;
            if let (Search::Nothing, Evictor::Writer { tenant, replaces, adds }) = (search, by) {
                let spares_reserve = match level.limit {
                    Limit::Quota => index.fits_reserve(tenant, adds.bytes),
                    Limit::MaxKeys => level.lacks_only_retained(&index, adds),
                    _ => false,
                };
                if spares_reserve {
                    return Evicted { keys, end: End::MayPass };
                }
                let short = level.limit.used(&index).saturating_sub(level.size);
                let swap =
                    swap.get_or_insert_with(|| Swap::new(self.state, tenant, level.limit, adds, short));
                if swap.is_due() {
                    search = index.victim(Some(tenant), exclusions(level, replaces, &stuck));
                    from_reserve = Some(swap);
                }
            }
            let bytes = if let Search::Found(victim) = search { index.counted_bytes(victim) } else { 0 };
            let failed = if search == Search::Nothing {
                self.end_without_victim(&index, level.limit)
            } else {
                End::Lacking
            };
            drop(index);
            match search {
                Search::Found(victim) => match self.evict_for(victim, reason, by.tenant().is_some()) {
                    Ok(true) => {
                        keys += 1;
                        from_reserve.into_iter().for_each(|swap| swap.note_evicted(bytes));
                        most_bytes = most_bytes.map(|most| most.saturating_sub(bytes));
                    }
                    Ok(false) => {}
                    Err(_) => stuck.push(victim),
                },
                Search::Again => {}
                Search::Nothing
                    if by.tenant().is_some() && self.reclaim_directories_for_room(level.limit) => {}
                Search::Nothing => {
                    let index = self.index.lock();
                    let may_pass =
                        matches!(by, Evictor::Writer { adds, .. } if level.lacks_only_retained(&index, adds));
                    return Evicted { keys, end: if may_pass { End::MayPass } else { failed } };
                }
            }
        }
        Evicted { keys, end: End::Lacking }
    }

    fn end_without_victim(&self, index: &Index, limit: Limit) -> End {
        if self.is_room_coming(index, limit) { End::RoomComes } else { End::Lacking }
    }

    /// Chooses victims for `bytes` of what other tenants hold above their reserves. A key that reaches into a
    /// reserve stays, so the victims may not be enough, and the error then says how the put ends.
    /// `used_before` is the use of the quota from which `bytes` was computed.
    pub(super) fn choose_surplus(&self, put: Put, bytes: u64, used_before: u64) -> Result<Vec<NodeId>, End> {
        let mut chosen = Vec::new();
        let mut victims = Vec::new();
        let mut freed_bytes = 0;
        while freed_bytes < bytes && chosen.len() < CHOSEN_AT_ONCE {
            let mut index = self.index.lock();
            let except = Exclusions { protect: put.replaces, chosen: &chosen, ..Exclusions::default() };
            match index.victim(None, except) {
                Search::Found(id) => {
                    chosen.push(id);
                    if index
                        .tenant_of(id)
                        .is_ok_and(|it| it.reserve_bytes > 0 && it.home.number != put.tenant)
                    {
                        victims.push(id);
                        freed_bytes += index.counted_bytes(id);
                    }
                }
                Search::Again if may_block("a long search").is_err() => break,
                Search::Again => {}
                // Another thread may have evicted the surplus meanwhile.
                Search::Nothing if Limit::Quota.used(&index) != used_before => return Err(End::RoomComes),
                Search::Nothing => return Err(self.end_without_victim(&index, Limit::Quota)),
            }
        }
        Ok(victims)
    }

    /// Evicts the victims of [`Capacity::choose_surplus`].
    pub(super) fn evict_chosen(&self, victims: Vec<NodeId>) {
        let _batch = self.records.batch_evictions();
        for victim in victims {
            // The eviction that follows steps over a key that cannot be deleted.
            drop(self.evict_for(victim, Reason::Quota, true));
        }
    }

    /// Returns whether a put that `adds` so much must fail for `--max-keys`, since no key can be evicted for it.
    pub(super) fn is_out_of_keys(&self, level: Level, put: Put, adds: Usage) -> bool {
        let mut index = self.index.lock();
        let mut payers = self.over_their_share(&index, level);
        let by = Evictor::writer(put.tenant, put.replaces);
        level.lacking(&index) > 0
            && self.next_victim(&mut index, level, by, &mut payers, &[]) == Search::Nothing
            && index.victim_of(Some(put.tenant), put.replaces, &[]) == Search::Nothing
            && !level.lacks_only_retained(&index, adds)
            && !self.is_room_coming(&index, level.limit)
    }

    /// Chooses the next victim. If the limit is a tenant's quota, the victim comes from that tenant. For any other limit,
    /// tries in order: the tenants that exceed their share of the limit (`payers`), and all keys that no reserve
    /// protects.
    fn next_victim(
        &self,
        index: &mut Index,
        level: Level,
        by: Evictor,
        payers: &mut Vec<u32>,
        stuck: &[NodeId],
    ) -> Search {
        // While the limit itself is not exceeded, the keeper is only making room in advance. In that case it spares the
        // newest value, and for a tenant's own quota also that tenant's reserve and its last key.
        let is_ahead = by == Evictor::Keeper && level.limit.stored(index) <= level.size;
        let protect = match by {
            Evictor::Writer { replaces, .. } => replaces,
            _ => index.newest.filter(|_| is_ahead),
        };
        let except = exclusions(level, protect, stuck);
        if let Limit::OwnerQuota(tenant) = level.limit {
            return match index.victim(Some(tenant), Exclusions { keeps_reserve: true, ..except }) {
                Search::Found(id) if index.is_reserved(id.slot()) => Search::Nothing,
                search => search,
            };
        }
        if let Some(tenant) = level.limit.tenant() {
            let is_last = index.tenants.get(tenant as usize).is_some_and(|t| t.usage.keys <= 1);
            return match index.victim(Some(tenant), except) {
                Search::Found(id) if is_ahead && (is_last || index.is_reserved(id.slot())) => Search::Nothing,
                search => search,
            };
        }
        while let Some(&payer) = payers.last() {
            if index.tenants.get(payer as usize).is_some_and(|tenant| self.excess(index, tenant, level) > 0) {
                match index.victim(Some(payer), Exclusions { keeps_reserve: true, ..except }) {
                    // A just-closed value may be a temporary file, so other tenants' keys go before it.
                    Search::Found(id) if index.order.is_young(id.slot()) => {}
                    // An empty key leaves a reserve only for a limit on keys.
                    Search::Found(id) if !level.limit.counts_keys() && index.is_reserved(id.slot()) => {}
                    Search::Nothing => {}
                    search => return search,
                }
            }
            payers.pop();
        }
        index.victim(None, except)
    }

    /// The tenants that use more than their share of a limit, sorted so that the largest excess comes last.
    fn over_their_share(&self, index: &Index, level: Level) -> Vec<u32> {
        if level.limit.tenant().is_some() {
            return Vec::new();
        }
        let mut over: Vec<_> =
            index.tenants.iter().filter(|tenant| self.excess(index, tenant, level) > 0).collect();
        over.sort_by_key(|tenant| self.excess(index, tenant, level));
        over.into_iter().map(|tenant| tenant.home.number).collect()
    }

    /// How many bytes or keys a tenant uses beyond its share of a limit; 0 for a tenant without a quota. Of a limit on
    /// bytes, the share is the tenant's quota, and on the disk its open files count too. Under a limit on keys only empty
    /// keys count, since the quota bounds the others: the share is the same fraction of the limit as the tenant's quota
    /// is of the store's.
    fn excess(&self, index: &Index, tenant: &TenantEntry, level: Level) -> u64 {
        let Some(quota) = tenant.quota_bytes else { return 0 };
        if !level.limit.counts_keys() {
            let open = if level.limit.is_of_disk() { index.open_bytes.of(tenant.home.number) } else { 0 };
            return (tenant.charged_bytes() + open).saturating_sub(quota);
        }
        let share = u128::from(level.size) * u128::from(quota) / u128::from(self.quota_bytes().max(1));
        let share = u64::try_from(share).unwrap_or(u64::MAX).max(LEAST_SHARE_OF_KEYS.min(level.size / 4));
        index.empty_keys(tenant).saturating_sub(share)
    }
}

/// The keys that no eviction for `level` may take.
fn exclusions(level: Level, protect: Option<NodeId>, stuck: &[NodeId]) -> Exclusions<'_> {
    Exclusions { protect, skip: stuck, frees_disk: level.limit.is_of_disk(), ..Exclusions::default() }
}
