//! The index's accounting for an attached directory, a legacy cache that is served in place: its values, and its *shadows*.
//! A shadow is an outdated legacy file: a newer record of its key hides it, but it still takes disk space.
//!
//! INVARIANT: `served` is the sum over the nodes with [`Source::Attached`], and every shadow is counted in the usage of its
//! tenant and of the store ([`Index::check`] verifies both). So a key with two copies is charged for both.

use std::collections::BTreeMap;

use crate::error::Result;
use crate::key::Key;
use crate::key::TenantNumber;
use crate::store::base::index::node::Source;
use crate::store::base::index::tenant_entry::Usage;
use crate::store::base::index::{Index, NodeId};
use crate::store::base::policy::Slot;

/// The usage of an attached directory, which is a legacy cache whose files the store serves in place.
#[derive(Debug, Default)]
pub(in crate::store) struct AttachedLegacyDirUsage {
    /// The usage of the values served from the directory.
    pub(in crate::store) served: Usage,
    /// The legacy files that a newer record of their key hides, by tenant number.
    shadows: BTreeMap<TenantNumber, Shadows>,
    /// Nodes whose legacy copy is being replaced by a record. They are not evicted meanwhile.
    transactions: Vec<NodeId>,
    /// Whether the attached directory is on another filesystem, so that deleting from it frees no space on the store's
    /// disk.
    pub(in crate::store) is_on_other_filesystem: bool,
}

tables!(AttachedLegacyDirUsage { shadows, transactions });

/// The bytes allocated to one tenant's outdated legacy files: by key, and in all.
#[derive(Debug, Default)]
pub(in crate::store) struct Shadows {
    by_key: BTreeMap<Key, u64>,
    bytes: u64,
}

impl AttachedLegacyDirUsage {
    /// Drops the list of a deleted tenant's outdated legacy files, unless the list still has entries.
    pub(super) fn forget_tenant(&mut self, number: TenantNumber) {
        if self.shadows.get(&number).is_some_and(|shadows| shadows.by_key.is_empty()) {
            self.shadows.remove(&number);
        }
    }

    /// The bytes allocated to all legacy files that newer records hide, and how many keys have such files.
    pub(in crate::store) fn shadow_usage(&self) -> Usage {
        let all = || self.shadows.values();
        Usage { bytes: all().map(|of| of.bytes).sum(), keys: all().map(|of| of.by_key.len() as u64).sum() }
    }

    /// Returns the bytes allocated to one tenant's outdated legacy files.
    pub(in crate::store) fn shadow_bytes(&self, number: TenantNumber) -> u64 {
        self.shadows.get(&number).map_or(0, |of| of.bytes)
    }
}

impl Index {
    /// The charged usage on the store's own disk.
    pub(in crate::store) fn charged_on_disk(&self) -> Usage {
        let all = self.charged();
        let elsewhere =
            if self.attached.is_on_other_filesystem { self.attached.served } else { Usage::default() };
        Usage {
            bytes: all.bytes.saturating_sub(elsewhere.bytes),
            keys: all.keys.saturating_sub(elsewhere.keys),
        }
    }

    /// Whether a linked value is served from a file of the attached legacy directory, and not from a record.
    pub(in crate::store) fn is_attached(&self, id: NodeId) -> bool {
        self.linked(id).is_ok_and(|n| n.content.source == Source::Attached)
    }

    /// The bytes of a key's outdated legacy files.
    pub(super) fn shadow_bytes_of(&self, slot: Slot) -> u64 {
        let node = self.at(slot);
        let shadows = self.attached.shadows.get(&node.tenant).filter(|shadows| shadows.bytes > 0);
        let shadow_bytes = shadows.and_then(|shadows| shadows.by_key.get(&self.key_of(slot).ok()?));
        shadow_bytes.copied().unwrap_or(0)
    }

