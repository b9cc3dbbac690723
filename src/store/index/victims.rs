//! Which key the index gives up next, and what a reserve keeps from the others' pressure.
//!
//! A tenant that has no more than its reserve gives up nothing for anybody else. A key that is met in the eviction order
//! while that holds is *set aside*: it leaves the order for a queue of its tenant's. So a search steps over each
//! such key once, not once an eviction, however many cold keys a reserve protects; one search sets a bounded number
//! aside under the lock. What was set aside was colder than all that stayed in the order, so once its tenant has more
//! than its reserve, these keys go first. A key that is used goes back into the order. All keys of a tenant that never evicts
//! count as reserved.
//!
//! A value that was finished a moment ago may be about to get its name, and goes only where no other key can, the oldest of
//! them first ([`crate::store::evict`]).

use super::tenant_entry::TenantEntry;
use super::{Index, Node, NodeId, Source};
use crate::config::limits;
use crate::error::Result;
use crate::store::evict::{Slot, VictimVerdict};

/// What a search for a victim found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Search {
    /// This one may go.
    Found(NodeId),
    /// There were many to step over: ask again, after others had the lock.
    Again,
    /// None may go.
    Nothing,
}

impl TenantEntry {
    /// What nobody else's pressure can take of it.
    pub(super) fn held_bytes(&self) -> u64 {
        if self.never_evicts() {
            return self.charged_bytes().max(self.pinned_bytes);
        }
        self.pinned_bytes.max(self.reserve_bytes.min(self.charged_bytes()))
    }
}

impl Index {
    /// Keeps a linked value that is open where it is; `false` where it is not linked.
    pub(in crate::store) fn hold(&mut self, id: NodeId) -> bool {
        let linked = self.linked(id).is_ok();
        if linked {
            *self.held.entry(id).or_default() += 1;
        }
        linked
    }

    /// It is open no more.
    pub(in crate::store) fn let_go(&mut self, id: NodeId) {
        if let Some(holders) = self.held.get_mut(&id) {
            *holders -= 1;
            if *holders == 0 {
                self.held.remove(&id);
            }
        }
    }

    /// Whether somebody may change it in place, or holds it: then neither eviction nor time takes it.
    pub(in crate::store) fn is_in_use(&self, id: NodeId) -> bool {
        self.get(id).is_ok_and(|node| node.writers > 0)
            || (!self.held.is_empty() && self.held.contains_key(&id))
    }

    /// Pins or unpins a linked node.
    pub fn set_pinned(&mut self, id: NodeId, pinned: bool) -> Result<()> {
        let node = self.linked(id)?;
        if node.pinned && !pinned {
            self.order.unpinned(node.tenant);
        }
        if pinned {
            // It lives for ever.
            self.deadlines.forget(id);
        }
        self.count_pinned(id, pinned)
    }

    /// What is pinned counts.
    pub(super) fn count_pinned(&mut self, id: NodeId, pinned: bool) -> Result<()> {
        let node = self.linked(id)?;
        let count = |on: bool| if on { node.blocks * 512 } else { 0 };
        let (old, new, tenant) = (count(node.pinned), count(pinned), node.tenant);
        self.pinned_bytes = self.pinned_bytes - old + new;
        self.change_tenant(tenant, |t| t.pinned_bytes = t.pinned_bytes - old + new);
        self.nodes[id.slot() as usize].pinned = pinned;
        Ok(())
    }

    /// Bytes that no eviction on behalf of this tenant can free.
    pub(in crate::store) fn held_from(&self, number: u32) -> u64 {
        let own = self.tenants.get(number as usize);
        self.held_bytes - own.map_or(0, |t| t.held_bytes() - t.pinned_bytes)
    }

    /// Changes what a tenant has, or may have, and with that what all of them keep.
    pub(in crate::store) fn change_tenant(&mut self, number: u32, change: impl FnOnce(&mut TenantEntry)) {
        if let Some(tenant) = self.tenants.get_mut(number as usize) {
            self.held_bytes -= tenant.held_bytes();
            change(tenant);
            self.held_bytes += tenant.held_bytes();
        }
    }

