//! The index's totals and tables, as the store's components may read and change them.

use super::directory_tally::DirectoryTally;
use super::retentions::Retentions;
use super::tenant_entry::{TenantEntry, Usage};
use super::{Index, NodeId, NodeTable};
use crate::key::TenantNumber;
use crate::store::base::policy::{Order, Slot};

/// How many missed names the index remembers. An inference engine puts a prompt's keys soon after it has missed them.
const MAX_REMEMBERED_MISSED_NAMES: usize = 1 << 16;

impl Index {
    /// The usage of the whole store.
    pub(in crate::store) fn usage(&self) -> Usage {
        self.usage
    }

    /// The part of the usage that removals have hidden and not yet deleted.
    #[cfg(test)]
    pub(in crate::store) fn hidden(&self) -> Usage {
        self.hidden
    }

    /// The bytes of pinned values, which are exempt from eviction.
    pub(in crate::store) fn pinned_bytes(&self) -> u64 {
        self.pinned_bytes
    }

    /// The bytes that are pinned or within a tenant's guaranteed share.
    pub(in crate::store) fn protected_bytes(&self) -> u64 {
        self.protected_bytes
    }

    /// The bytes of files that are unlinked but still open.
    pub(in crate::store) fn unlinked_bytes(&self) -> u64 {
        self.unlinked_bytes
    }

    /// The room for values that are being published, and that the usage does not count yet.
    pub(in crate::store) fn reserved(&self) -> Usage {
        Usage { bytes: self.reserved_bytes, keys: self.reserved_keys }
    }

    pub(in crate::store) fn begin_reservation(&mut self, tenant: TenantNumber, room: Usage) {
        self.reserved_bytes += room.bytes;
        self.reserved_keys += room.keys;
        self.tenants[tenant.index()].reserved_bytes += room.bytes;
    }

    pub(in crate::store) fn end_reservation(&mut self, tenant: TenantNumber, room: Usage) {
        self.reserved_bytes -= room.bytes;
        self.reserved_keys -= room.keys;
        self.change_tenant(tenant, |tenant| tenant.reserved_bytes -= room.bytes);
    }

    /// The bytes in the trash. `None` while it has files from before the start that are not counted.
    pub(in crate::store) fn trash_bytes(&self) -> Option<u64> {
        (!self.has_uncounted_trash).then_some(self.trash_bytes)
    }

    pub(in crate::store) fn note_uncounted_trash(&mut self) {
        self.has_uncounted_trash = true;
    }

    /// Counts the trash from before the start, unless a physical removal has emptied it meanwhile.
    pub(in crate::store) fn count_old_trash(&mut self, bytes: u64) {
        if std::mem::take(&mut self.has_uncounted_trash) {
            self.count_trash(bytes);
        }
    }

    /// The tenants by number, with removed ones whose number is not reused yet.
    pub(in crate::store) fn tenants(&self) -> &[TenantEntry] {
        &self.tenants
    }

    /// The entry of a number that is in use.
    pub(in crate::store) fn tenant(&self, number: TenantNumber) -> &TenantEntry {
        &self.tenants[number.index()]
    }

    pub(in crate::store) fn try_tenant(&self, number: TenantNumber) -> Option<&TenantEntry> {
        self.tenants.get(number.index())
    }

    /// The live tenant whose directory has this slot.
    pub(in crate::store) fn tenant_with_directory_at(&self, slot: Slot) -> Option<&TenantEntry> {
        let tenant = self.tenants.get(self.nodes.get(slot as usize)?.tenant.index())?;
        (tenant.live && tenant.node.slot() == slot).then_some(tenant)
    }

    /// The counts of directories by tenant, for the tenants that have any.
    pub(in crate::store) fn directories(&self) -> &hashbrown::HashMap<TenantNumber, DirectoryTally> {
        &self.directories
    }

    /// The eviction order, which one thread walks, and the tables that other threads read meanwhile.
    pub(in crate::store) fn parts_for_checkpoint(&mut self) -> (&NodeTable, &mut Order, &Retentions) {
        (&self.nodes, &mut self.order, &self.retentions)
    }

    /// The value that was published last.
    pub(in crate::store) fn newest(&self) -> Option<NodeId> {
        self.newest
    }

    /// The empty values that are open, and so must not be evicted or expire.
    pub(in crate::store) fn protected_empty_values(&self) -> impl Iterator<Item = NodeId> {
        self.protected_empty_values.keys().copied()
    }

    /// Whether a batched look-up has lately missed this name.
    pub(in crate::store) fn was_missed(&self, dir: NodeId, name: &[u8]) -> bool {
        self.missed.contains(&self.hash_parent_and_name(dir.slot(), name))
    }

    /// Notes the miss of a batched look-up. Returns whether it is the first of that name lately.
    pub(in crate::store) fn note_miss(&mut self, dir: NodeId, name: &[u8]) -> bool {
        let hash = self.hash_parent_and_name(dir.slot(), name);
        let is_first = self.missed.put(hash, ()).is_none();
        if self.missed.len() > MAX_REMEMBERED_MISSED_NAMES {
            self.missed.pop_lru();
        }
        is_first
    }
}
