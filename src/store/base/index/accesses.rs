//! Passes the uses of keys to the eviction order.
//!
//! A use is an open, a publication, a rename onto a key, or a `touch`. A read(2) does not count, since with passthrough
//! the daemon does not see it.

use std::time::Instant;

use super::audit::NodeTable;
use super::{Index, Node, NodeId, NodeState};
use crate::config::limits;
use crate::error::Result;
use crate::key::TenantNumber;
use crate::key::{Digest, is_temporary_name};
use crate::os::Timespec;
use crate::store::base::policy::{Opener, Order, Slot, TenantNumberAndSize, Use};

/// Returns whether a key of `tenant` may be placed next to node `id` in the eviction order, as the next key that the same
/// process has used. Node `id` must be linked, unpinned and in that tenant.
fn is_linked_unpinned_key_of_tenant(nodes: &NodeTable, tenant: TenantNumber, id: NodeId) -> bool {
    let is_linked = |node: &Node| node.state == NodeState::Linked && node.generation == id.generation();
    nodes.get(id.slot() as usize).is_some_and(|node| is_linked(node) && node.tenant == tenant && !node.pinned)
}

impl Index {
    /// Links a pending node under its parent, which must be a linked directory. Returns the replaced node, now unlinked.
    pub fn link(&mut self, id: NodeId, blocks: u64, now: Timespec) -> Result<Option<NodeId>> {
        let replaced = self.link_without_eviction_order(id, blocks, now)?;
        self.published(id, None);
        Ok(replaced)
    }

    /// Unlinks an evicted or replaced key. The eviction order remembers its use count, in case the key is written again.
    pub fn unlink_for_later(&mut self, id: NodeId, now: Timespec) -> Result<()> {
        if self.linked(id)?.dir.is_none() {
            let key = self.key_hash(id.slot());
            self.order.evicted(id.slot(), key);
        }
        self.unlink(id, now)
    }

    /// Returns the eviction order, together with the closure that its methods take as `is_linked`. The closure tells
    /// whether a node is a linked, unpinned key of `tenant` ([`is_linked_unpinned_key_of_tenant`]).
    fn eviction_order_and_link_check(
        &mut self,
        tenant: TenantNumber,
    ) -> (&mut Order, impl Fn(NodeId) -> bool + use<'_>) {
        let nodes = &self.nodes;
        (&mut self.order, move |id| is_linked_unpinned_key_of_tenant(nodes, tenant, id))
    }

    /// The number and the key count of a node's tenant, for the eviction order.
    fn tenant_number_and_key_count(&self, id: NodeId) -> TenantNumberAndSize {
        let number = self.at(id.slot()).tenant;
        TenantNumberAndSize {
            number,
            keys: self.tenants.get(number.index()).map_or(0, |t| t.usage.keys as usize),
        }
    }

    fn key_use_by_opener(&self, id: NodeId, opener: Option<Opener>) -> Option<Use> {
        let directory = self.at(id.slot()).parent;
        opener.map(|opener| Use { opener, directory, at: Instant::now() })
    }

    /// A hash of a node's key, by which the eviction policy recognizes the key when it is written again. 0 if the policy
    /// uses no hashes, or the node has no key.
    pub(super) fn key_hash(&self, slot: Slot) -> u64 {
        if !self.order.needs_keys() {
            return 0;
        }
        let node = self.at(slot);
        let (Some(tenant), Ok(key)) = (self.tenants.get(node.tenant.index()), self.key_of(slot)) else {
            return 0;
        };
        Digest::of(&tenant.tenant_epoch.tenant, key.as_bytes(), node.kind).low()
    }

    /// Tells the eviction order that a value was opened or touched.
    pub fn opened(&mut self, id: NodeId, opener: Option<Opener>) {
        let by = self.key_use_by_opener(id, opener);
        let tenant = self.tenant_number_and_key_count(id);
        let (order, is_linked) = self.eviction_order_and_link_check(tenant.number);
        order.record_open(tenant, id, by, is_linked);
    }

    /// Tells the eviction order that a value has got its name, by a link or a rename.
    pub fn published(&mut self, id: NodeId, opener: Option<Opener>) {
        if self.linked(id).is_ok_and(|node| node.dir.is_none()) {
            let by = self.key_use_by_opener(id, opener);
            let key = self.key_hash(id.slot());
            let tenant = self.tenant_number_and_key_count(id);
            let (order, is_linked) = self.eviction_order_and_link_check(tenant.number);
            order.record_publication_or_rename(tenant, id, key, by, is_linked);
            self.newest = Some(id);
        }
    }

    /// Tells the eviction order that a value was just closed, and may be renamed next.
    pub(super) fn record_close_in_eviction_order(&mut self, id: NodeId, opener: Option<Opener>) {
        if self.linked(id).is_ok_and(|node| node.dir.is_none()) {
            let by = self.key_use_by_opener(id, opener);
            let key = self.key_hash(id.slot());
            let tenant = self.tenant_number_and_key_count(id);
            let (order, is_linked) = self.eviction_order_and_link_check(tenant.number);
            order.record_close_and_publication(tenant, id, key, by, is_linked);
            if is_temporary_name(&self.at(id.slot()).name) {
                self.order.evict_last_until_renamed(id.slot(), tenant.number);
            }
            self.newest = Some(id);
            // Just-closed keys are evicted last. End that for up to two of them at each close, so that they do not pile up
            // while nothing is evicted.
            let nodes = &self.nodes;
            self.order.end_post_close_protections(None, u64::MAX, 2, |tenant, id| {
                is_linked_unpinned_key_of_tenant(nodes, tenant, id)
            });
        }
    }

    /// Makes the values that were protected after their close, and are now old enough, normal candidates for eviction. Call
    /// it before searching `tenant` for a victim; `None` means all tenants. Returns `false` if it must be called again.
    pub(super) fn end_due_post_close_protections(&mut self, tenant: Option<TenantNumber>) -> bool {
        let Some(number) = tenant else {
            let tenants = self.order.tenants_with_young_keys();
            return tenants.into_iter().all(|number| self.end_due_post_close_protections(Some(number)));
        };
        // The protection comes out of the tenant's own share. Beside other tenants' values, large files count as the keys
        // whose bytes they take.
        let young_bytes = self.order.young_of(tenant).next().map_or(0, |slot| self.at(slot).bytes());
        let all_bytes = self.charged().bytes;
        let keys = self.tenants.get(number.index()).map_or(0, |t| {
            let shared_bytes = Some(t.charged_bytes()).filter(|own| *own < all_bytes);
            let of_that_size = shared_bytes.and_then(|own| own.checked_div(young_bytes)).unwrap_or(u64::MAX);
            (t.usage.keys - t.hidden.keys).min(of_that_size.max(limits::FEWEST_WITH_YOUNG))
        });
        let nodes = &self.nodes;
        self.order.end_post_close_protections(tenant, keys, limits::NODES_VISITED_PER_LOCK, |tenant, id| {
            is_linked_unpinned_key_of_tenant(nodes, tenant, id)
        })
    }
}
