//! Chooses the keys to evict.
//!
//! Victims come first from tenants that have more than their share of the exceeded limit. Next, the eviction policy
//! chooses among all keys that no reserve protects. If a publication still lacks room, it takes the place of keys in its
//! own tenant's reserve, or under a limit on keys in a more crowded one. Last of all empty directories are removed.
//!
//! Each evictor claims its victim, so many threads can delete at once. An evictor claims a victim only if those already
//! being deleted would free too little for all waiting puts. Otherwise it waits for those deletions.

use std::time::Instant;

use super::Evictor;
use super::admission::{EvictionOutcome, amount_still_to_free};
use super::swap::OwnReserveEvictionBudget;
use crate::at_once::require_blocking_allowed;
use crate::config::limits;
use crate::key::TenantNumber;
use crate::store::base::index::check::IndexLockGuard;
use crate::store::base::index::tenant_entry::{TenantEntry, Usage};
use crate::store::base::index::victims::{Search, VictimSearchExclusions};
use crate::store::base::index::waiting::PutQueuePosition;
use crate::store::base::index::{Index, NodeId};
use crate::store::base::threads::turn::Turn;
use crate::store::space::meter::tally::PutNeedingSpace;
use crate::store::space::quotas::limit::{CapacityLimit, EvictionGoal};

/// Under a limit on the number of keys, a tenant's share is at least this many (or a quarter of the limit,
/// if less), so that a tiny tenant has room for its lock files.
const MIN_SHARE_OF_KEYS: u64 = 64;

/// The most victims that a put chooses before it evicts the first.
const MAX_VICTIMS_CHOSEN_AT_ONCE: usize = 256;

/// On whose behalf an eviction runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum EvictionRequester {
    Keeper,
    /// The control file's `evict`.
    Command,
    /// A client's operation in this tenant, which waits for the room. The value that it `replaces` is not evicted.
    Writer {
        tenant: TenantNumber,
        replaces: Option<NodeId>,
        /// The usage that the operation publishes once it has the room. Only this much may be evicted from the tenant's
        /// reserve (its guaranteed space), because a value that is still being written may yet fail.
        adds: Usage,
        place: PutQueuePosition,
    },
}

impl EvictionRequester {
    /// A requester for a tenant's operation that needs room but publishes nothing yet, such as a write or a create.
    pub(in crate::store) fn writer(tenant: TenantNumber, replaces: Option<NodeId>) -> EvictionRequester {
        EvictionRequester::Writer { tenant, replaces, adds: Usage::default(), place: PutQueuePosition::LAST }
    }

    pub(super) fn tenant(self) -> Option<TenantNumber> {
        if let EvictionRequester::Writer { tenant, .. } = self { Some(tenant) } else { None }
    }

    pub(super) fn usage_to_add(self) -> Usage {
        if let EvictionRequester::Writer { adds, .. } = self { adds } else { Usage::default() }
    }

    fn queue_place(self) -> PutQueuePosition {
        if let EvictionRequester::Writer { place, .. } = self { place } else { PutQueuePosition::LAST }
    }

    /// The bytes, keys or inodes that this requester must still free to reach the eviction target in `level`.
    pub(super) fn amount_still_to_free(self, index: &Index, level: EvictionGoal) -> u64 {
        let used = level.limit.used(index);
        let standing = level.limit.free_space_split_for_put(index, self.queue_place(), used);
        amount_still_to_free(used, level.target, level.limit.amount_in(self.usage_to_add()), standing)
    }
}

/// The keys among which a victim was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum VictimSource {
    /// The keys that no reserve keeps from this eviction.
    Unreserved,
    /// The keys that a reserve protects, which a put takes only if there are no others.
    Reserve,
}

/// A key that no other evictor chooses until this is dropped. Dropping it locks the index.
pub(super) struct ClaimedVictim<'a> {
    evictor: &'a Evictor,
    pub(super) id: NodeId,
    bytes: u64,
    source: VictimSource,
}

