//! The queue of the puts that wait for room, in the order of their arrival, and how free room is divided among them.
//!
//! The room that a put frees by its own evictions is kept for that put, up to its need. All other free room goes to the put
//! that has waited longest.

use std::sync::Arc;
use std::time::Instant;

use super::tenant_entry::Usage;
use crate::key::TenantNumber;
use crate::sync::Condvar;

/// A limit whose usage the index counts exactly, so that room under the limit can be set aside for a waiting put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::store) enum ExactlyCountedLimit {
    /// The bytes of the tenant with this number.
    Tenant(TenantNumber),
    StoreBytes,
    StoreKeys,
}

impl ExactlyCountedLimit {
    fn all_for_tenant(tenant: TenantNumber) -> [ExactlyCountedLimit; 3] {
        [ExactlyCountedLimit::Tenant(tenant), ExactlyCountedLimit::StoreBytes, ExactlyCountedLimit::StoreKeys]
    }

    fn amount_in(self, usage: Usage) -> u64 {
        if self == ExactlyCountedLimit::StoreKeys { usage.keys } else { usage.bytes }
    }
}

/// A put's place in the queue of puts that wait for free space. An earlier put has a lower place.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::store) struct PutQueuePosition(u64);

impl PutQueuePosition {
    /// The place of a caller that is not in the queue. It comes after all waiting puts.
    pub(in crate::store) const LAST: PutQueuePosition = PutQueuePosition(u64::MAX);
}

/// How the room under one limit is divided between one put and the other waiting puts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::store) struct FreeSpaceSplitAmongPuts {
    /// The free room that is set aside for other puts.
    pub(in crate::store) of_others: u64,
    /// The bytes or keys that will be added by the earlier puts that still lack room under this limit.
    pub(in crate::store) ahead: u64,
    /// The bytes or keys that the put has freed by its own evictions.
    pub(in crate::store) freed: u64,
}

/// How much room one waiting put needs under one limit, and how much it has freed itself.
#[derive(Debug, Clone, Copy)]
struct SpaceNeededAndFreed {
    account: ExactlyCountedLimit,
    /// The most room to set aside for the put: what the put adds, or more if usage is already above the limit.
    need: u64,
    freed: u64,
    /// Free room for this put is measured up to this level of usage. `None` until the put lacks room under this limit.
    ceiling: Option<u64>,
}

struct WaitingPut {
    place: PutQueuePosition,
    tenant: TenantNumber,
    adds: Usage,
    /// The put overwrites a value, which nobody can evict until the put has ended.
    is_overwrite: bool,
    shares: [SpaceNeededAndFreed; 3],
    /// When this put or an earlier one last made progress, by freeing room or by being admitted.
    advanced_at: Option<Instant>,
    /// Room may have become free since the put last checked for it.
    has_news: bool,
    signal: Arc<Condvar>,
}

impl WaitingPut {
    fn need_under_limit(&self, account: ExactlyCountedLimit) -> Option<&SpaceNeededAndFreed> {
        self.shares.iter().find(|share| share.account == account)
    }

    fn space_needed_and_freed_mut(
        &mut self,
        account: ExactlyCountedLimit,
    ) -> Option<&mut SpaceNeededAndFreed> {
        self.shares.iter_mut().find(|share| share.account == account)
    }

    fn lacks_space_under_store_limits(&self) -> bool {
        let of_store =
            |share: &&SpaceNeededAndFreed| share.account != ExactlyCountedLimit::Tenant(self.tenant);
        self.shares.iter().filter(of_store).any(|share| share.ceiling.is_some())
    }

    fn wake(&mut self) {
        if !std::mem::replace(&mut self.has_news, true) {
            self.signal.notify_one();
        }
    }
}

/// The queue of the puts that wait for room.
#[derive(Default)]
pub(in crate::store) struct WaitingPutQueue {
    puts: Vec<WaitingPut>,
    arrivals: u64,
}

tables!(WaitingPutQueue { puts });

impl WaitingPutQueue {
    pub(in crate::store) fn enqueue_put(
        &mut self,
        tenant: TenantNumber,
        adds: Usage,
        is_overwrite: bool,
    ) -> PutQueuePosition {
        let place = PutQueuePosition(self.arrivals);
        self.arrivals += 1;
        let share = |account: ExactlyCountedLimit| SpaceNeededAndFreed {
            account,
            need: account.amount_in(adds),
            freed: 0,
            ceiling: None,
        };
        let shares = ExactlyCountedLimit::all_for_tenant(tenant).map(share);
        let signal = Arc::default();
        self.puts.push(WaitingPut {
            place,
            tenant,
            adds,
            is_overwrite,
            shares,
            advanced_at: None,
            has_news: true,
            signal,
        });
        place
    }

    /// Takes a put out of the queue, which frees its room for the others.
    pub(in crate::store) fn leave(&mut self, place: PutQueuePosition) {
        let Some(at) = self.position(place) else { return };
        let tenant = self.puts.remove(at).tenant;
        self.wake(Some(tenant));
    }

    /// Takes out a put that has got its room, which is progress for those behind it.
    pub(in crate::store) fn leave_admitted(&mut self, place: PutQueuePosition) {
        if let Some(at) = self.position(place) {
            self.note_progress_for_this_and_later_puts(at);
        }
        self.leave(place);
    }

    /// Records that a put lacks room until the usage under `account` has fallen from `used` to `target`.
    pub(in crate::store) fn record_space_needed(
        &mut self,
        place: PutQueuePosition,
        account: ExactlyCountedLimit,
        used: u64,
        target: u64,
    ) {
        let Some(put) = self.get_mut(place).filter(|put| account.amount_in(put.adds) > 0) else { return };
        if let Some(share) = put.space_needed_and_freed_mut(account).filter(|share| share.ceiling.is_none()) {
            share.need = share.need.max(used.saturating_sub(target));
            share.ceiling = Some(target.saturating_add(share.need));
        }
    }

