//! Finds the next key to evict, and protects each tenant's reserve from evictions for other tenants.
//!
//! When a search for a victim meets a key that a reserve protects, the key is *set aside*: moved from the eviction policy
//! to a queue of its tenant, so that later searches need not step over it. One search sets only a bounded number aside,
//! since it holds the index lock. These keys were due for eviction before all that stayed in the policy, so they go first
//! once their tenant exceeds its reserve. Using or pinning a key puts it back into the policy. All keys of a tenant that never
//! evicts count as reserved.
//!
//! A search also steps over only a bounded number of pinned keys and of other tenants' keys. It then saves the range that
//! it has stepped over and returns [`Search::Again`]. Keys that it found in use move to the back of their queue, since each
//! would split that range, and only one range is saved.
//!
//! A value that was just closed (a "young" one) may be about to be renamed, so it is evicted only if no other key can be,
//! oldest first ([`crate::store::base::policy`]).

use super::open_nodes::BytesByTenant;
use super::retentions::RetentionEndUnixSeconds;
use super::tenant_entry::TenantEntry;
use super::{Index, Node, NodeId, Source};
use crate::config::limits;
use crate::error::Result;
use crate::key::TenantNumber;
use crate::store::base::policy::{Slot, VictimVerdict};

/// What a search for a victim found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Search {
    /// This key may be evicted.
    Found(NodeId),
    /// The search stopped early, so as not to hold the index lock for long. Release the lock and search again.
    Again,
    /// No key may be evicted.
    Nothing,
}

/// The keys that a search for a victim leaves out.
#[derive(Debug, Clone, Copy, Default)]
pub(in crate::store) struct VictimSearchExclusions<'a> {
    pub(in crate::store) protect: Option<NodeId>,
    pub(in crate::store) skip: &'a [NodeId],
    /// Victims that are chosen but not evicted yet. The search treats them as gone, even when it checks reserves.
    pub(in crate::store) chosen: &'a [NodeId],
    /// Leaves out the keys whose eviction frees nothing on the store's disk: open ones, and legacy files on another disk.
    pub(in crate::store) frees_disk: bool,
    /// Leaves out the keys that the tenant's reserve protects, even in a search within that one tenant. Keys that occupy
    /// no bytes can still be chosen.
    pub(in crate::store) keeps_reserve: bool,
}

impl TenantEntry {
    /// The tenant's bytes that no other tenant's writes can evict.
    pub(in crate::store) fn protected_bytes(&self) -> u64 {
        if self.never_evicts() {
            return self.charged_bytes().max(self.pinned_bytes);
        }
        self.pinned_bytes.max(self.reserve_bytes.min(self.charged_bytes()))
    }
}

impl Index {
    /// Protects an open value from eviction and expiry. Returns `false` if the node is not linked.
    pub(in crate::store) fn protect_open_value_from_eviction(&mut self, id: NodeId) -> bool {
        let linked = self.linked(id).is_ok();
        if linked {
            *self.protected_empty_values.entry(id).or_default() += 1;
        }
        linked
    }

    /// Ends one [`Index::protect_open_value_from_eviction`].
    pub(in crate::store) fn end_open_value_protection(&mut self, id: NodeId) {
        if let Some(holders) = self.protected_empty_values.get_mut(&id) {
            *holders -= 1;
            if *holders == 0 {
                self.protected_empty_values.remove(&id);
                self.waiting.wake(None);
            }
        }
    }

    /// Returns whether a value has a writer, or is empty and open. Such a value is neither evicted nor expired.
    pub(in crate::store) fn is_written_or_protected(&self, id: NodeId) -> bool {
        self.get(id).is_ok_and(|node| node.writers > 0)
            || (!self.protected_empty_values.is_empty() && self.protected_empty_values.contains_key(&id))
    }

    /// Pins a linked node for ever, or unpins it. Either way, any deadline that its pin had is dropped.
    pub fn set_pinned(&mut self, id: NodeId, pinned: bool) -> Result<()> {
        let node = self.linked(id)?;
        if node.pinned && !pinned {
            self.order.unpinned(node.tenant);
        }
        if pinned {
            // A pinned key does not expire.
            self.deadlines.forget(id);
            self.order.record_pin(id.slot());
        }
        self.set_pin_and_update_totals(id, pinned)
    }

    /// Protects a linked key from eviction until `until`, or for `None` ends that protection. A permanent pin stays.
    pub(in crate::store) fn set_retained_until(
        &mut self,
        id: NodeId,
        until: Option<RetentionEndUnixSeconds>,
    ) -> Result<()> {
        let node = self.linked(id)?;
        let (tenant, bytes) = (node.tenant, node.bytes());
        if node.dir.is_some() || self.is_pinned_for_ever(id) {
            return Ok(());
        }
        self.set_pinned(id, until.is_some())?;
        if let Some(until) = until {
            self.retentions.insert(id.slot(), tenant, bytes, until);
        }
        Ok(())
    }

