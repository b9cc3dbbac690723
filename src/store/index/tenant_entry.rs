//! A tenant as the index knows it, and what it occupies.

use std::sync::Arc;

use super::home::TenantEpoch;
use super::node::NodeId;
use crate::config::TenantEviction;

/// A tenant as the index knows it.
#[derive(Debug)]
pub struct TenantEntry {
    /// Name, epoch and directory.
    pub home: Arc<TenantEpoch>,
    /// Its directory node.
    pub node: NodeId,
    /// The directory of its keys that no path spells.
    pub unspelled: NodeId,
    /// What it holds.
    pub usage: Usage,
    /// What of that has no name any more: a removal took it and has not finished.
    pub hidden: Usage,
    /// Bytes of it that eviction may not take.
    pub pinned_bytes: u64,
    /// Its quota.
    pub quota_bytes: Option<u64>,
    /// How long its keys live after the last change; none is for ever.
    pub ttl_seconds: Option<u64>,
    /// What other tenants' pressure leaves it; 0 is none.
    pub reserve_bytes: u64,
    /// Whether its keys are evicted.
    pub evict: TenantEviction,
    /// Bytes promised to publications under way.
    pub reserved_bytes: u64,
    /// False once removed by rmdir.
    pub live: bool,
}

impl TenantEntry {
    /// What its quota is asked for.
    pub fn charged_bytes(&self) -> u64 {
        self.usage.bytes - self.hidden.bytes
    }

    /// Whether it has more than its quota.
    pub(in crate::store) fn is_over_quota(&self) -> bool {
        self.live && self.quota_bytes.is_some_and(|quota| self.charged_bytes() > quota)
    }

    pub(in crate::store) fn never_evicts(&self) -> bool {
        self.evict == TenantEviction::Never
    }
}

/// What a tenant, or the store, holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Allocated bytes of all records.
    pub bytes: u64,
    /// Values and symlinks.
    pub keys: u64,
}
