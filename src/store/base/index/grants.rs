//! Grants: space promised to files that are open for writing in a tenant that never evicts.
//!
//! A grant covers the whole file, including bytes that usage already counts. Those bytes are subtracted whenever grants
//! are summed, so a grant needs no update when its file is published, recounted or unlinked.

use std::collections::HashMap;

use super::tenant_entry::Usage;
use super::{Index, NodeId, NodeState};
use crate::config::TenantEviction;
use crate::key::TenantNumber;

/// The unit in which space is promised to open files. A growing file gets one extra block, for its record's attributes.
pub(in crate::store) const GRANT_BLOCK_BYTES: u64 = 4096;

/// Space promised to one file.
#[derive(Debug, Clone, Copy)]
pub(in crate::store) struct FileSpaceGrant {
    pub(in crate::store) tenant: TenantNumber,
    pub(in crate::store) bytes: u64,
}

impl Index {
    /// Whether a node belongs to a tenant that never evicts.
    pub(in crate::store) fn is_never_evicted(&self, id: NodeId) -> bool {
        self.tenant_of(id).is_ok_and(|tenant| tenant.never_evicts())
    }

    /// Whether at least `size_bytes` of space have been promised to the node's open file.
    pub(in crate::store) fn has_space_grant_of_at_least(&self, id: NodeId, size_bytes: u64) -> bool {
        self.grants.get(&id).is_some_and(|grant| size_bytes <= grant.bytes)
    }

    pub(in crate::store) fn granted_bytes(&self, id: NodeId) -> u64 {
        self.grants.get(&id).map_or(0, |grant| grant.bytes)
    }

    /// Sets or ends a file's grant, and returns the one that it had.
    pub(in crate::store) fn replace_space_grant(
        &mut self,
        id: NodeId,
        grant: Option<FileSpaceGrant>,
    ) -> Option<FileSpaceGrant> {
        match grant {
            Some(grant) => self.grants.insert(id, grant),
            None => self.grants.remove(&id),
        }
    }

    pub(in crate::store) fn lower_space_grant(&mut self, id: NodeId, most_bytes: u64) {
        if let Some(grant) = self.grants.get_mut(&id) {
            grant.bytes = grant.bytes.min(most_bytes);
        }
    }

    /// Releases the space that was promised to a node's open file, unless the node still has a writer.
    pub(in crate::store) fn release_space_grant_unless_written(&mut self, id: NodeId) {
        if !self.grants.is_empty() && !self.get(id).is_ok_and(|node| node.writers > 0) {
            self.grants.remove(&id);
        }
    }

    /// Returns the space that has been granted to open files but is not yet counted in usage.
    pub(in crate::store) fn usage_promised_to_open_files(&self) -> Usage {
        let adds_key = |id| self.is_staged(id) && self.value_replaced_by_staged(id).is_none();
        self.grants.iter().fold(Usage::default(), |sum, (&id, grant)| Usage {
            bytes: sum.bytes.saturating_add(grant.bytes.saturating_sub(self.counted_bytes(id))),
            keys: sum.keys + u64::from(adds_key(id)),
        })
    }

    /// All usage that counts against the store's quota: records, publications in progress, and space promised to files.
    pub(in crate::store) fn usage_against_store_quota(&self) -> Usage {
        let charged = self.charged();
        let granted = self.usage_promised_to_open_files();
        Usage {
            bytes: (charged.bytes + self.reserved_bytes).saturating_add(granted.bytes),
            keys: charged.keys + self.reserved_keys + granted.keys,
        }
    }

    /// Returns the bytes that count against a tenant's quota: records, publications in progress, and space promised to open
    /// files. A staged value that will replace another, as after O_TRUNC, is charged only for what it needs beyond the old
    /// value's size. If several staged values will replace the same value, the old size is subtracted only once.
    pub(in crate::store) fn bytes_against_tenant_quota(&self, number: TenantNumber) -> u64 {
        self.quota_usage_in_eviction_mode(number, self.tenants[number.index()].evict)
    }

    /// What [`Index::bytes_against_tenant_quota`] would return if the tenant had this mode of eviction.
    pub(in crate::store) fn quota_usage_in_eviction_mode(
        &self,
        number: TenantNumber,
        evict: TenantEviction,
    ) -> u64 {
        let by_key = self.bytes_reserved_for_open_files_by_key(number);
        let tenant = &self.tenants[number.index()];
        let uncounted = by_key.into_iter().map(|(id, bytes)| bytes.saturating_sub(self.counted_bytes(id)));
        // A record's key is in an extended attribute, and a longer key may take an extra block. Allow one block for each
        // record that a pending directory rename has yet to give a longer key.
        let lengthened = match evict {
            TenantEviction::Never => tenant.tenant_epoch.relocation.records_yet_to_get_longer_key(),
            TenantEviction::Auto => 0,
        };
        let reserved = tenant.reserved_bytes + lengthened * GRANT_BLOCK_BYTES;
        uncounted.fold(tenant.charged_bytes() + reserved, u64::saturating_add)
    }

    /// Sums the space promised to a tenant's open files, by the value that each will replace, or else by the file itself.
    pub(in crate::store) fn bytes_reserved_for_open_files_by_key(
        &self,
        number: TenantNumber,
    ) -> HashMap<NodeId, u64> {
        let mut by_key: HashMap<NodeId, u64> = HashMap::new();
        for (&id, grant) in self.grants.iter().filter(|(_, grant)| grant.tenant == number) {
            let bytes = by_key.entry(self.value_replaced_by_staged(id).unwrap_or(id)).or_default();
            *bytes = bytes.saturating_add(grant.bytes);
        }
        by_key
    }

    /// Returns the bytes that usage counts for a node, or 0 if it is not linked.
    pub(in crate::store) fn counted_bytes(&self, id: NodeId) -> u64 {
        self.linked(id).map_or(0, |node| node.bytes())
    }

    fn is_staged(&self, id: NodeId) -> bool {
        self.get(id).is_ok_and(|node| node.state == NodeState::Pending)
    }

    /// Returns the value that the staged node `id` would replace if it were published now.
    pub(in crate::store) fn value_replaced_by_staged(&self, id: NodeId) -> Option<NodeId> {
        let node = self.get(id).ok().filter(|_| self.is_staged(id))?;
        let parent = self.parent_of(node);
        self.dir(parent).ok().and_then(|_| self.child(parent, &node.name))
    }
}