    /// Sets a node's pin, and updates the pinned bytes of its tenant and the store.
    pub(super) fn set_pin_and_update_totals(&mut self, id: NodeId, pinned: bool) -> Result<()> {
        let node = self.linked(id)?;
        let count = |on: bool| if on { node.bytes() } else { 0 };
        let old = count(node.pinned);
        let new = count(pinned);
        let tenant = node.tenant;
        self.retentions.forget(id.slot(), tenant, old);
        self.pinned_bytes = self.pinned_bytes - old + new;
        self.change_tenant(tenant, |t| t.pinned_bytes = t.pinned_bytes - old + new);
        self.nodes[id.slot() as usize].pinned = pinned;
        Ok(())
    }

    /// The bytes that eviction cannot free to make room for tenant `number`: all pinned bytes, and the other tenants'
    /// reserves.
    pub(in crate::store) fn bytes_unevictable_for_tenant(&self, number: TenantNumber) -> u64 {
        let own = self.tenants.get(number.index());
        self.protected_bytes - own.map_or(0, |t| t.protected_bytes() - t.pinned_bytes)
    }

    /// Returns whether a tenant stays within its reserve if it gets another `bytes`.
    pub(in crate::store) fn fits_reserve(&self, number: TenantNumber, bytes: u64) -> bool {
        let reserve = self.tenants.get(number.index()).map_or(0, TenantEntry::guaranteed_bytes);
        reserve > 0 && self.bytes_against_tenant_quota(number).saturating_add(bytes) <= reserve
    }

    /// Changes a tenant's entry, updates the store's `protected_bytes`, and wakes the puts that may now have room.
    pub(in crate::store) fn change_tenant(
        &mut self,
        number: TenantNumber,
        change: impl FnOnce(&mut TenantEntry),
    ) {
        if let Some(tenant) = self.tenants.get_mut(number.index()) {
            self.protected_bytes -= tenant.protected_bytes();
            change(tenant);
            self.protected_bytes += tenant.protected_bytes();
            self.waiting.wake(Some(number));
        }
    }

    /// Finds the next value to evict in `tenant`, or in all tenants for `None`. Never chooses `protect` or a value in
    /// `skip`. A search of all tenants also leaves out the keys that a reserve protects.
    pub fn victim_of(
        &mut self,
        tenant: Option<TenantNumber>,
        protect: Option<NodeId>,
        skip: &[NodeId],
    ) -> Search {
        self.find_victim_excluding(
            tenant,
            VictimSearchExclusions { protect, skip, ..VictimSearchExclusions::default() },
        )
    }

