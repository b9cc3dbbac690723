//! Hidden keys: those that an unfinished removal covers. They cannot be found, but still count as usage.

use std::hint::black_box;

use super::children::Children;
use super::node::{FileChangeHash, NodeState};
use super::tenant_entry::{TenantEntry, Usage};
use super::{Index, NodeId};
use crate::error::{Error, Kind, Result};
use crate::key::TenantNumber;
use crate::os::Timespec;

impl TenantEntry {
    /// Returns whether an accepted removal hides this tenant's keys. One answer holds for all of them: the removal has
    /// closed the tenant to new keys, so every key of the old epoch is older than the removal.
    pub(in crate::store) fn is_hidden_by_removal(&self) -> bool {
        self.tenant_epoch.fence.closed_towards().is_some_and(|next| self.tenant_epoch.epoch < next)
    }
}

impl Index {
    /// Returns whether a removal has hidden a node. Look-ups miss it, though it stays linked until the removal reaches it.
    pub(in crate::store) fn is_hidden_by_removal(&self, id: NodeId) -> bool {
        let Some(tenant) = self.tenants.get(self.at(id.slot()).tenant.index()) else { return false };
        id != tenant.node && id != tenant.pathless && tenant.is_hidden_by_removal()
    }

    /// Returns a linked directory's entries, or `None` if a removal has hidden them. Fails if it is hidden itself.
    pub(in crate::store) fn visible_entries(&self, dir: NodeId) -> Result<Option<&Children>> {
        let children = &self.dir(dir)?.children;
        if self.is_hidden_by_removal(dir) {
            return Err(Error::new(Kind::NotFound, "no such directory any more"));
        }
        let tenant = self.tenants.get(self.at(dir.slot()).tenant.index());
        Ok((!tenant.is_some_and(TenantEntry::is_hidden_by_removal)).then_some(children))
    }

    /// Prefetches what [`Index::hide`] changes for these nodes into the processor's cache, so that cache misses overlap.
    pub(in crate::store) fn prefetch_nodes_for_removal(&self, ids: &[NodeId]) {
        let slots = ids.iter().map(|id| id.slot());
        self.nodes.prefetch_into_cpu_cache(slots.clone());
        black_box(slots.clone().filter(|&slot| self.order.contains(slot)).count());
        let hash = |slot| (slot, self.hash_parent_and_name(self.at(slot).parent, &self.at(slot).name));
        let hashes: Vec<_> = slots.map(hash).collect();
        black_box(hashes.iter().filter_map(|(slot, hash)| self.names.find(*hash, |s| s == slot)).count());
    }

    /// Unlinks a node for a removal. Its usage stays counted as hidden until [`Index::forget_hidden`].
    pub fn hide(&mut self, id: NodeId, now: Timespec) -> Result<()> {
        let node = self.linked(id)?;
        let number = node.tenant;
        let hidden = node.usage();
        self.unlink(id, now)?;
        if let Ok(Some(dir)) = self.get_mut(id).map(|node| node.dir.as_mut()) {
            dir.taken = true;
        }
        self.count_hidden(number, hidden);
        Ok(())
    }

    /// Links a directory again that [`Index::hide`] unlinked, empty and without a record. Fails if its node was freed.
    pub(in crate::store) fn relink_hidden_directory(
        &mut self,
        id: NodeId,
        parent: NodeId,
        name: &[u8],
    ) -> Result<()> {
        self.dir(parent)?;
        let node = self.get_mut(id)?;
        let Some(dir) = node.dir.as_mut().filter(|dir| dir.taken) else {
            return Err(Error::new(Kind::NotFound, "no removal has taken the directory"));
        };
        (dir.taken, dir.returns, dir.recorded) = (false, false, false);
        node.state = NodeState::Pending;
        (node.content, node.handle, node.stamp) =
            (Default::default(), Default::default(), FileChangeHash::NONE);
        self.retarget(id, parent, name);
        self.link_without_eviction_order(id, 0, Timespec::now()).map(drop)
    }

    /// Adds `hidden` to the usage of tenant `number`, for records that a removal has yet to delete and that have no nodes
    /// in the index. They stay counted until [`Index::forget_hidden`].
    pub fn count_hidden(&mut self, number: TenantNumber, hidden: Usage) {
        if self.tenants.get(number.index()).is_some() {
            self.change_tenant(number, |tenant| {
                tenant.usage.add(hidden);
                tenant.hidden.add(hidden);
            });
            self.usage.add(hidden);
            self.hidden.add(hidden);
        }
    }

    /// Stops counting the space of the keys that a tenant's removal has hidden, once it has deleted their records.
    pub fn forget_hidden(&mut self, number: TenantNumber) {
        let hidden = self.tenants.get(number.index()).map_or_else(Usage::default, |t| t.hidden);
        self.change_tenant(number, |tenant| {
            tenant.usage.subtract(hidden);
            tenant.hidden.subtract(hidden);
        });
        self.usage.subtract(hidden);
        self.hidden.subtract(hidden);
    }

    /// Counts a tenant's hidden bytes as trash, after a logical removal has moved its records there without deleting
    /// them. The bytes stay in the store's usage until [`Index::forget_trash`].
    pub fn discard_hidden(&mut self, number: TenantNumber) {
        let bytes = self.tenants.get(number.index()).map_or(0, |t| t.hidden.bytes);
        self.forget_hidden(number);
        self.count_trash(bytes);
    }

    /// Adds `bytes` of files in the trash to the store's usage. Use it only for trash that is not already counted as an
    /// unfinished removal's hidden usage.
    pub fn count_trash(&mut self, bytes: u64) {
        self.trash_bytes += bytes;
        self.usage.bytes += bytes;
        self.hidden.bytes += bytes;
    }

    /// Stops counting the trash's bytes, once the trash is empty.
    pub fn forget_trash(&mut self) {
        self.has_uncounted_trash = false;
        let bytes = std::mem::take(&mut self.trash_bytes);
        self.usage.bytes -= bytes;
        self.hidden.bytes -= bytes;
    }

    /// Whether removals have files left to delete.
    pub fn has_undeleted(&self) -> bool {
        self.hidden.bytes > 0 || self.has_uncounted_trash
    }

    /// Returns the usage that counts against the quota. It excludes the values that removals have hidden and will delete.
    pub fn charged(&self) -> Usage {
        Usage { bytes: self.usage.bytes - self.hidden.bytes, keys: self.usage.keys - self.hidden.keys }
    }
}