    /// Credits a waiting put with the room that it has freed by evicting a key of `tenant`, up to its need.
    pub(in crate::store) fn credit_freed_space(
        &mut self,
        place: PutQueuePosition,
        tenant: TenantNumber,
        freed: Usage,
    ) {
        let Some(at) = self.position(place) else { return };
        let mut has_gained = false;
        for account in ExactlyCountedLimit::all_for_tenant(tenant) {
            let Some(share) = self.puts[at].space_needed_and_freed_mut(account) else { continue };
            let gain = account.amount_in(freed).min(share.need - share.freed);
            share.freed += gain;
            has_gained |= gain > 0;
        }
        if has_gained {
            self.note_progress_for_this_and_later_puts(at);
        }
    }

    /// Gives the put at `place` up to `amount` of the room that later puts have freed. Returns whether it got any.
    ///
    /// A put calls this when it finds nothing to evict. Two puts could otherwise each keep a part of the room that
    /// only one of them can have.
    pub(in crate::store) fn take_space_from_later_puts(
        &mut self,
        place: PutQueuePosition,
        account: ExactlyCountedLimit,
        amount: u64,
    ) -> bool {
        let Some(at) = self.position(place) else { return false };
        let Some((put, later)) = self.puts[at..].split_first_mut() else { return false };
        let Some(share) = put.space_needed_and_freed_mut(account) else { return false };
        let wanted = amount.min(share.need - share.freed);
        let mut taken = 0;
        for other in later.iter_mut().rev().filter_map(|other| other.space_needed_and_freed_mut(account)) {
            let part = other.freed.min(wanted - taken);
            other.freed -= part;
            taken += part;
        }
        share.freed += taken;
        taken > 0
    }

    /// Divides the free room under `account`, whose usage is `used`, between the put at `place` and the other puts.
    pub(in crate::store) fn divide_free_space(
        &self,
        place: PutQueuePosition,
        account: ExactlyCountedLimit,
        used: u64,
    ) -> FreeSpaceSplitAmongPuts {
        let shares = || self.puts.iter().filter_map(|put| Some((put, put.need_under_limit(account)?)));
        let freed = shares().find(|(put, _)| put.place == place).map_or(0, |(_, share)| share.freed);
        let mut set_aside: u64 = shares().map(|(_, share)| share.freed).sum();
        let mut ahead = 0;
        for (put, share) in shares().take_while(|(put, _)| put.place < place) {
            let Some(ceiling) = share.ceiling else { continue };
            let free = ceiling.saturating_sub(used.saturating_add(set_aside));
            set_aside += free.min(share.need - share.freed);
            ahead += account.amount_in(put.adds);
        }
        FreeSpaceSplitAmongPuts { of_others: set_aside - freed, ahead, freed }
    }

    /// The bytes and keys that the waiting puts of a tenant will add. For `None`, those of all waiting puts.
    pub(in crate::store) fn total_usage_to_add(&self, tenant: Option<TenantNumber>) -> Usage {
        let mut sum = Usage::default();
        for put in self.puts.iter().filter(|put| tenant.is_none_or(|it| it == put.tenant)) {
            sum.add(put.adds);
        }
        sum
    }

    /// The queue places of a tenant's waiting puts that overwrite a value. For `None`, those of all tenants.
    pub(in crate::store) fn positions_of_overwrites(
        &self,
        tenant: Option<TenantNumber>,
    ) -> impl Iterator<Item = PutQueuePosition> {
        let counts = move |put: &&WaitingPut| put.is_overwrite && tenant.is_none_or(|it| it == put.tenant);
        self.puts.iter().filter(counts).map(|put| put.place)
    }

    /// Wakes the puts that a change in this tenant may help, or for `None` all of them.
    pub(in crate::store) fn wake(&mut self, tenant: Option<TenantNumber>) {
        let may_gain = |put: &WaitingPut| {
            tenant.is_none_or(|it| it == put.tenant) || put.lacks_space_under_store_limits()
        };
        self.puts.iter_mut().filter(|put| may_gain(put)).for_each(WaitingPut::wake);
    }

    /// Records that a put has just checked for room, so that it may sleep until the next change.
    pub(in crate::store) fn mark_space_checked(&mut self, place: PutQueuePosition) {
        if let Some(put) = self.get_mut(place) {
            put.has_news = false;
        }
    }

    /// The condition variable for a waiting put to sleep on. `None` if room may have been freed since its last check.
    pub(in crate::store) fn condvar_unless_space_was_freed(
        &self,
        place: PutQueuePosition,
    ) -> Option<Arc<Condvar>> {
        let put = &self.puts[self.position(place)?];
        (!put.has_news).then(|| Arc::clone(&put.signal))
    }

    /// When the put at `place` or an earlier one last made progress, by freeing room or by being admitted.
    pub(in crate::store) fn last_progress_time(&self, place: PutQueuePosition) -> Option<Instant> {
        self.puts[self.position(place)?].advanced_at
    }

    fn note_progress_for_this_and_later_puts(&mut self, at: usize) {
        let now = Instant::now();
        self.puts[at..].iter_mut().for_each(|put| put.advanced_at = Some(now));
    }

    fn position(&self, place: PutQueuePosition) -> Option<usize> {
        self.puts.binary_search_by_key(&place, |put| put.place).ok()
    }

    fn get_mut(&mut self, place: PutQueuePosition) -> Option<&mut WaitingPut> {
        let at = self.position(place)?;
        self.puts.get_mut(at)
    }
}
