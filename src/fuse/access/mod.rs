//! `AccessControl` finds the entry and the tenant that a request names, and checks the permissions that the kernel has not.
//! It also gives new files their owner. It owns no state.

pub(super) mod batch_caller;
pub(super) mod by_key;
pub(super) mod entry;
mod group_directories;
pub(super) mod permissions;
pub(super) mod set_id;

use std::sync::Arc;

use fuser::INodeNo;

use crate::error::Result;
use crate::fuse::NodeOrVirtualInode;
use crate::fuse::inodes::virtual_ino::VirtualIno;
use crate::fuse::node_view::NodeView;
use crate::fuse::shared::Shared;
use crate::key::Tenant;
use crate::key::TenantNumber;
use crate::store::Store;

/// Resolves the names in a request, and checks whether the caller may use them.
pub(super) struct AccessControl {
    view: Arc<NodeView>,
    shared: Arc<Shared>,
    store: Arc<Store>,
}

impl AccessControl {
    pub(super) fn new(store: &Arc<Store>, shared: &Arc<Shared>, view: &Arc<NodeView>) -> Arc<Self> {
        Arc::new(AccessControl {
            view: Arc::clone(view),
            shared: Arc::clone(shared),
            store: Arc::clone(store),
        })
    }

    pub(super) fn tenant_of_virtual_inode(&self, v: VirtualIno) -> Result<Option<Tenant>> {
        if v.scope == 0 {
            Ok(self.shared.settings.tenant.clone())
        } else {
            self.store.tree.tenant_of_directory_slot(v.scope).map(Some)
        }
    }

    /// The number of the tenant whose keys an inode belongs to.
    pub(super) fn tenant_number(&self, ino: INodeNo) -> Option<TenantNumber> {
        let node = match self.shared.inodes.classify_number(ino) {
            NodeOrVirtualInode::Virtual(dir) if dir.is_by_key_directory() => {
                self.directory_of_keys_without_path(dir).ok()?
            }
            _ => self.shared.inodes.node(ino).ok()?,
        };
        self.store.tenant_epoch_of(node).ok().map(|tenant_epoch| tenant_epoch.number)
    }
}