impl<'a> ClaimedVictim<'a> {
    fn claim(
        evictor: &'a Evictor,
        index: &mut Index,
        id: NodeId,
        source: VictimSource,
        place: PutQueuePosition,
    ) -> Self {
        index.begin_eviction(id, place);
        ClaimedVictim { evictor, id, bytes: index.charge_of(id), source }
    }
}

impl Drop for ClaimedVictim<'_> {
    fn drop(&mut self) {
        self.evictor.base.index.lock().end_eviction(self.id);
        self.evictor.departed.notify_all();
    }
}

/// Chooses the victims of one eviction, one at a time.
pub(super) struct VictimChooser<'a> {
    evictor: &'a Evictor,
    level: EvictionGoal,
    by: EvictionRequester,
    payers: Vec<TenantNumber>,
    /// The victims that could not be deleted.
    pub(super) stuck: Vec<NodeId>,
    /// The most bytes or keys that this eviction may still free. Unless the freed room is set aside for it, other puts
    /// could take that room and keep it evicting for ever. So an `evict` command, and an eviction for disk space, free no
    /// more than was lacking when they began.
    pub(super) most: u64,
    /// Whether the evictor still waits for other evictors' victims. It stops once such a wait has timed out.
    is_patient: bool,
    swap: Option<OwnReserveEvictionBudget<'a>>,
}

/// The result of one search of the index for a victim.
enum VictimChoice {
    Take {
        id: NodeId,
        source: VictimSource,
    },
    /// Wait, because the keys that other threads are already evicting will free enough.
    Wait,
    Again,
    NoVictim(EvictionOutcome),
}

impl<'a> VictimChooser<'a> {
    pub(super) fn new(evictor: &'a Evictor, level: EvictionGoal, by: EvictionRequester) -> Self {
        let index = evictor.base.index.lock();
        let payers = evictor.tenants_over_their_share(&index, level);
        let is_bounded = level.limit.limits_disk_blocks_or_inodes() || by == EvictionRequester::Command;
        let most = if is_bounded { level.usage_above_target(&index) } else { u64::MAX };
        VictimChooser { evictor, level, by, payers, stuck: Vec::new(), most, is_patient: true, swap: None }
    }