    /// Like [`Index::victim_of`], but takes the full set of exclusions.
    pub(in crate::store) fn find_victim_excluding(
        &mut self,
        tenant: Option<TenantNumber>,
        except: VictimSearchExclusions<'_>,
    ) -> Search {
        if tenant.and_then(|number| self.tenants.get(number.index())).is_some_and(TenantEntry::never_evicts)
            || tenant.is_some_and(|number| self.is_tenant_closed_by_removal(number))
        {
            return Search::Nothing;
        }
        let is_excluded = |index: &Index, node: &Node, id| {
            let is_elsewhere =
                index.attached.is_on_other_filesystem && node.content.source == Source::Attached;
            Some(id) == except.protect
                || except.skip.contains(&id)
                || except.chosen.contains(&id)
                || index.is_being_evicted(id)
                || except.frees_disk && (is_elsewhere || index.is_open(id))
        };
        let judge = |index: &Index, slot| {
            let id = index.id_of(slot);
            let node = index.at(slot);
            if node.pinned
                || tenant.is_some_and(|t| node.tenant != t)
                || index.is_tenant_closed_by_removal(node.tenant)
            {
                return VictimVerdict::Passed;
            }
            let goes = !index.is_written_or_protected(id)
                && !is_excluded(index, node, id)
                && !index.is_being_replaced(id);
            if goes { VictimVerdict::Goes } else { VictimVerdict::Stays }
        };
        let may_go = |index: &Index, slot| judge(index, slot) == VictimVerdict::Goes;
        let mut chosen_bytes = BytesByTenant::new();
        let chosen = except
            .chosen
            .iter()
            .filter(|id| !self.is_being_evicted(**id))
            .chain(self.departures.victims.keys());
        for slot in chosen.filter(|id| self.linked(**id).is_ok()).map(|id| id.slot()) {
            *chosen_bytes.entry(self.at(slot).tenant).or_default() += self.charge_of(self.id_of(slot));
        }
        let is_protected = |index: &Index, slot| {
            let gone_bytes = chosen_bytes.get(&index.at(slot).tenant).copied().unwrap_or(0);
            (tenant.is_none() || except.keeps_reserve && index.at(slot).blocks > 0)
                && index.is_protected_by_reserve_after_loss(slot, gone_bytes)
        };
        if !self.end_due_post_close_protections(tenant) {
            return Search::Again;
        }
        let most = if tenant.is_none() || except.keeps_reserve { limits::ASKED_OF_ASIDE } else { usize::MAX };
        if let Some(slot) = self.find_victim_among_reserve_protected(tenant, most, |slot| {
            may_go(self, slot) && !is_protected(self, slot)
        }) {
            return Search::Found(self.id_of(slot));
        }
        let mut reserved = Vec::new();
        let mut young = Vec::new();
        let mut stepped = 0;
        let mut in_use = Vec::new();
        let mut passed = 0;
        let found = self.order.victim(tenant, &mut |slot| {
            if passed == limits::NODES_VISITED_PER_LOCK {
                return VictimVerdict::Goes;
            }
            let is_young = self.order.is_young(slot);
            let over = match judge(self, slot) {
                VictimVerdict::Goes if is_young => &mut young,
                VictimVerdict::Goes if is_protected(self, slot) => &mut reserved,
                verdict => {
                    passed += usize::from(verdict == VictimVerdict::Passed);
                    in_use.extend((verdict == VictimVerdict::Stays).then_some(slot));
                    return verdict;
                }
            };
            over.push(slot);
            stepped += 1;
            if stepped == limits::SET_ASIDE_AT_ONCE { VictimVerdict::Goes } else { VictimVerdict::Stays }
        });
        self.order.note_passed(tenant, found.passed);
        for slot in reserved {
            let tenant = self.nodes[slot as usize].tenant;
            self.order.set_aside(slot, tenant);
        }
        young.into_iter().for_each(|slot| self.order.hold_young(slot));
        if passed == limits::NODES_VISITED_PER_LOCK && found.slot.is_some() {
            in_use.into_iter().for_each(|slot| _ = self.order.move_to_back(slot));
            return Search::Again;
        }
        let oldest_young = || {
            let goes = |slot: &Slot| may_go(self, *slot) && !is_protected(self, *slot);
            self.order.young_of(tenant).find(goes)
        };
        match found.slot {
            _ if stepped == limits::SET_ASIDE_AT_ONCE => Search::Again,
            Some(slot) => Search::Found(self.id_of(slot)),
            None => oldest_young().map_or(Search::Nothing, |slot| Search::Found(self.id_of(slot))),
        }
    }

    /// Finds a victim among the keys that earlier searches took out of the policy because a reserve protected them.
    /// Searches `tenant`, or for `None` every tenant that now exceeds its reserve. Tries only the first `most` keys of
    /// each tenant, to avoid walking a long queue whose keys may all still be protected.
    fn find_victim_among_reserve_protected(
        &self,
        tenant: Option<TenantNumber>,
        most: usize,
        goes: impl Fn(Slot) -> bool,
    ) -> Option<Slot> {
        let most = most.saturating_add(self.departures.victims.len());
        let find_in = |number| self.order.set_aside_of(number).take(most).find(|slot| goes(*slot));
        if tenant.is_some() || self.order.set_aside_len() == 0 {
            return tenant.and_then(find_in);
        }
        let with_surplus = |t: &&TenantEntry| !t.never_evicts() && t.charged_bytes() >= t.reserve_bytes;
        self.tenants.iter().filter(with_surplus).find_map(|t| find_in(t.number()))
    }

    /// Returns whether evicting a key would take its tenant below its reserve.
    pub(in crate::store) fn is_protected_by_reserve(&self, slot: Slot) -> bool {
        let leaving = self.keys_being_evicted(Some(self.at(slot).tenant));
        self.is_protected_by_reserve_after_loss(slot, leaving.map(|id| self.charge_of(id)).sum())
    }

    /// Like [`Index::is_protected_by_reserve`], but assumes that the tenant has already lost `gone_bytes`.
    fn is_protected_by_reserve_after_loss(&self, slot: Slot, gone_bytes: u64) -> bool {
        let node = self.at(slot);
        let tenant = self.tenants.get(node.tenant.index());
        tenant.is_some_and(|t| {
            t.never_evicts()
                || t.charged_bytes().saturating_sub(gone_bytes + self.charge_of(self.id_of(slot)))
                    < t.reserve_bytes
        })
    }

    /// Whether a removal in progress has closed the tenant to changes.
    pub(in crate::store) fn is_tenant_closed_by_removal(&self, number: TenantNumber) -> bool {
        self.tenants.get(number.index()).is_some_and(|t| t.tenant_epoch.fence.closed_towards().is_some())
    }
}