    /// Marks a newly linked value as served from the attached directory.
    pub(in crate::store) fn mark_served_from_legacy_dir(&mut self, id: NodeId) -> Result<()> {
        let bytes = self.linked(id)?.bytes();
        if !self.is_attached(id) {
            self.get_mut(id)?.content.source = Source::Attached;
            self.attached.served.add(Usage { bytes, keys: 1 });
        }
        Ok(())
    }

    /// Marks a linked value as no longer served from the attached directory. Returns whether it was.
    pub(in crate::store) fn unmark_served_from_legacy_dir(&mut self, id: NodeId) -> Result<bool> {
        let bytes = self.linked(id)?.bytes();
        let was = self.is_attached(id);
        if was {
            self.get_mut(id)?.content.source = Source::Record;
            self.attached.served.subtract(Usage { bytes, keys: 1 });
        }
        Ok(was)
    }

    /// Call it when a record replaces a value that is served from the attached directory: counts the value's legacy files
    /// as outdated from now on. Returns whether the value was attached, and so has legacy files to delete.
    pub(in crate::store) fn make_shadow(&mut self, id: NodeId) -> Result<bool> {
        if !self.unmark_served_from_legacy_dir(id)? {
            return Ok(false);
        }
        let node = self.linked(id)?;
        let number = node.tenant;
        let bytes = node.bytes();
        let key = self.key_of(id.slot())?;
        self.add_shadow(number, key, bytes);
        Ok(true)
    }

    fn adjust_usage_for_legacy_bytes(&mut self, number: TenantNumber, add: u64, take: u64) {
        self.usage.bytes = self.usage.bytes + add - take;
        self.change_tenant(number, |tenant| tenant.usage.bytes = tenant.usage.bytes + add - take);
    }

    /// Counts `bytes` of outdated legacy files for `key`.
    pub(in crate::store) fn add_shadow(&mut self, number: TenantNumber, key: Key, bytes: u64) {
        let shadows = self.attached.shadows.entry(number).or_default();
        *shadows.by_key.entry(key).or_default() += bytes;
        shadows.bytes += bytes;
        self.adjust_usage_for_legacy_bytes(number, bytes, 0);
    }

    /// Stops counting a key's outdated legacy files, once they are deleted.
    pub(in crate::store) fn forget_shadow(&mut self, number: TenantNumber, key: &Key) {
        if let Some(shadows) = self.attached.shadows.get_mut(&number)
            && let Some(bytes) = shadows.by_key.remove(key)
        {
            shadows.bytes -= bytes;
            self.adjust_usage_for_legacy_bytes(number, 0, bytes);
        }
    }

    /// Returns whether `key` has outdated legacy files.
    pub(in crate::store) fn has_shadow(&self, number: TenantNumber, key: &Key) -> bool {
        self.attached.shadows.get(&number).is_some_and(|of| of.by_key.contains_key(key))
    }

    /// Counts a tenant's outdated legacy files as hidden usage, because a removal is about to delete them.
    /// Returns their list, which the caller drops after it has released the lock.
    pub(in crate::store) fn hide_shadows(&mut self, number: TenantNumber) -> Shadows {
        let shadows = self.attached.shadows.remove(&number).unwrap_or_default();
        self.adjust_usage_for_legacy_bytes(number, 0, shadows.bytes);
        self.count_hidden(number, Usage { bytes: shadows.bytes, keys: 0 });
        shadows
    }

    /// Protects a node from eviction while its legacy copy is replaced by a record.
    pub(in crate::store) fn begin_replacement(&mut self, id: NodeId) {
        self.attached.transactions.push(id);
    }

    /// Ends one [`Index::begin_replacement`] of a node, and with it that call's protection from eviction.
    pub(in crate::store) fn end_replacement(&mut self, id: NodeId) {
        if let Some(at) = self.attached.transactions.iter().position(|t| *t == id) {
            self.attached.transactions.swap_remove(at);
        }
    }

    /// Returns whether a node's legacy copy is being replaced by a record.
    pub(in crate::store) fn is_being_replaced(&self, id: NodeId) -> bool {
        self.attached.transactions.contains(&id)
    }
}