    /// Claims the next victim, or says how the eviction ends. It may wait for the victims of other evictors, but not
    /// beyond the end of `turn`.
    pub(super) fn claim_next(&mut self, turn: Turn) -> Result<ClaimedVictim<'a>, EvictionOutcome> {
        let evictor = self.evictor;
        let deadline = Instant::now() + turn.time_left().min(limits::VICTIM_DELETION_TIMEOUT);
        // An evictor that finds no victim waits only for the keys being deleted now, since new ones may never stop coming.
        let mut awaited = None;
        loop {
            let mut index = evictor.base.index.lock();
            let lacking = self.by.amount_still_to_free(&index, self.level);
            if lacking == 0 || self.most == 0 {
                return Err(EvictionOutcome::Enough);
            }
            match self.find_victim(&mut index) {
                VictimChoice::Take { id, source } => {
                    return Ok(ClaimedVictim::claim(evictor, &mut index, id, source, self.by.queue_place()));
                }
                VictimChoice::Again => continue,
                VictimChoice::Wait => {}
                VictimChoice::NoVictim(EvictionOutcome::RoomComes)
                    if self.try_take_space_from_later_puts(&mut index, lacking) =>
                {
                    continue;
                }
                VictimChoice::NoVictim(end) => {
                    let leaving = || Vec::from_iter(index.keys_being_evicted(self.level.limit.tenant()));
                    let is_awaited =
                        awaited.get_or_insert_with(leaving).iter().any(|id| index.is_being_evicted(*id));
                    if !is_awaited || !self.is_patient {
                        return Err(end);
                    }
                }
            }
            let was_woken = IndexLockGuard::wait_until(&mut index, &evictor.departed, deadline);
            if !was_woken && turn.is_over() {
                return Err(EvictionOutcome::TurnOver);
            }
            self.is_patient &= was_woken;
        }
    }

    /// Takes over the space that later puts have freed, if nothing is being evicted and only the space set aside for other
    /// puts is lacking. Returns whether it got any.
    fn try_take_space_from_later_puts(&self, index: &mut Index, lacking: u64) -> bool {
        let limit = self.level.limit;
        let Some(account) = limit.as_exactly_counted_limit() else { return false };
        self.level.usage_above_target(index) == 0
            && index.keys_being_evicted(limit.tenant()).next().is_none()
            && index.waiting.take_space_from_later_puts(self.by.queue_place(), account, lacking)
    }

    fn find_victim(&mut self, index: &mut Index) -> VictimChoice {
        let limit = self.level.limit;
        let used_by_all =
            limit.used(index).saturating_add(self.amount_wanted_by_other_puts(index, limit.tenant()));
        if self.ongoing_evictions_will_free(
            index,
            limit.tenant(),
            used_by_all.saturating_sub(self.level.target),
        ) {
            return VictimChoice::Wait;
        }
        let except = keys_excluded_from_eviction(self.level, None, &self.stuck);
        let search = self.evictor.next_victim(index, self.level, self.by, &mut self.payers, except);
        match (search, self.by) {
            (Search::Nothing, EvictionRequester::Writer { tenant, replaces, .. }) => {
                self.find_victim_in_reserves(index, PutNeedingSpace { tenant, replaces })
            }
            _ => self.choice_from_search_result(index, search, VictimSource::Unreserved),
        }
    }

    /// Looks for a victim for a put among the keys that reserves (guaranteed shares of the store) protect.
    fn find_victim_in_reserves(&mut self, index: &mut Index, put: PutNeedingSpace) -> VictimChoice {
        let level = self.level;
        let adds = self.by.usage_to_add();
        let spares_reserve = match level.limit {
            CapacityLimit::Quota => index.fits_reserve(put.tenant, adds.bytes),
            CapacityLimit::MaxKeys => {
                level.is_blocked_only_by_retentions(index, self.by.amount_still_to_free(index, level), adds)
            }
            _ => false,
        };
        if spares_reserve {
            return VictimChoice::NoVictim(EvictionOutcome::MayPass);
        }
        let short = level.limit.used(index).saturating_sub(level.size);
        let new = || OwnReserveEvictionBudget::new(self.evictor, put.tenant, level.limit, adds, short);
        if !self.swap.get_or_insert_with(new).has_budget_left() {
            return self.choice_from_search_result(index, Search::Nothing, VictimSource::Reserve);
        }
        // Evict from a tenant's guaranteed share only as much as that tenant's own puts need.
        let wanted = level
            .limit
            .amount_in(adds)
            .saturating_add(self.amount_wanted_by_other_puts(index, Some(put.tenant)));
        if self.ongoing_evictions_will_free(index, Some(put.tenant), wanted) {
            return VictimChoice::Wait;
        }
        let except = keys_excluded_from_eviction(level, put.replaces, &self.stuck);
        let search = self.evictor.next_reserved_victim(index, level, put.tenant, except);
        self.choice_from_search_result(index, search, VictimSource::Reserve)
    }

    /// What the other waiting puts of a tenant, or of the store, will add to the limit's use.
    fn amount_wanted_by_other_puts(&self, index: &Index, tenant: Option<TenantNumber>) -> u64 {
        let limit = self.level.limit;
        limit
            .amount_in(index.waiting.total_usage_to_add(tenant))
            .saturating_sub(limit.amount_in(self.by.usage_to_add()))
    }

    /// Returns whether the evictions under way in a tenant, or in the store, can be counted on to free `amount`.
    fn ongoing_evictions_will_free(&self, index: &Index, tenant: Option<TenantNumber>, amount: u64) -> bool {
        self.is_patient && self.level.limit.amount_in(index.usage_being_evicted(tenant)) >= amount.max(1)
    }

    fn choice_from_search_result(&self, index: &Index, search: Search, source: VictimSource) -> VictimChoice {
        match search {
            Search::Found(id) => VictimChoice::Take { id, source },
            Search::Again => VictimChoice::Again,
            Search::Nothing if self.is_blocked_by_other_puts(index) => {
                VictimChoice::NoVictim(EvictionOutcome::RoomComes)
            }
            Search::Nothing => {
                VictimChoice::NoVictim(self.evictor.outcome_without_victim(index, self.level.limit))
            }
        }
    }

    /// Whether other puts are in the way: the free space is promised to them, or an earlier overwrite keeps its old value.
    fn is_blocked_by_other_puts(&self, index: &Index) -> bool {
        let mut overwrites = index.waiting.positions_of_overwrites(self.level.limit.tenant());
        self.level.usage_above_target(index) == 0 || overwrites.any(|place| place < self.by.queue_place())
    }

    pub(super) fn note_evicted(&mut self, victim: &ClaimedVictim<'_>) {
        if let Some(swap) = self.swap.as_mut().filter(|_| victim.source == VictimSource::Reserve) {
            swap.note_evicted(victim.bytes);
        }
        self.most =
            self.most.saturating_sub(self.level.limit.amount_in(Usage { bytes: victim.bytes, keys: 1 }));
    }
}

