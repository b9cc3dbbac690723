//! Tracks open files. An open file keeps its disk space after it is evicted, unlinked or replaced, so evicting it frees
//! nothing. That space is counted together with the space of files being written.

use std::collections::HashMap;
use std::sync::Arc;

use super::check::CheckedIndexLock;
use super::{Index, NodeId};
use crate::key::TenantNumber;

/// Bytes by tenant number.
pub(in crate::store) type BytesByTenant = HashMap<TenantNumber, u64>;

/// The index's bookkeeping for one open node.
#[derive(Debug)]
pub(in crate::store) struct OpenNodeAccounting {
    files: u32,
    tenant: TenantNumber,
    /// Bytes that the node's file still takes after it was unlinked.
    unlinked_bytes: u64,
}

/// The bytes that each tenant occupies in open files, beyond its usage.
#[derive(Debug, Default)]
pub(in crate::store) struct OpenFileBytesByTenant {
    /// The bytes of files that are deleted but still open. A tenant without such files has no entry.
    pub(in crate::store) unlinked: BytesByTenant,
    /// The bytes of files that are being written, as last sampled by the thread that watches their growth.
    pub(in crate::store) written: BytesByTenant,
    /// How many nodes are open, since even an empty one takes an inode. A tenant without any has no entry.
    nodes: HashMap<TenantNumber, u64>,
}

tables!(OpenFileBytesByTenant { unlinked, written, nodes });

impl OpenFileBytesByTenant {
    pub(in crate::store) fn unlinked_bytes_of_tenant(&self, tenant: TenantNumber) -> u64 {
        self.unlinked.get(&tenant).copied().unwrap_or(0)
    }

    pub(in crate::store) fn total_bytes_of_tenant(&self, tenant: TenantNumber) -> u64 {
        [&self.unlinked, &self.written].into_iter().filter_map(|bytes| bytes.get(&tenant)).sum()
    }
}

impl Index {
    /// Returns whether the node's file is open, for reading or writing.
    pub(super) fn is_open(&self, id: NodeId) -> bool {
        !self.open.is_empty() && self.open.contains_key(&id)
    }

    /// The nodes whose files are open, through the mount or through a descriptor that was passed to a client.
    pub(in crate::store) fn open_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.open.keys().copied()
    }

    /// How many times a node's file is open. A descriptor passed to a client counts once if it holds a deleted record.
    pub(in crate::store) fn open_count_of(&self, id: NodeId) -> u32 {
        self.open.get(&id).map_or(0, |opened| opened.files)
    }

    /// Returns the bytes counted for a node that is unlinked but open. They are updated when its last writer closes it.
    pub(in crate::store) fn unlinked_bytes_of(&self, id: NodeId) -> u64 {
        self.open.get(&id).map_or(0, |opened| opened.unlinked_bytes)
    }

    /// Whether `used_bytes` and a tenant's deleted open files exceed its quota. Retained keys are left out, because they
    /// never make a put fail.
    pub(in crate::store) fn exceeds_quota_with_deleted_files(
        &self,
        tenant: TenantNumber,
        used_bytes: u64,
    ) -> bool {
        let quota = self.tenants.get(tenant.index()).and_then(|it| it.quota_bytes);
        quota.is_some_and(|quota| {
            let held = used_bytes.saturating_add(self.open_bytes.unlinked_bytes_of_tenant(tenant));
            held.saturating_sub(self.retentions.usage(Some(tenant)).bytes) > quota
        })
    }

    /// Sets the bytes counted for an unlinked node. Does nothing unless it is open.
    pub(in crate::store) fn set_unlinked_bytes(&mut self, id: NodeId, bytes: u64) {
        let Some(opened) = self.open.get_mut(&id).filter(|opened| opened.unlinked_bytes != bytes) else {
            return;
        };
        let old = std::mem::replace(&mut opened.unlinked_bytes, bytes);
        self.unlinked_bytes = self.unlinked_bytes - old + bytes;
        let of_tenant = self.open_bytes.unlinked.remove(&opened.tenant).unwrap_or(0) - old + bytes;
        if of_tenant > 0 {
            self.open_bytes.unlinked.insert(opened.tenant, of_tenant);
        }
    }

    /// Counts a node's file as open once more, until [`Index::count_close`].
    pub(in crate::store) fn count_open(&mut self, id: NodeId) {
        let tenant = self.get(id).map_or(TenantNumber::NONE, |node| node.tenant);
        let opened =
            self.open.entry(id).or_insert(OpenNodeAccounting { files: 0, tenant, unlinked_bytes: 0 });
        opened.files += 1;
        if opened.files == 1 {
            *self.open_bytes.nodes.entry(tenant).or_default() += 1;
        }
    }

    pub(in crate::store) fn open_node_count(&self, tenant: TenantNumber) -> u64 {
        self.open_bytes.nodes.get(&tenant).copied().unwrap_or(0)
    }

    pub(in crate::store) fn count_close(&mut self, id: NodeId) {
        let Some(opened) = self.open.get_mut(&id) else { return };
        opened.files -= 1;
        if opened.files == 0 {
            let left = self.open_bytes.nodes.remove(&opened.tenant).unwrap_or(1) - 1;
            self.open_bytes.nodes.extend((left > 0).then_some((opened.tenant, left)));
            self.set_unlinked_bytes(id, 0);
            self.open.remove(&id);
        } else if opened.files == 1 && self.loans.kept_open.contains_key(&id) {
            self.loans.closed.insert(id);
        }
    }
}

/// Marks a node's file as open until the guard is dropped.
pub struct OpenGuard {
    index: Arc<CheckedIndexLock>,
    id: NodeId,
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.index.lock().count_close(self.id);
    }
}

impl std::fmt::Debug for OpenGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OpenGuard").field("id", &self.id).finish_non_exhaustive()
    }
}

impl OpenGuard {
    pub(in crate::store) fn new(index: &Arc<CheckedIndexLock>, id: NodeId) -> OpenGuard {
        index.lock().count_open(id);
        OpenGuard { index: Arc::clone(index), id }
    }
}
