//! Uses of keys: what the eviction order is told of them.
//!
//! A use is an open, a publication, a rename to a key's name, or an access time that somebody sets. Reads are the
//! kernel's, and nobody hears of them.

use std::time::Instant;

use super::{Index, Node, NodeId, NodeState};
use crate::error::Result;
use crate::key::Digest;
use crate::os::Timespec;
use crate::store::evict::{Opener, Order, Slot, Tenant, Use};

/// Whether a node is linked still, and searches for this tenant stop at it.
fn may_lead(nodes: &[Node], tenant: u32, id: NodeId) -> bool {
    let is_linked = |node: &Node| node.state == NodeState::Linked && node.generation == id.generation();
    nodes.get(id.slot() as usize).is_some_and(|node| is_linked(node) && node.tenant == tenant && !node.pinned)
}

impl Index {
    /// Links a pending node under its parent and name; what stood there becomes an orphan and is returned.
    /// The parent must be a linked directory.
    pub fn link(&mut self, id: NodeId, blocks: u64, now: Timespec) -> Result<Option<NodeId>> {
        let replaced = self.join(id, blocks, now)?;
        self.published(id, None, None);
        Ok(replaced)
    }

    /// Takes the name of a key away that is evicted or replaced: the eviction order remembers how it was used.
    pub fn unlink_for_later(&mut self, id: NodeId, now: Timespec) -> Result<()> {
        if self.linked(id)?.dir.is_none() {
            let key = self.key_hash(id.slot());
            self.order.evicted(id.slot(), key);
        }
        self.unlink(id, now)
    }

    /// The eviction order, and whether a node is linked still and may have one of this tenant behind it, for it to ask: a
    /// search passes pinned keys and those of other tenants, with what is between them.
    fn order_and_links(&mut self, tenant: u32) -> (&mut Order, impl Fn(NodeId) -> bool + use<'_>) {
        let nodes = &self.nodes;
        (&mut self.order, move |id| may_lead(nodes, tenant, id))
    }

    /// A node's tenant, as the eviction order needs it.
    fn order_tenant(&self, id: NodeId) -> Tenant {
        let number = self.at(id.slot()).tenant;
        Tenant { number, keys: self.tenants.get(number as usize).map_or(0, |t| t.usage.keys as usize) }
    }

    fn by(&self, id: NodeId, opener: Option<Opener>) -> Option<Use> {
        let directory = self.at(id.slot()).parent;
        opener.map(|opener| Use { opener, directory, at: Instant::now() })
    }

    /// A hash of the key of a node, the same whenever the key comes back; 0 where nobody asks for it, or it has none.
    pub(super) fn key_hash(&self, slot: Slot) -> u64 {
        if !self.order.needs_keys() {
            return 0;
        }
        let node = self.at(slot);
        let (Some(tenant), Ok(key)) = (self.tenants.get(node.tenant as usize), self.key_of(slot)) else {
            return 0;
        };
        Digest::of(&tenant.home.tenant, key.as_bytes(), node.kind).low()
    }

    /// A linked value was opened, or marked as used.
    pub fn opened(&mut self, id: NodeId, opener: Option<Opener>, _size_bytes: Option<u64>) {
        let by = self.by(id, opener);
        let tenant = self.order_tenant(id);
        let (order, is_linked) = self.order_and_links(tenant.number);
        order.opened_in(tenant, id, by, is_linked);
    }

    /// A linked value has got the name that it has now.
    pub fn published(&mut self, id: NodeId, opener: Option<Opener>, _size_bytes: Option<u64>) {
        if self.linked(id).is_ok_and(|node| node.dir.is_none()) {
            let (by, key) = (self.by(id, opener), self.key_hash(id.slot()));
            let tenant = self.order_tenant(id);
            let (order, is_linked) = self.order_and_links(tenant.number);
            order.published_in(tenant, id, key, by, is_linked);
            self.newest = Some(id);
        }
    }

    /// A linked value was finished, and may be renamed next.
    pub(in crate::store) fn finished(&mut self, id: NodeId, opener: Option<Opener>, size_bytes: Option<u64>) {
        if self.linked(id).is_ok_and(|node| node.dir.is_none()) {
            let (by, key, tenant) = (self.by(id, opener), self.key_hash(id.slot()), self.order_tenant(id));
            let (order, is_linked) = self.order_and_links(tenant.number);
            order.finished_in(tenant, id, key, by, is_linked);
            self.newest = Some(id);
            self.watch_allocation(id, size_bytes.unwrap_or(u64::MAX));
        }
    }

    /// What is young no longer goes as any other key of this tenant, or of all.
    pub(super) fn grow_up(&mut self, tenant: Option<u32>) {
        let keys = tenant
            .and_then(|t| self.tenants.get(t as usize))
            .map_or_else(|| self.charged().keys, |t| t.usage.keys - t.hidden.keys);
        let nodes = &self.nodes;
        self.order.grow_up(tenant, keys, |tenant, id| may_lead(nodes, tenant, id));
    }
}