impl Evictor {
    fn outcome_without_victim(&self, index: &Index, limit: CapacityLimit) -> EvictionOutcome {
        if self.meter.may_space_be_freed_soon(index, limit) {
            EvictionOutcome::RoomComes
        } else {
            EvictionOutcome::Lacking
        }
    }

    /// Chooses keys to evict that free `bytes` from other tenants' usage above their reserves (guaranteed space). A key
    /// stays if evicting it would take its tenant below the reserve, so too few may be found; the error then says how the
    /// put ends. `used_before` is the quota usage from which `bytes` was computed.
    pub(in crate::store) fn choose_victims_above_reserves(
        &self,
        put: PutNeedingSpace,
        bytes: u64,
        used_before: u64,
    ) -> Result<Vec<NodeId>, EvictionOutcome> {
        let mut chosen = Vec::new();
        let mut victims = Vec::new();
        let is_surplus = |index: &Index, id| {
            index.tenant_of(id).is_ok_and(|it| it.reserve_bytes > 0 && it.number() != put.tenant)
        };
        let index = self.base.index.lock();
        let leaving = index.keys_being_evicted(None).filter(|id| is_surplus(&index, *id));
        let mut freed_bytes: u64 = leaving.map(|id| index.charge_of(id)).sum();
        drop(index);
        while freed_bytes < bytes && chosen.len() < MAX_VICTIMS_CHOSEN_AT_ONCE {
            let mut index = self.base.index.lock();
            let except = VictimSearchExclusions {
                protect: put.replaces,
                chosen: &chosen,
                ..VictimSearchExclusions::default()
            };
            match index.find_victim_excluding(None, except) {
                Search::Found(id) => {
                    chosen.push(id);
                    if is_surplus(&index, id) {
                        victims.push(id);
                        freed_bytes += index.charge_of(id);
                    }
                }
                Search::Again if require_blocking_allowed("a long search").is_err() => break,
                Search::Again => {}
                // Meanwhile another thread may have evicted the keys that tenants held above their reserves.
                Search::Nothing if CapacityLimit::Quota.used(&index) != used_before => {
                    return Err(EvictionOutcome::RoomComes);
                }
                Search::Nothing => return Err(self.outcome_without_victim(&index, CapacityLimit::Quota)),
            }
        }
        Ok(victims)
    }

