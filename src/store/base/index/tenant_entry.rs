//! A tenant's entry in the index: its usage and limits.

use std::sync::Arc;

use crate::config::{TenantEviction, Writes};
use crate::key::TenantNumber;
use crate::store::base::epoch::tenant_epoch::TenantEpoch;
use crate::store::base::policy::node_id::NodeId;

/// A tenant's nodes, usage and limits.
#[derive(Debug)]
pub struct TenantEntry {
    /// The tenant's name, current epoch and directories.
    pub tenant_epoch: Arc<TenantEpoch>,
    /// The node of the tenant's directory.
    pub node: NodeId,
    /// The directory that holds the tenant's keys that no path can name, such as `a//b`.
    pub pathless: NodeId,
    /// The tenant's bytes and keys.
    pub usage: Usage,
    /// The part of `usage` that a removal has hidden and not yet deleted.
    pub hidden: Usage,
    /// The bytes of pinned values, which are exempt from eviction.
    pub pinned_bytes: u64,
    /// The tenant's quota, if it has one.
    pub quota_bytes: Option<u64>,
    /// How long keys live after their last change. `None` means for ever.
    pub ttl_seconds: Option<u64>,
    /// The bytes that other tenants' writes cannot evict. 0 means no reserve.
    pub reserve_bytes: u64,
    /// Whether the tenant's keys may be evicted.
    pub evict: TenantEviction,
    /// How the tenant's files are written.
    pub writes: Writes,
    /// Bytes reserved for values that are being published, and that `usage` does not count yet.
    pub reserved_bytes: u64,
    /// The permission bits that some directory of the tenant has denied to its group or to others.
    pub(in crate::store) denied_bits: u32,
    /// False once the tenant has been removed by rmdir.
    pub live: bool,
}

impl TenantEntry {
    pub(crate) fn number(&self) -> TenantNumber {
        self.tenant_epoch.number
    }

    /// Returns the bytes that count against the tenant's quota: its usage without the values that a removal has hidden.
    pub fn charged_bytes(&self) -> u64 {
        self.usage.bytes - self.hidden.bytes
    }

    /// The tenant's keys, without those that a removal has hidden.
    pub(in crate::store) fn charged_keys(&self) -> u64 {
        self.usage.keys - self.hidden.keys
    }

    /// How much of the store's quota the tenant can count on: its reserve, or its whole quota if it never evicts.
    pub(in crate::store) fn guaranteed_bytes(&self) -> u64 {
        if self.never_evicts() { self.quota_bytes.unwrap_or(0) } else { self.reserve_bytes }
    }

    /// Whether the tenant's files behave as on ext4, rather than as values that are whole or absent.
    pub(in crate::store) fn is_plain(&self) -> bool {
        self.writes == Writes::Plain || self.writes == Writes::Auto && self.never_evicts()
    }

    pub(in crate::store) fn never_evicts(&self) -> bool {
        self.evict == TenantEviction::Never
    }
}

/// The bytes and keys of a tenant or of the whole store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Allocated bytes of all records.
    pub bytes: u64,
    /// The number of values and symbolic links.
    pub keys: u64,
}

impl Usage {
    pub(super) fn add(&mut self, more: Usage) {
        *self = Usage { bytes: self.bytes + more.bytes, keys: self.keys + more.keys };
    }

    pub(super) fn subtract(&mut self, less: Usage) {
        *self = Usage { bytes: self.bytes - less.bytes, keys: self.keys - less.keys };
    }
}
