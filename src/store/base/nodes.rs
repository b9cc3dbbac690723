//! Questions that the index answers alone, about a node, a name or a tenant.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Base;
use super::epoch::tenant_epoch::TenantEpoch;
use super::index::{NOWHERE, NodeId, NodeState, ROOT};
use crate::error::{Error, Kind, Result};
use crate::key::{RecordKind, Tenant};
use crate::scope::Scope;

/// Deleting a larger value takes milliseconds, since its cached pages are dropped one by one.
const SLOW_DELETE_THRESHOLD_BYTES: u64 = 16 << 20;

/// What the index knows of a node at one moment. For a node that is gone, nothing is true.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct NodeFacts {
    /// The node has a name, or is still referenced.
    pub(crate) exists: bool,
    /// The directory that has the node, or had it last.
    pub(crate) parent: Option<NodeId>,
    /// The node is linked and no removal hides it, or it is staged under a directory.
    pub(crate) is_named: bool,
    pub(crate) is_unpublished: bool,
    /// The node has references, and so may be in the kernel's cache.
    pub(crate) is_referenced: bool,
    pub(crate) is_regular_file: bool,
    pub(crate) is_directory: bool,
    pub(crate) is_tenant_dir: bool,
    /// The node is a linked directory without a record.
    pub(crate) is_implied_directory: bool,
    /// The node is a directory that its tenant keeps across the removal in progress.
    pub(crate) is_kept_across_removal: bool,
    /// The node is linked, and has a pin without a deadline.
    pub(crate) is_pinned: bool,
    /// The node is a linked value in the attached directory, which a change must first copy into a record.
    pub(crate) is_attached: bool,
    pub(crate) is_slow_to_delete: bool,
    /// The files of the node's tenant behave as on ext4.
    pub(crate) is_plain: bool,
    /// The node's tenant never evicts, so space must be granted to a file before it grows.
    pub(crate) never_evicts: bool,
}

impl NodeFacts {
    /// Whether the node's tenant is atomic and never evicts, so that a close must make its value durable.
    pub(in crate::store) fn keeps_closed_values(self) -> bool {
        self.never_evicts && !self.is_plain
    }

    /// Whether the value must survive a power loss once it is closed.
    pub(crate) fn must_last(self) -> bool {
        self.is_pinned || self.keeps_closed_values()
    }
}

impl Base {
    pub(crate) fn node(&self, id: NodeId) -> NodeFacts {
        let index = self.index.lock();
        let Ok(node) = index.get(id) else { return NodeFacts::default() };
        let parent = index.parent_of(node);
        let is_linked = node.state == NodeState::Linked;
        let is_unpublished = node.state == NodeState::Pending;
        let dir = node.dir.as_deref();
        let tenant = index.try_tenant(node.tenant);
        NodeFacts {
            exists: true,
            parent: Some(parent),
            is_named: is_linked && !index.is_hidden_by_removal(id) || is_unpublished && parent != NOWHERE,
            is_unpublished,
            is_referenced: node.is_referred_to(),
            is_regular_file: node.kind == RecordKind::File,
            is_directory: node.kind == RecordKind::Directory,
            is_tenant_dir: index.is_tenant_dir(id.slot()),
            is_implied_directory: is_linked && dir.is_some_and(|dir| !dir.recorded),
            is_kept_across_removal: dir.is_some_and(|dir| dir.returns),
            is_pinned: is_linked && index.is_pinned_for_ever(id),
            is_attached: is_linked && index.is_attached(id),
            is_slow_to_delete: node.bytes() > SLOW_DELETE_THRESHOLD_BYTES,
            is_plain: tenant.is_some_and(|tenant| tenant.is_plain()),
            never_evicts: tenant.is_some_and(|tenant| tenant.never_evicts()),
        }
    }

    /// Finds the entry `name` of a directory, unless a removal hides it. Does not increase the node's reference
    /// count.
    pub(crate) fn child(&self, parent: NodeId, name: &[u8]) -> Option<NodeId> {
        let index = self.index.lock();
        index.child(parent, name).filter(|id| !index.is_hidden_by_removal(*id))
    }

    /// A node's parent directory and name; for an unlinked node, the last ones that it had.
    pub(crate) fn last_parent_and_name(&self, id: NodeId) -> Result<(NodeId, Box<[u8]>)> {
        let index = self.index.lock();
        let node = index.get(id)?;
        Ok((index.parent_of(node), node.name.clone()))
    }

    /// The current epoch of a tenant. Fails if there is no such tenant.
    pub(crate) fn tenant_epoch(&self, tenant: &Tenant) -> Result<Arc<TenantEpoch>> {
        let index = self.index.lock();
        let node = index.child(ROOT, tenant.as_str().as_bytes());
        let node = node.ok_or_else(|| unknown_tenant_error(tenant))?;
        Ok(Arc::clone(&index.tenant_of(node)?.tenant_epoch))
    }

    /// The current epoch of the tenant that a node belongs to.
    pub(crate) fn tenant_epoch_of(&self, id: NodeId) -> Result<Arc<TenantEpoch>> {
        let index = self.index.lock();
        Ok(Arc::clone(&index.tenant_of(id)?.tenant_epoch))
    }

    pub(in crate::store) fn tenant_epochs_in(&self, scope: &Scope) -> Vec<Arc<TenantEpoch>> {
        if let Scope::Tenant(tenant) = scope {
            return self.tenant_epoch(tenant).into_iter().collect();
        }
        self.index.lock().tenants().iter().filter(|t| t.live).map(|t| Arc::clone(&t.tenant_epoch)).collect()
    }

    /// The tenants that exist.
    pub(crate) fn tenant_names(&self) -> BTreeSet<Tenant> {
        self.tenant_epochs_in(&Scope::Global).iter().map(|tenant_epoch| tenant_epoch.tenant.clone()).collect()
    }
}

/// The error for a tenant that does not exist.
pub fn unknown_tenant_error(tenant: &Tenant) -> Error {
    let why = format!(
        "there is no tenant {tenant} (the directories at the root of the mount are the tenants, and mkdir makes one)"
    );
    Error::new(Kind::UnknownTenant, why)
}