    /// Claims a chosen key for eviction, unless it is gone, is already claimed, or its tenant's reserve now protects it.
    pub(super) fn claim_victim_above_reserve(
        &self,
        id: NodeId,
        place: PutQueuePosition,
    ) -> Option<ClaimedVictim<'_>> {
        let mut index = self.base.index.lock();
        let is_free = index.linked(id).is_ok()
            && !index.is_being_evicted(id)
            && !index.is_protected_by_reserve(id.slot());
        is_free.then(|| ClaimedVictim::claim(self, &mut index, id, VictimSource::Unreserved, place))
    }

    /// Whether a put must fail because too few keys can be evicted for `--max-keys`. `adds` is the usage that the put adds.
    pub(in crate::store) fn must_fail_for_max_keys(
        &self,
        level: EvictionGoal,
        put: PutNeedingSpace,
        adds: Usage,
    ) -> bool {
        let mut index = self.base.index.lock();
        let mut payers = self.tenants_over_their_share(&index, level);
        let by = EvictionRequester::writer(put.tenant, put.replaces);
        let lacking = level.usage_above_target(&index);
        let needed = lacking.min(level.shortfall_beside_retentions(&index, lacking, adds));
        let mut chosen = Vec::new();
        while (chosen.len() as u64) < needed {
            let except = VictimSearchExclusions {
                chosen: &chosen,
                ..keys_excluded_from_eviction(level, put.replaces, &[])
            };
            let search = match self.next_victim(&mut index, level, by, &mut payers, except) {
                Search::Nothing => self.next_reserved_victim(&mut index, level, put.tenant, except),
                search => search,
            };
            match search {
                Search::Found(id) => chosen.push(id),
                Search::Again => return false,
                Search::Nothing => return !self.meter.may_space_be_freed_soon(&index, level.limit),
            }
        }
        false
    }

    /// Chooses a victim in the reserve of the tenant `writer`. A reserve is measured in bytes, so under a limit on keys
    /// the tenants that have more keys for their reserves go first.
    fn next_reserved_victim(
        &self,
        index: &mut Index,
        level: EvictionGoal,
        writer: TenantNumber,
        except: VictimSearchExclusions<'_>,
    ) -> Search {
        let own = index.try_tenant(writer).filter(|_| level.limit.counts_keys());
        let crowded = own.map(|own| {
            self.tenants_further_above_share(index, own, level.size, TenantEntry::guaranteed_bytes)
        });
        let payers = crowded.into_iter().flatten().chain([writer]);
        payers
            .map(|payer| index.find_victim_excluding(Some(payer), except))
            .find(|search| *search != Search::Nothing)
            .unwrap_or(Search::Nothing)
    }

    /// Chooses the next victim. If the limit is a tenant's quota, the victim comes from that tenant. For any other limit,
    /// tries first the tenants that exceed their share of the limit (`payers`), then all keys that no reserve protects.
    fn next_victim(
        &self,
        index: &mut Index,
        level: EvictionGoal,
        by: EvictionRequester,
        payers: &mut Vec<TenantNumber>,
        except: VictimSearchExclusions<'_>,
    ) -> Search {
        // While the limit itself is not exceeded, background eviction is only making room in advance. In that case it
        // spares the newest value, and for a tenant's own quota also that tenant's reserve and its last key.
        let leaving = index.usage_being_evicted(level.limit.tenant());
        let staying =
            level.limit.used_by_published_records(index).saturating_sub(level.limit.amount_in(leaving));
        let is_ahead = by == EvictionRequester::Keeper && staying <= level.size;
        let protect = match by {
            EvictionRequester::Writer { replaces, .. } => replaces,
            _ => index.newest().filter(|_| is_ahead),
        };
        let except = VictimSearchExclusions { protect, ..except };
        if let CapacityLimit::OwnerQuota(tenant) = level.limit {
            return match index
                .find_victim_excluding(Some(tenant), VictimSearchExclusions { keeps_reserve: true, ..except })
            {
                Search::Found(id) if index.is_protected_by_reserve(id.slot()) => Search::Nothing,
                search => search,
            };
        }
        if let Some(tenant) = level.limit.tenant() {
            let is_last = index.try_tenant(tenant).is_some_and(|t| t.usage.keys <= 1 + leaving.keys);
            return match index.find_victim_excluding(Some(tenant), except) {
                Search::Found(id) if is_ahead && (is_last || index.is_protected_by_reserve(id.slot())) => {
                    Search::Nothing
                }
                search => search,
            };
        }
        while let Some(&payer) = payers.last() {
            let paid = level.limit.amount_in(index.usage_being_evicted(Some(payer)));
            if index
                .tenants()
                .get(payer.index())
                .is_some_and(|tenant| self.tenant_usage_above_share_of_limit(index, tenant, level) > paid)
            {
                match index.find_victim_excluding(
                    Some(payer),
                    VictimSearchExclusions { keeps_reserve: true, ..except },
                ) {
                    // A just-closed value may be a temporary file, and other tenants' keys go before it if its
                    // tenant has only too many bytes, as it has whenever it writes many values at once.
                    Search::Found(id) if index.order.is_young(id.slot()) && !level.limit.counts_keys() => {}
                    // A reserve protects empty values too, unless they alone exceed their tenant's share of the keys.
                    Search::Found(id)
                        if index.is_protected_by_reserve(id.slot())
                            && !self.has_too_many_empty_keys(index, payer, level) => {}
                    Search::Nothing => {}
                    search => return search,
                }
            }
            payers.pop();
        }
        index.find_victim_excluding(None, except)
    }

    /// The tenants that use more than their share of a limit, sorted so that the largest excess comes last.
    fn tenants_over_their_share(&self, index: &Index, level: EvictionGoal) -> Vec<TenantNumber> {
        if level.limit.tenant().is_some() {
            return Vec::new();
        }
        let mut over: Vec<_> = index
            .tenants()
            .iter()
            .filter(|tenant| self.tenant_usage_above_share_of_limit(index, tenant, level) > 0)
            .collect();
        over.sort_by_key(|tenant| self.tenant_usage_above_share_of_limit(index, tenant, level));
        over.into_iter().map(|tenant| tenant.number()).collect()
    }

    /// How many bytes or keys a tenant uses beyond its share of a limit; 0 for a tenant without a quota. Of a limit on
    /// bytes, the share is the tenant's quota, and on the disk its open files count too.
    fn tenant_usage_above_share_of_limit(
        &self,
        index: &Index,
        tenant: &TenantEntry,
        level: EvictionGoal,
    ) -> u64 {
        let Some(quota) = tenant.quota_bytes else { return 0 };
        if !level.limit.counts_keys() {
            let open = if level.limit.limits_disk_blocks_or_inodes() {
                index.open_bytes.total_bytes_of_tenant(tenant.number())
            } else {
                0
            };
            return (tenant.charged_bytes() + open).saturating_sub(quota);
        }
        tenant.charged_keys().saturating_sub(self.share_of_keys(level, quota))
    }

    fn share_of_keys(&self, level: EvictionGoal, quota_bytes: u64) -> u64 {
        self.share_of(level.size, quota_bytes).max(MIN_SHARE_OF_KEYS.min(level.size / 4))
    }

    fn has_too_many_empty_keys(&self, index: &Index, number: TenantNumber, level: EvictionGoal) -> bool {
        let tenant = index.tenant(number);
        level.limit.counts_keys()
            && tenant
                .quota_bytes
                .is_some_and(|it| index.empty_key_count(tenant) > self.share_of_keys(level, it))
    }
}

/// The keys that no eviction for `level` may take.
fn keys_excluded_from_eviction(
    level: EvictionGoal,
    protect: Option<NodeId>,
    stuck: &[NodeId],
) -> VictimSearchExclusions<'_> {
    VictimSearchExclusions {
        protect,
        skip: stuck,
        frees_disk: level.limit.limits_disk_blocks_or_inodes(),
        ..VictimSearchExclusions::default()
    }
}