    /// The coldest value that may go, of one tenant or of all, other than `protect` and `skip`. Of all, a tenant keeps
    /// its reserve.
    pub fn victim_of(&mut self, tenant: Option<u32>, protect: Option<NodeId>, skip: &[NodeId]) -> Search {
        if tenant.and_then(|number| self.tenants.get(number as usize)).is_some_and(TenantEntry::never_evicts)
        {
            return Search::Nothing;
        }
        let asked = |_: &Index, _: &Node, id| Some(id) != protect && !skip.contains(&id);
        self.victim(tenant, &asked)
    }

    /// The same, of what gives the store's own filesystem something back: not what somebody has open.
    pub(in crate::store) fn victim_for_space(&mut self, skip: &[NodeId]) -> Search {
        let asked = |index: &Index, node: &Node, id| {
            let elsewhere = index.attached.elsewhere && node.content.source == Source::Attached;
            !elsewhere && !index.is_open(id) && !skip.contains(&id)
        };
        self.victim(None, &asked)
    }

    fn victim(&mut self, tenant: Option<u32>, asked: &dyn Fn(&Index, &Node, NodeId) -> bool) -> Search {
        let judge = |index: &Index, slot| {
            let (id, node) = (index.id_of(slot), index.at(slot));
            if node.pinned || tenant.is_some_and(|t| node.tenant != t) {
                return VictimVerdict::Passed;
            }
            let goes = !index.is_in_use(id)
                && asked(index, node, id)
                && !index.is_closed(node.tenant)
                && !index.in_transaction(id);
            if goes { VictimVerdict::Goes } else { VictimVerdict::Stays }
        };
        let may_go = |index: &Index, slot| judge(index, slot) == VictimVerdict::Goes;
        self.grow_up(tenant);
        if let Some(slot) = self.set_aside_before(tenant, &may_go) {
            return Search::Found(self.id_of(slot));
        }
        let (mut reserved, mut young, mut stepped) = (Vec::new(), Vec::new(), 0);
        let found = self.order.victim(tenant, &mut |slot| {
            let is_young = self.order.is_young(slot);
            let over = match judge(self, slot) {
                VictimVerdict::Goes if is_young => &mut young,
                VictimVerdict::Goes if tenant.is_none() && self.is_reserved(slot) => &mut reserved,
                verdict => return verdict,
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
        let oldest_young = || {
            let goes = |slot: &Slot| may_go(self, *slot) && !(tenant.is_none() && self.is_reserved(*slot));
            self.order.young_of(tenant).find(goes)
        };
        match found.slot {
            _ if stepped == limits::SET_ASIDE_AT_ONCE => Search::Again,
            Some(slot) => Search::Found(self.id_of(slot)),
            None => oldest_young().map_or(Search::Nothing, |slot| Search::Found(self.id_of(slot))),
        }
    }

    /// One that was set aside and may go now: of the tenant that asks, or of one with more than its reserve.
    fn set_aside_before(&self, tenant: Option<u32>, may_go: &dyn Fn(&Index, Slot) -> bool) -> Option<Slot> {
        if let Some(number) = tenant {
            return self.order.set_aside_of(number).find(|slot| may_go(self, *slot));
        }
        if self.order.set_aside_len() == 0 {
            return None;
        }
        let with_surplus = |t: &&TenantEntry| !t.never_evicts() && t.charged_bytes() >= t.reserve_bytes;
        self.tenants.iter().filter(with_surplus).find_map(|t| {
            // Where the coldest are larger than what there is above the reserve, no more than these are asked.
            let coldest = self.order.set_aside_of(t.home.number).take(limits::ASKED_OF_ASIDE);
            coldest.into_iter().find(|slot| may_go(self, *slot) && !self.is_reserved(*slot))
        })
    }

    /// Whether its tenant would have less than its reserve without it.
    fn is_reserved(&self, slot: Slot) -> bool {
        let node = self.at(slot);
        let tenant = self.tenants.get(node.tenant as usize);
        tenant.is_some_and(|t| {
            t.never_evicts() || t.charged_bytes().saturating_sub(node.blocks * 512) < t.reserve_bytes
        })
    }

    /// Whether a tenant is being removed.
    pub(in crate::store) fn is_closed(&self, number: u32) -> bool {
        self.tenants.get(number as usize).is_some_and(|t| t.home.fence.closed_towards().is_some())
    }
}
